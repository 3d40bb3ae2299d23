"""Verifies proofs about the state after a height: the value or absence of one key, and all rows of one subtree.

The state has three levels of trees. The top tree maps each tenant's name to the root of the tenant's tree. That tree
maps each subtree id to an `Entry`, which has the root of the subtree's rows. A key begins with its subtree id,
and the first segment of its scope names the tenant.

Each tree is a sparse Merkle tree over the bits of hashed keys, with the first bit at the root. A branch without keys
is `EMPTY`. A branch with one key is that key's leaf, at any depth. Any other branch is the hash of its two children.
A path lists the siblings from the leaf to the root. The path of an absent key ends in an empty branch, or in the leaf
of another key with the same prefix.

`check_state` and `SubtreeList` refuse with `state_proof.*`. The caller must verify the decision's certificate.
"""

from .consensus import Decision
from .hashes import ZERO, sha256
from .limits import SCOPE_BYTES_MAX, STATE_KEY_BYTES_MAX, STATE_PROOF_STEPS_MAX, STATE_VALUE_BYTES_MAX
from .refusal import ensure
from .schema import HASH, NUMBER, U16, U64, Blob, ListOf, Maybe, Record, Versioned

EMPTY = b"SPARSE_MERKLE_PLACEHOLDER_HASH__"
KEY_BITS = 256
SIBLINGS = ListOf(HASH, STATE_PROOF_STEPS_MAX)


def leaf_hash(key_hash: bytes, value_hash: bytes) -> bytes:
    """The hash of one key with its value."""
    return sha256(b"JMT::LeafNode" + key_hash + value_hash)


def inner_hash(left: bytes, right: bytes) -> bytes:
    """Returns the hash of an inner node."""
    return sha256(b"JMT::IntrnalNode" + left + right)


def subtree_of(key: bytes) -> bytes:
    """Returns the subtree id of a key. A key is `space ‖ scope ‖ 0 ‖ name`, and the id is the key without its name."""
    scope, zero, _ = key[1:].partition(b"\0")
    is_utf8 = scope.decode("utf-8", "ignore").encode() == scope
    ensure(
        zero and 1 <= len(scope) <= SCOPE_BYTES_MAX and is_utf8, "state_proof.form", "the key has no scope"
    )
    return key[: len(scope) + 2]


class StateLeaf(Record):
    """One key with its value, both hashed."""

    FIELDS = {"key": HASH, "value": HASH}


class Entry(Record):
    """The root and the number of the rows of a subtree, and a salt that hides them from other clients."""

    FIELDS = {"root": HASH, "rows": U64, "salt": HASH}

    def value(self) -> bytes:
        """Returns the value of the entry's leaf in the tree of its tenant."""
        return self.root + self.rows.to_bytes(8, "big") + self.salt


class EntryProof(Record):
    """A proof of the entry of a subtree, or that the subtree is empty (`None`)."""

    NAME, BYTES_MAX = "entry proof", 2 * 34 * STATE_PROOF_STEPS_MAX + 256
    FIELDS = {
        "entry": Maybe(Entry),
        "neighbour": Maybe(StateLeaf),
        "siblings": SIBLINGS,
        "tenant_siblings": SIBLINGS,
    }

    def root(self, subtree: bytes) -> bytes:
        """Computes the state root that the proof implies for a subtree id."""
        ensure(subtree_of(subtree) == subtree, "state_proof.form", "invalid subtree id")
        tenant_root = _climb(subtree, self.entry and self.entry.value(), self.neighbour, self.siblings)
        return _climb(subtree[1:-1].partition(b"/")[0], tenant_root, None, self.tenant_siblings)

    def rows(self) -> tuple[bytes, int]:
        """Returns the root and the number of the rows that the entry names."""
        return (self.entry.root, self.entry.rows) if self.entry else (EMPTY, 0)


