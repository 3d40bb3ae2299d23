"""Private signing keys, derived from 32-byte seeds. The kit never writes or prints these keys.

A key set signs with every key of its key list, in algorithm order. A network key is loaded but does not sign.
"""

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from . import mldsa
from .keys import ED25519, ML_DSA_44, ML_DSA_65, KeyList
from .refusal import ensure

ROLES = ("producer", "service", "forwarder", "agent", "administrator", "validator")
USES = ("sign", "network")


class PrivateKey:
    """One key of one algorithm."""

    def __init__(self, algorithm: int, seed: bytes):
        if len(seed) != 32:
            raise ValueError("a seed has 32 bytes")
        self.algorithm = algorithm
        if algorithm == ED25519:
            self._private = Ed25519PrivateKey.from_private_bytes(seed)
        else:
            self._private = mldsa.private_key(algorithm, seed)

    def public(self) -> bytes:
        """The public key."""
        return self._private.public_key().public_bytes_raw()

    def seed(self) -> bytes:
        """Returns the seed, which only the checksum of a key file needs."""
        return self._private.private_bytes_raw()

    def sign(self, message: bytes) -> bytes:
        """Signs a message. ML-DSA signatures are randomized."""
        if self.algorithm == ED25519:
            return self._private.sign(message)
        return mldsa.sign(self._private, message)


class KeySet:
    """The keys of one holder, each with its use."""

    def __init__(self, role: str, keys):
        self.role, self.keys = role, list(keys)
        # The set must have exactly the keys that the role requires.
        found = [(use, key.algorithm) for use, key in self.keys]
        fits = any(found == uses(role, level) for level in mldsa.LEVELS)
        ensure(fits, "key_file.format", f"not the keys of a {role}")
        self.signing = [key for use, key in self.keys if use == "sign"]
        self.key_list = KeyList.of([(key.algorithm, key.public()) for key in self.signing])

    def sign(self, message: bytes):
        """One (algorithm, signature) pair for each key of the key list."""
        return [(key.algorithm, key.sign(message)) for key in self.signing]


def uses(role: str, post_quantum: int = ML_DSA_65):
    """The keys that a holder of this role has; a producer chooses its post-quantum level."""
    level = {"producer": post_quantum, "forwarder": ML_DSA_44}.get(role, ML_DSA_65)
    signing = [("sign", ED25519), ("sign", level)]
    return signing + ([("network", ED25519)] if role == "validator" else [])


def from_seeds(role: str, seeds, post_quantum: int = ML_DSA_65) -> KeySet:
    """Keys from known seeds, one for each key of the role."""
    wanted = uses(role, post_quantum)
    if role not in ROLES or len(seeds) != len(wanted):
        raise ValueError(f"the role must be one of {', '.join(ROLES)}, and {role} needs {len(wanted)} seeds")
    return KeySet(role, [(use, PrivateKey(algorithm, seed)) for (use, algorithm), seed in zip(wanted, seeds)])
