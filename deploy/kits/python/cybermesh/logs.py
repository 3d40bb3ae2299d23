"""The leaves of the audit log. Each leaf contains the RFC 6962 hash of the previous leaf."""

from . import hashes, trees
from .limits import KIB, NAME_BYTES_MAX, SCOPE_BYTES_MAX, VALUE_BYTES_MAX
from .refusal import ensure
from .schema import HASH, NUMBER, U8, U16, U32, Blob, Choice, Fixed, ListOf, Maybe, Record, Row, Tagged, Text

WORD, NAME, SCOPE = Text(32), Text(NAME_BYTES_MAX), Text(SCOPE_BYTES_MAX)
REACHABILITY = Choice(0, 1, 2, 3)
SEQ_RANGE = Row(HASH, U32, NUMBER, NUMBER, Maybe(Fixed(128)))
ENTRY = Tagged(
    {
        1: SEQ_RANGE,  # gap
        2: SEQ_RANGE,  # gap closed
        3: Row(HASH, WORD, Blob(VALUE_BYTES_MAX), Text(VALUE_BYTES_MAX)),  # change by administrators
        4: Row(WORD, Text(VALUE_BYTES_MAX), U8, SCOPE, U8, U8),  # rule
        5: Row(NAME, HASH, NUMBER),  # validator quarantine
        6: Row(HASH, HASH, U8),  # verdict
        7: HASH,  # executor fault
        10: Row(NAME, NUMBER, HASH),  # node log
        11: Row(NUMBER, ListOf(NAME, 8)),  # rules left out
        12: Row(SCOPE, REACHABILITY, REACHABILITY),  # agent
    }
)


class AuditLeaf(Record):
    """An entry of the audit log."""

    NAME, BYTES_MAX, VERSION = "audit leaf", KIB, 2
    FIELDS = {
        "version": U16,
        "previous": HASH,
        "height": NUMBER,
        "time_us": NUMBER,
        "entry": ENTRY,
        "nonce": Fixed(16),
    }

    def check_shape(self) -> None:
        ensure(self.version == self.VERSION, "wire.version", f"audit leaf version {self.version}")


def are_linked(leaves) -> bool:
    """Returns whether these leaves begin a log and have no gap."""
    links = [hashes.ZERO, *(trees.leaf_hash(leaf.encoded()) for leaf in leaves)]
    return all(leaf.previous == link for leaf, link in zip(leaves, links))
