"""Verifies proofs of all leaves between two hashed keys, in one tree of the state.

The proof is the tree with every branch outside the range replaced by its hash. `shape` has one byte for each
branch that overlaps the range: empty, leaf or inner node.

`check_range` returns exactly the leaves that the tree has in the range, or refuses with `state_proof.*`.
"""

from .limits import STATE_PROOF_STEPS_MAX, STATE_RANGE_LEAVES_MAX, STATE_RANGE_SHAPE_MAX
from .refusal import Refusal, ensure
from .schema import HASH, NUMBER, U16, Blob, ListOf, Versioned
from .state import EMPTY, KEY_BITS, StateLeaf, inner_hash, leaf_hash

NOTHING, LEAF, HALVES = 0, 1, 2


class StateRange(Versioned):
    """All leaves with `first <= hashed key <= last`, and the hashes needed to compute the root."""

    NAME, VERSION = "state range", 1
    BYTES_MAX = STATE_RANGE_SHAPE_MAX + STATE_RANGE_LEAVES_MAX * 69 + 2 * STATE_PROOF_STEPS_MAX * 34 + 256
    FIELDS = {
        "version": U16,
        "height": NUMBER,
        "first": HASH,
        "last": HASH,
        "shape": Blob(STATE_RANGE_SHAPE_MAX),
        "leaves": ListOf(StateLeaf, STATE_RANGE_LEAVES_MAX),
        "outside": ListOf(HASH, 2 * STATE_PROOF_STEPS_MAX),
    }

    def check_shape(self) -> None:
        ensure(self.version == self.VERSION, "wire.version", f"state range version {self.version}")
        ensure(self.first <= self.last, "state_proof.form", "the range ends before it begins")

    def root(self) -> tuple[bytes, list[StateLeaf]]:
        """Returns the root that the proof implies, and the leaves in the range."""
        self.check_shape()
        walk = _Walk(self)
        root = walk.branch(0, 0)
        left = [list(parts) for parts in (walk.shape, walk.leaves, walk.outside)]
        ensure(not any(left), "state_proof.form", "the proof has unused parts")
        return root, walk.found


class _Walk:
    def __init__(self, proof: StateRange):
        self.first = int.from_bytes(proof.first, "big")
        self.last = int.from_bytes(proof.last, "big")
        self.shape, self.leaves, self.outside = iter(proof.shape), iter(proof.leaves), iter(proof.outside)
        self.found: list[StateLeaf] = []

    def branch(self, prefix: int, depth: int) -> bytes:
        """The hash of the branch of the keys whose first `depth` bits are `prefix`."""
        low = prefix << (KEY_BITS - depth)
        high = low + (1 << (KEY_BITS - depth)) - 1
        if high < self.first or low > self.last:
            return _next(self.outside)
        kind = _next(self.shape)
        if kind == NOTHING:
            return EMPTY
        if kind == LEAF:
            return self.leaf(low, high)
        ensure(kind == HALVES and depth < KEY_BITS, "state_proof.form", "invalid branch")
        left = self.branch(2 * prefix, depth + 1)
        return inner_hash(left, self.branch(2 * prefix + 1, depth + 1))

    def leaf(self, low: int, high: int) -> bytes:
        leaf = _next(self.leaves)
        position = int.from_bytes(leaf.key, "big")
        ensure(low <= position <= high, "state_proof.form", "a leaf is outside its branch")
        if self.first <= position <= self.last:
            self.found.append(leaf)
        return leaf_hash(leaf.key, leaf.value)


def _next(parts):
    for part in parts:
        return part
    raise Refusal("state_proof.form", "a part is missing")


def check_range(proof: StateRange, trusted: bytes) -> list[StateLeaf]:
    """Checks a range against the trusted root of its tree and returns its leaves."""
    root, found = proof.root()
    ensure(root == trusted, "state_proof.root", "the shape ends in another root")
    return found
