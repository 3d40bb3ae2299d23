"""RFC 6962 Merkle trees: roots and inclusion proofs.

A tree of n leaves splits at the largest power of two below n. The verifier follows that split from the root, which
also determines the proof's length. Sizes and roots must come from trusted data, never from the proof.

The checks run in this order: `proof.length` (a hash is not 32 bytes), `proof.index` (no such leaf),
`proof.length` (wrong path length), `proof.root`.
"""

from .hashes import sha256
from .refusal import ensure

EMPTY_ROOT = sha256(b"")


def leaf_hash(data: bytes) -> bytes:
    """The hash of a leaf's data."""
    return sha256(b"\x00" + data)


def node_hash(left: bytes, right: bytes) -> bytes:
    """The hash of an inner node."""
    return sha256(b"\x01" + left + right)


def root(leaves) -> bytes:
    """The root over the data of all leaves."""
    row = [leaf_hash(leaf) for leaf in leaves]
    if not row:
        return EMPTY_ROOT
    while len(row) > 1:
        # Promoting an unpaired last node gives the same tree as recursive splitting.
        odd = row[-1:] if len(row) % 2 else []
        row = [node_hash(row[at], row[at + 1]) for at in range(0, len(row) - 1, 2)] + odd
    return row[0]


def verify_inclusion(leaf: bytes, index: int, size: int, path, expected: bytes) -> None:
    """Checks that `leaf`, hashed as a leaf, is number `index` of the `size` leaves under a root."""
    _check_lengths(leaf, expected, *path)
    ensure(root_by_path(leaf, index, size, path) == expected, "proof.root", "the path ends in another root")


def root_by_path(leaf: bytes, index: int, size: int, path) -> bytes:
    """Returns the root to which a path leads from leaf number `index` of `size` leaves."""
    ensure(index < size, "proof.index", f"leaf {index} of a tree of {size} leaves")
    sides = []
    while size > 1:
        half = _split(size)
        if index < half:
            sides.append("right")
            size = half
        else:
            sides.append("left")
            index, size = index - half, size - half
    ensure(len(path) == len(sides), "proof.length", f"{len(path)} steps, expected {len(sides)}")
    found = leaf
    for side, sibling in zip(reversed(sides), path):
        found = node_hash(found, sibling) if side == "right" else node_hash(sibling, found)
    return found


def _check_lengths(*digests: bytes) -> None:
    # Without a length check, bytes could move between siblings without changing the parent hash.
    ensure(all(len(one) == 32 for one in digests), "proof.length", "a hash is not 32 bytes")


def _split(size: int) -> int:
    return 1 << (size - 1).bit_length() - 1
