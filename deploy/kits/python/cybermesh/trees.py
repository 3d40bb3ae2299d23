"""RFC 6962 Merkle trees: roots, inclusion proofs and consistency proofs.

A tree of n leaves splits at the largest power of two below n. Both verifiers follow that split from the root, which
also determines the proof's length. Sizes and roots must come from trusted data, never from the proof. The empty tree
has no leaves and is a prefix of every tree.

The checks run in this order: `proof.length` (a hash is not 32 bytes), `proof.index` (no such leaf or prefix),
`proof.length` (wrong path length), `proof.root`.
"""

from .hashes import sha256
from .refusal import Refusal, ensure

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


def path_of(leaves: list, index: int) -> list:
    """The sibling hashes from one leaf up to the root."""
    if len(leaves) == 1:
        return []
    half = _split(len(leaves))
    if index < half:
        return [*path_of(leaves[:half], index), root(leaves[half:])]
    return [*path_of(leaves[half:], index - half), root(leaves[:half])]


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


def verify_consistency(old_size: int, old_root: bytes, new_size: int, new_root: bytes, path) -> None:
    """Checks that the older tree is a prefix of the newer one."""
    _check_lengths(old_root, new_root, *path)
    ensure(old_size <= new_size, "proof.index", f"{old_size} leaves cannot precede {new_size}")
    if old_size == 0 or old_size == new_size:
        ensure(not path, "proof.length", "the path must be empty")
        prefix = old_root == (EMPTY_ROOT if old_size == 0 else new_root)
        whole = new_size > 0 or new_root == EMPTY_ROOT
        ensure(prefix and whole, "proof.root", "the roots differ")
        return
    sides, start_is_old_root = _old_frontier(old_size, new_size)
    steps = list(path) if not start_is_old_root else [old_root, *path]
    ensure(len(steps) == len(sides) + 1, "proof.length", f"{len(path)} steps are too few or too many")
    old = new = steps[0]
    for side, sibling in zip(reversed(sides), steps[1:]):
        if side == "right":
            new = node_hash(new, sibling)
        else:
            old, new = node_hash(sibling, old), node_hash(sibling, new)
    ensure(old == old_root and new == new_root, "proof.root", "the proof ends in other roots")


def _check_lengths(*digests: bytes) -> None:
    # Without a length check, bytes could move between siblings without changing the parent hash.
    ensure(all(len(one) == 32 for one in digests), "proof.length", "a hash is not 32 bytes")


def _old_frontier(old: int, new: int):
    """Returns the path from the new root to the subtree in which the old tree ends.

    A right sibling belongs only to the new tree, and a left sibling belongs to both trees. If the path never turns
    right, the subtree is the old tree itself, whose known root the proof omits.
    """
    sides = []
    while old < new:
        half = _split(new)
        if old <= half:
            sides.append("right")
            new = half
        else:
            sides.append("left")
            old, new = old - half, new - half
    return sides, "left" not in sides


def _split(size: int) -> int:
    return 1 << (size - 1).bit_length() - 1


def as_code(code: str, check, *arguments):
    """Runs a check of a proof and reports its refusal under another code."""
    try:
        return check(*arguments)
    except Refusal as refusal:
        raise Refusal(code, refusal.note) from None
