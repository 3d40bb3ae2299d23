"""Reads the enrolments and acknowledgements of agents, and refuses an invalid field."""

from cybermesh.event_rules import ENROL, is_short_name, kind_is_valid
from cybermesh.keys import KeyList
from cybermesh.limits import KIB, NUMBER_MAX
from cybermesh.messages import CLASSES, decode_strict, value_is_valid
from cybermesh.refusal import as_code, check_rules
from cybermesh.schema import ascending, decode_canonical

from .access import is_agent_path, tenant_of

AGENT_EVENT_BYTES_MAX = 16 * KIB
MEDIA_TYPE = "application/vnd.cybermesh.agent.v1+protobuf"
REQUEST = "agent.request"
WORD_BYTES_MAX, REASON_BYTES_MAX = 32, 128
ATTRIBUTES_MAX, OUTPUTS_MAX, KINDS_MAX, FAILURES_MAX = 16, 8, 16, 16

Enrolment = CLASSES["cybermesh.event.v1.Enrolment"]
Enforcement = CLASSES["cybermesh.event.v1.Enforcement"]


def read_payload(event):
    """Checks an event of the type `ENROL` or `ENFORCED`, and returns its `Enrolment` or `Enforcement`."""
    check_rules(REQUEST, _event_rules(event))
    kind, rules = (Enrolment, _enrolment_rules) if event.type == ENROL else (Enforcement, _enforcement_rules)
    payload = decode_strict(kind, event.payload, AGENT_EVENT_BYTES_MAX, REQUEST, REQUEST)
    check_rules(REQUEST, rules(payload))
    return payload


def _event_rules(event):
    yield "entity_kind", event.entity_kind == "agent"
    yield "entity_value", is_agent_path(event.entity_value) and tenant_of(event.entity_value) == event.tenant
    yield from envelope_rules(event)


def envelope_rules(event):
    """Yields the rules that the events of agents share with the reports of sources."""
    yield "content_type", event.content_type == MEDIA_TYPE and event.encryption is None
    yield "stream, seq and severity_id", event.stream == 0 and event.seq == 1 and event.severity_id == 0
    yield "custody", not event.custody


def _enrolment_rules(enrolment):
    names = [attribute.name for attribute in enrolment.attributes]
    as_code(REQUEST, decode_canonical, KeyList, enrolment.key_list)
    if enrolment.host_key_list:
        as_code(REQUEST, decode_canonical, KeyList, enrolment.host_key_list)
    yield "host_signatures", bool(enrolment.host_key_list) or not enrolment.host_signatures
    yield "attributes", len(names) <= ATTRIBUTES_MAX and ascending(names) and all(map(_is_word, names))
    yield "attributes", all(value_is_valid(attribute.value) for attribute in enrolment.attributes)


def _enforcement_rules(enforcement):
    yield "chain", len(enforcement.chain) == 32
    yield "height", enforcement.changed_height <= enforcement.height <= NUMBER_MAX
    yield "outputs", len(enforcement.outputs) <= OUTPUTS_MAX and all(map(_is_word, enforcement.outputs))
    yield "kinds", len(enforcement.kinds) <= KINDS_MAX and all(map(_is_word, enforcement.kinds))
    yield "failed", len(enforcement.failures) <= enforcement.failed
    yield "failures", len(enforcement.failures) <= FAILURES_MAX
    for failure in enforcement.failures:
        has_subject = kind_is_valid(failure.kind) and value_is_valid(failure.value)
        yield "output", _is_word(failure.output)
        yield "kind and value", has_subject or failure.kind == failure.value == ""
        yield "reason", len(failure.reason) <= REASON_BYTES_MAX and value_is_valid(failure.reason)
    yield "paused_until_ms", enforcement.paused_until_ms <= NUMBER_MAX
    yield "dropped_packets", enforcement.dropped_packets <= NUMBER_MAX


def _is_word(text: str) -> bool:
    return len(text) <= WORD_BYTES_MAX and is_short_name(text)
