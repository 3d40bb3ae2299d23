"""Verifies that the parts of a snapshot contain exactly the rows of a decision's state.

Each part names the parts that must follow: the rest of its range, and the trees below its leaves. A file has the part
that was named last first. The kit reads no snapshots, so only the vectors use this module.
"""

from cybermesh.consensus import Decision
from cybermesh.hashes import ZERO, sha256
from cybermesh.limits import KIB, STATE_KEY_BYTES_MAX, STATE_VALUE_BYTES_MAX
from cybermesh.refusal import ensure
from cybermesh.schema import Blob, ListOf, Newtype, Record, Row, Tagged
from cybermesh.state import next_hash
from cybermesh.state_range import StateRange, check_range

TENANTS, ENTRIES, ROWS = range(3)
# A subtree of more rows than this comes in 16 ranges.
SPLIT_ABOVE = 16 * KIB
WHOLE = [(ZERO, b"\xff" * 32)]
SIXTEENTHS = [(bytes([first]) + bytes(31), bytes([first + 15]) + b"\xff" * 31) for first in range(240, -1, -16)]


class SnapshotPart(Record):
    """The keys and values of all leaves in a range of one tree."""

    FIELDS = {"range": StateRange, "rows": ListOf(Row(Blob(STATE_KEY_BYTES_MAX), Blob(STATE_VALUE_BYTES_MAX)), 4096)}

    def is_large(self) -> bool:
        """Returns whether the part uses a quarter of one of its limits."""
        size = sum(len(key) + len(value) for key, value in self.rows)
        return len(self.rows) >= 1024 or size >= 512 * KIB or len(self.range.shape) >= 16 * KIB


class PartPiece(Newtype):
    """A snapshot piece with the tag of a part."""

    NAME, BYTES_MAX, KIND = "snapshot piece", 3584 * KIB, Tagged({4: SnapshotPart})


def check_parts(parts, decision: Decision) -> dict[bytes, bytes]:
    """Verifies all parts in the order of a file, and returns the rows of the state."""
    rows, wanted = {}, [(TENANTS, decision.state_root, *WHOLE[0])]
    for part in parts:
        ensure(wanted, "snapshot.false", "a part follows the last part")
        level, root, first, last = wanted.pop()
        covers = part.range.height == decision.height and part.range.first == first and part.range.last <= last
        ensure(covers, "snapshot.false", "the part does not cover the wanted range")
        leaves = [(leaf.key, leaf.value) for leaf in check_range(part.range, root)]
        hashed = [(sha256(key), sha256(value)) for key, value in part.rows]
        ensure(hashed == leaves, "snapshot.false", "the rows of a part do not match its proof")
        if part.range.last < last:
            ensure(part.is_large(), "snapshot.false", "the part ends early although it is not full")
            wanted.append((level, root, next_hash(part.range.last), last))
        for key, value in part.rows:
            if level == ROWS:
                rows[key] = value
            else:
                is_split = level == ENTRIES and int.from_bytes(value[32:40], "big") > SPLIT_ABOVE
                wanted += [(level + 1, value[:32], *ends) for ends in (SIXTEENTHS if is_split else WHOLE)]
    ensure(not wanted, "snapshot.false", "a part is missing")
    return rows