class StateProof(Versioned):
    """A proof of a key's value, or of its absence (`None`) with the neighbouring leaf on its path, if any."""

    NAME = "state proof"
    BYTES_MAX = (
        STATE_KEY_BYTES_MAX + STATE_VALUE_BYTES_MAX + 34 * STATE_PROOF_STEPS_MAX + EntryProof.BYTES_MAX + 320
    )
    FIELDS = {
        "version": U16,
        "height": NUMBER,
        "key": Blob(STATE_KEY_BYTES_MAX),
        "value": Maybe(Blob(STATE_VALUE_BYTES_MAX)),
        "neighbour": Maybe(StateLeaf),
        "siblings": SIBLINGS,
        "subtree": EntryProof,
    }

    def check_shape(self) -> None:
        subtree_of(self.key)

    def root(self) -> bytes:
        """Computes the state root that the proof implies."""
        found = _climb(self.key, self.value, self.neighbour, self.siblings)
        ensure(found == self.subtree.rows()[0], "state_proof.root", "the path ends outside the key's subtree")
        return self.subtree.root(subtree_of(self.key))


def _bits(key_hash: bytes) -> str:
    return format(int.from_bytes(key_hash, "big"), f"0{KEY_BITS}b")


def _climb(key: bytes, value: bytes | None, neighbour: StateLeaf | None, siblings: list) -> bytes:
    """Computes the root of one tree from the value or the absence of a key."""
    ensure(value is None or neighbour is None, "state_proof.form", "a neighbour beside a value")
    turns, depth = _bits(sha256(key)), len(siblings)
    if value is not None:
        found = leaf_hash(sha256(key), sha256(value))
    elif neighbour is not None:
        other = _bits(neighbour.key)
        evidence = other != turns and other[:depth] == turns[:depth]
        ensure(evidence, "state_proof.neighbour", "the neighbour is on another path or has the same key")
        found = leaf_hash(neighbour.key, neighbour.value)
    else:
        found = EMPTY
    for turn, sibling in zip(reversed(turns[:depth]), siblings):
        found = inner_hash(sibling, found) if turn == "1" else inner_hash(found, sibling)
    return found


def check_state(proof: StateProof, decision: Decision) -> None:
    """Checks a proof against the decision of its height."""
    note = f"proof of height {proof.height}, decision of {decision.height}"
    ensure(proof.height == decision.height, "state_proof.height", note)
    ensure(proof.root() == decision.state_root, "state_proof.root", "the path ends in another root")


def next_hash(key_hash: bytes) -> bytes:
    """Returns the hashed key that follows `key_hash`."""
    return (int.from_bytes(key_hash, "big") + 1).to_bytes(32, "big")


class SubtreeList:
    """Collects the pages of one subtree, and releases the rows only if they rebuild its proven root.

    The proven count ends the list, and each page must add a row, so a node cannot keep a client busy for ever.
    """

    def __init__(self, subtree: bytes, proof: EntryProof, state_root: bytes):
        ensure(proof.root(subtree) == state_root, "state_proof.root", "the entry's path ends in another root")
        self._root, self._count = proof.rows()
        self._leaves: list[tuple[bytes, bytes]] = []
        self._rows: dict[bytes, bytes] = {}

    def wanted(self) -> bytes | None:
        """Returns the hashed key at which the next page begins, or None if no row is missing."""
        if len(self._leaves) >= self._count:
            return None
        return next_hash(self._leaves[-1][0]) if self._leaves else ZERO

    def add(self, page: list[tuple[bytes, bytes]]) -> None:
        """Adds the keys and values of the next page, which must ascend by hashed key."""
        ensure(page or self.wanted() is None, "state_proof.root", "the list ends before its proven count")
        for key, value in page:
            key_hash = sha256(key)
            ascends = not self._leaves or self._leaves[-1][0] < key_hash
            ensure(ascends, "state_proof.root", "the rows do not ascend by hashed key")
            self._leaves.append((key_hash, sha256(value)))
            self._rows[key] = value

    def finish(self) -> dict[bytes, bytes]:
        """Returns all rows of the subtree, ascending by key."""
        ensure(
            _branch(self._leaves, 0) == self._root, "state_proof.root", "a row was dropped, added or altered"
        )
        return dict(sorted(self._rows.items()))


def _branch(leaves: list, depth: int) -> bytes:
    """Returns the hash of the branch with these leaves, whose distinct keys share their first `depth` bits."""
    if len(leaves) <= 1:
        return leaf_hash(*leaves[0]) if leaves else EMPTY
    halves = [], []
    for leaf in leaves:
        halves[leaf[0][depth // 8] >> (7 - depth % 8) & 1].append(leaf)
    return inner_hash(_branch(halves[0], depth + 1), _branch(halves[1], depth + 1))
