"""Public keys, key lists and key ids.

A key list is `[[algorithm, key], …]`, strictly ascending by algorithm. The key id (kid) is the tagged hash of the
key list, so no key of a hybrid key list can be swapped.

The refusal codes are `key.list` (empty, unsorted, or registered without Ed25519), `key.length` and `key.weak`.
"""

from . import ed25519, hashes, mldsa
from .limits import KIB, SIGNATURES_MAX
from .refusal import Refusal, ensure
from .schema import Blob, Choice, ListOf, Record, Newtype, ascending

ED25519, ML_DSA_44, ML_DSA_65, ML_DSA_87 = 1, 2, 3, 4

NAMES = {ED25519: "Ed25519", ML_DSA_44: "ML-DSA-44", ML_DSA_65: "ML-DSA-65", ML_DSA_87: "ML-DSA-87"}
KEY_BYTES = {ED25519: 32, ML_DSA_44: 1312, ML_DSA_65: 1952, ML_DSA_87: 2592}
SIGNATURE_BYTES = {ED25519: 64, ML_DSA_44: 2420, ML_DSA_65: 3309, ML_DSA_87: 4627}

# The signature schemes of validators, and their signature lengths.
SCHEME_ED25519, SCHEME_HYBRID = 1, 2
SCHEME_BYTES = {SCHEME_ED25519: 64, SCHEME_HYBRID: 64 + 3309}


class ListedKey(Record):
    """One public key of a key list."""

    FIELDS = {"algorithm": Choice(*NAMES), "key": Blob(max(KEY_BYTES.values()))}


class KeyList(Newtype):
    """The public keys of one signer."""

    NAME = "key list"
    BYTES_MAX = 16 * KIB
    KIND = ListOf(ListedKey, SIGNATURES_MAX)

    @classmethod
    def of(cls, keys):
        """Builds and validates a key list from (algorithm, key) pairs."""
        key_list = cls([ListedKey(algorithm=algorithm, key=key) for algorithm, key in keys])
        ensure(len(key_list.content) <= SIGNATURES_MAX, "key.list", "too many keys")
        key_list.check_shape()
        return key_list

    def check_shape(self) -> None:
        ensure(bool(self.content), "key.list", "a key list without keys")
        ensure(ascending(self.algorithms()), "key.list", "algorithms are not strictly ascending")
        right = all(len(one.key) == KEY_BYTES[one.algorithm] for one in self.content)
        ensure(right, "key.length", "a key of the wrong length")

    def check_for_registration(self) -> None:
        """Refuses a key list without an Ed25519 key, or with a weak key whose signatures can be forged."""
        key = self.key(ED25519)
        if key is None:
            raise Refusal("key.list", "a key list without an Ed25519 key")
        ensure(len(key) == KEY_BYTES[ED25519], "key.length", "an Ed25519 key of the wrong length")
        check_ed25519_key(key)
        for one in self.content[1:]:
            check_ml_dsa_key(one.key)

    def kid(self) -> bytes:
        """Returns the key id."""
        return hashes.tagged(hashes.KID, self.encoded())

    def algorithms(self):
        """Returns the key list's algorithms in order."""
        return [one.algorithm for one in self.content]

    def key(self, algorithm: int):
        """The key of one algorithm, or None."""
        return next((one.key for one in self.content if one.algorithm == algorithm), None)

    def has_post_quantum(self) -> bool:
        """Returns whether the key list has an ML-DSA key."""
        return any(algorithm != ED25519 for algorithm in self.algorithms())


def check_ed25519_key(key: bytes) -> None:
    """Refuses an Ed25519 key that must not be registered."""
    ensure(
        ed25519.key_is_valid(key), "key.weak", "an Ed25519 key that is weak, non-canonical or of mixed order"
    )


# An ML-DSA key is a 32-byte seed and the rows of t1: 256 coefficients of 10 bits each, lowest bits first.
SEED_BYTES, ROW_BYTES = 32, 320
# An honest row has 226 different values on average.
VALUES_MIN = 128


def check_ml_dsa_key(key: bytes) -> None:
    """Refuses an ML-DSA key with a row of too few distinct values.

    Signatures can be forged under a key whose t1 is zero or near zero modulo q. No check detects every unsafe key,
    because the owner can also disclose the secret.
    """
    rows = [
        int.from_bytes(key[at : at + ROW_BYTES], "little") for at in range(SEED_BYTES, len(key), ROW_BYTES)
    ]
    values = [len({row >> shift & 0x3FF for shift in range(0, 8 * ROW_BYTES, 10)}) for row in rows]
    valid = bool(rows) and min(values) >= VALUES_MIN
    ensure(valid, "key.weak", "an ML-DSA key with a row of too few values")


def signature_is_valid(algorithm: int, key: bytes, message: bytes, signature: bytes) -> bool:
    """Returns whether a signature is valid by the strict rule, which applies to all signers except producers."""
    if algorithm == ED25519:
        return ed25519.is_valid_strict(key, message, signature)
    return mldsa.is_valid(algorithm, key, message, signature)
