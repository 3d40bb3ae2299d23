"""Public keys, key lists and key ids.

A key list is `[[algorithm, key], …]`, strictly ascending by algorithm. The key id (kid) is the tagged hash of the
key list, so no key of a hybrid key list can be swapped.

The refusal codes are `key.list` (empty or unsorted) and `key.length`.
"""

from . import hashes
from .limits import KIB, SIGNATURES_MAX
from .refusal import ensure
from .schema import Blob, Choice, ListOf, Newtype, Record, ascending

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

    def kid(self) -> bytes:
        """Returns the key id."""
        return hashes.tagged(hashes.KID, self.encoded())

    def algorithms(self):
        """Returns the key list's algorithms in order."""
        return [one.algorithm for one in self.content]

    def key(self, algorithm: int):
        """The key of one algorithm, or None."""
        return next((one.key for one in self.content if one.algorithm == algorithm), None)
