"""Verifies that one outbound record is in the outbox of a decision. The caller must verify the decision.

A malformed record is refused as `record.*`, and a record outside the outbox as `proof.*`.
"""

from copy import copy

from . import trees
from .events import FIELDS_IN_PROOF, read_event
from .limits import KIB, NAME_BYTES_MAX, NUMBER_MAX, PROOF_STEPS_MAX
from .messages import ControlRecord, decode_strict, text_is_clean
from .refusal import as_code, check_rules, ensure

RECORD_BYTES_MAX = 256 * KIB
VALUE_MAX = 128 * KIB
KEY_MAX = 512


def record_from_bytes(data: bytes):
    """Decodes and validates a control record."""
    record = decode_strict(ControlRecord, data, RECORD_BYTES_MAX, "record.too_large", "record.malformed")
    check_rules("record.field", _record_rules(record))
    return record


def check_in_outbox(record, outbox) -> None:
    """Verifies a record's inclusion proof against an outbox root."""
    ensure(all(len(step) == 32 for step in record.path), "record.field", "path")
    covered = copy(record.leaf)
    if covered.event:
        covered.event = as_code("record.field", read_event, covered.event, FIELDS_IN_PROOF).id
    leaf = trees.leaf_hash(covered.SerializeToString())
    trees.verify_inclusion(leaf, record.index, outbox.count, record.path, outbox.root)


def _record_rules(record):
    yield "topic", text_is_clean(record.leaf.topic, 1, NAME_BYTES_MAX)
    yield "seq", 1 <= record.leaf.seq <= NUMBER_MAX
    yield "height or index", max(record.height, record.index) <= NUMBER_MAX
    yield "key", len(record.leaf.key) <= KEY_MAX
    yield "value", len(record.leaf.value) <= VALUE_MAX
    yield "path", len(record.path) <= PROOF_STEPS_MAX
