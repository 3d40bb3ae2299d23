"""The secret, the salts, the nonces of audit leaves and the state root (`docs/spec/state.md`).

The module takes the exact rows from a trace, and computes every tree anew from its definition.
"""

from hashlib import sha256

EMPTY = b"SPARSE_MERKLE_PLACEHOLDER_HASH__"
SALT, AUDIT_NONCE = 1, 2
SECRET_KEY = b"\x1a*\0"
# The CBOR of an array that contains 32 bytes.
SECRET_PREFIX = b"\x81\x58\x20"


def digest(*parts: bytes) -> bytes:
    """Returns the SHA-256 of the concatenated parts."""
    return sha256(b"".join(parts)).digest()


def root_of(leaves: dict) -> bytes:
    """Returns the root of one tree with these keys and values."""
    return _branch([(digest(key), digest(value)) for key, value in leaves.items()], 0)


def _branch(leaves: list, depth: int) -> bytes:
    if len(leaves) < 2:
        return digest(b"JMT::LeafNode", *leaves[0]) if leaves else EMPTY
    halves = [], []
    for leaf in leaves:
        halves[leaf[0][depth // 8] >> (7 - depth % 8) & 1].append(leaf)
    return digest(b"JMT::IntrnalNode", *(_branch(half, depth + 1) for half in halves))


class Tree:
    """The rows by subtree id, the entries by tenant and subtree id, and the secret."""

    def __init__(self, nonce: bytes):
        self.subtrees, self.entries = {}, {}
        self.secret = digest(b"cybermesh/secret/v1\0", nonce)
        self.height = self.audit_size = 0

    def begin_block(self, signatures: list) -> None:
        """Goes to the next height, and adds the signatures and nonces of its items to the secret."""
        self.height += 1
        if signatures:
            self.secret = digest(b"cybermesh/secret/v1\0", self.secret, *signatures)

    def write(self, writes) -> None:
        """Applies the (key, value or None) of the current height. The secret's row is the reference's own."""
        changed = set()
        secret_row = SECRET_PREFIX + self.secret
        for key, value in [*(write for write in writes if write[0] != SECRET_KEY), (SECRET_KEY, secret_row)]:
            subtree = key[: key.find(0) + 1]
            rows = self.subtrees.setdefault(subtree, {})
            if rows.get(key) != value:
                changed.add(subtree)
            rows[key] = value
        for subtree in changed:
            rows = {key: value for key, value in self.subtrees[subtree].items() if value is not None}
            entries = self.entries.setdefault(subtree[1:-1].partition(b"/")[0], {})
            entries[subtree] = root_of(rows) + len(rows).to_bytes(8, "big") + self._derive(SALT, subtree)
            if not rows:
                del entries[subtree]

    def root(self) -> bytes:
        """Returns the state root."""
        return root_of({scope: root_of(entries) for scope, entries in self.entries.items() if entries})

    def rows(self, spaces) -> dict:
        """Returns all rows of these spaces."""
        subtrees = [rows for subtree, rows in self.subtrees.items() if subtree[0] in spaces]
        return {key: value for rows in subtrees for key, value in rows.items() if value is not None}

    def tenants(self) -> set:
        """Returns the tenants that have an entry."""
        return {scope.decode("latin-1") for scope, entries in self.entries.items() if entries}

    def next_audit_nonce(self) -> bytes:
        """Returns the nonce of the next leaf of the audit log."""
        self.audit_size += 1
        return self._derive(AUDIT_NONCE, (self.audit_size - 1).to_bytes(8, "big"))[:16]

    def _derive(self, purpose: int, name: bytes) -> bytes:
        return digest(
            b"cybermesh/nonce/v1\0", bytes([purpose]), self.secret, self.height.to_bytes(8, "big"), name
        )
