"""Verifies proofs of a key's value or absence in the state after a height.

The state is a sparse Merkle tree over the bits of hashed keys, with the first bit at the root. A subtree without
keys is `EMPTY`. A subtree with one key is that key's leaf, at any depth. Any other subtree is the hash of its two
children.

A proof lists the siblings from the leaf to the root. The path of an absent key ends in an empty subtree, or in the
leaf of another key with the same prefix.

`check_state` verifies a proof against a decision's state root and refuses with `state_proof.*`. The caller must
verify the decision's certificate.
"""

from .consensus import Decision
from .hashes import sha256
from .limits import STATE_KEY_BYTES_MAX, STATE_PROOF_STEPS_MAX, STATE_VALUE_BYTES_MAX
from .refusal import ensure
from .schema import HASH, NUMBER, U16, Blob, ListOf, Maybe, Record

EMPTY = b"SPARSE_MERKLE_PLACEHOLDER_HASH__"
KEY_BITS = 256


def leaf_hash(key_hash: bytes, value_hash: bytes) -> bytes:
    """The hash of one key with its value."""
    return sha256(b"JMT::LeafNode" + key_hash + value_hash)


def inner_hash(left: bytes, right: bytes) -> bytes:
    """Returns the hash of an inner node."""
    return sha256(b"JMT::IntrnalNode" + left + right)


class StateLeaf(Record):
    """One key with its value, both hashed."""

    FIELDS = {"key": HASH, "value": HASH}


class StateProof(Record):
    """A proof of a key's value, or of its absence (`None`) with the neighbouring leaf on its path, if any."""

    NAME, VERSION = "state proof", 1
    BYTES_MAX = STATE_KEY_BYTES_MAX + STATE_VALUE_BYTES_MAX + 64 + 34 * STATE_PROOF_STEPS_MAX + 256
    FIELDS = {
        "version": U16,
        "height": NUMBER,
        "key": Blob(STATE_KEY_BYTES_MAX),
        "value": Maybe(Blob(STATE_VALUE_BYTES_MAX)),
        "neighbour": Maybe(StateLeaf),
        "siblings": ListOf(HASH, STATE_PROOF_STEPS_MAX),
    }

    def check_shape(self) -> None:
        ensure(self.version == self.VERSION, "wire.version", f"state proof version {self.version}")
        ensure(len(self.key) > 0, "state_proof.form", "the key is empty")
        one = self.value is None or self.neighbour is None
        ensure(one, "state_proof.form", "a neighbour beside a value")

    def root(self) -> bytes:
        """Computes the state root that the proof implies."""
        self.check_shape()
        key, depth = sha256(self.key), len(self.siblings)
        turns = format(int.from_bytes(key, "big"), f"0{KEY_BITS}b")
        if self.value is not None:
            found = leaf_hash(key, sha256(self.value))
        elif self.neighbour is not None:
            other = format(int.from_bytes(self.neighbour.key, "big"), f"0{KEY_BITS}b")
            evidence = other != turns and other[:depth] == turns[:depth]
            ensure(evidence, "state_proof.neighbour", "the neighbour is on another path or has the same key")
            found = leaf_hash(self.neighbour.key, self.neighbour.value)
        else:
            found = EMPTY
        for turn, sibling in zip(reversed(turns[:depth]), self.siblings):
            found = inner_hash(sibling, found) if turn == "1" else inner_hash(found, sibling)
        return found


def check_state_proof(proof: StateProof, state_root: bytes) -> None:
    """Checks a proof against a root that is trusted already."""
    ensure(proof.root() == state_root, "state_proof.root", "the path ends in another root")


def check_state(proof: StateProof, decision: Decision) -> None:
    """Checks a proof against the decision of its height."""
    note = f"proof of height {proof.height}, decision of {decision.height}"
    ensure(proof.height == decision.height, "state_proof.height", note)
    check_state_proof(proof, decision.state_root)
