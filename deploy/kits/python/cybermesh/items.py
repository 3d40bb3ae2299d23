"""Computes the id of a batch item. The id covers the content, never the signatures.

An item that does not decode is refused with the codes of its kind.
"""

from . import cbor, hashes
from .events import SignedEvent
from .payload import EVENT, EVIDENCE, GOVERNANCE, REDRIVE, Item
from .peers import Evidence
from .schema import decode_canonical
from .statements import LogReport
from .transactions import SignedGovernance, SignedRedrive


def identity(item: Item) -> bytes:
    """Decodes the item of a transaction leaf and returns its identity."""
    kind, data = item.content
    if kind == EVENT:
        return SignedEvent.decode(data, in_leaf=True).id()
    if kind == GOVERNANCE:
        return SignedGovernance(data).id()
    if kind == REDRIVE:
        return SignedRedrive(data).id()
    if kind == EVIDENCE:
        return decode_canonical(Evidence, data).identity()
    statement, author, _ = LogReport.to_cbor(decode_canonical(LogReport, data))
    return hashes.tagged(hashes.LOG_REPORT_ID, cbor.encode([statement, author]))
