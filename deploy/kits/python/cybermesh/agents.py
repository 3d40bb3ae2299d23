"""Reads what agents sign: enrolments, acknowledgements and logins.

An invalid field is refused as `agent.request`, and a bad signature as `authn.deny.*`. The module knows no state, so it
checks no ticket, no time and no node's name.
"""

from . import hashes
from .access import is_agent_path, is_short_name, tenant_of
from .event_rules import ENFORCED, ENROL, kind_is_valid
from .keys import KeyList
from .limits import AGENT_EVENT_BYTES_MAX, NUMBER_MAX
from .messages import AGENT_LOGIN, ENFORCEMENT, ENROLMENT, decode_strict, name_is_valid, value_is_valid
from .schema import ascending, decode_canonical
from .signatures import check_by_keys
from .transactions import check_rules, decodes

MEDIA_TYPE = "application/vnd.cybermesh.agent.v1+protobuf"
REQUEST = "agent.request"
WORD_BYTES_MAX, REASON_BYTES_MAX = 32, 128
ATTRIBUTES_MAX, OUTPUTS_MAX, KINDS_MAX, FAILURES_MAX = 16, 8, 16, 16


def read_payload(event):
    """Checks an event of the type `ENROL` or `ENFORCED`, and returns its `Enrolment` or `Enforcement`."""
    check_rules(REQUEST, _event_rules(event))
    kind, rules = (ENROLMENT, _enrolment_rules) if event.type == ENROL else (ENFORCEMENT, _enforcement_rules)
    payload = decode_strict(kind, event.payload, AGENT_EVENT_BYTES_MAX, REQUEST, REQUEST)
    check_rules(REQUEST, rules(payload))
    return payload


def verify_enrolment(event, enrolment, chain: bytes) -> KeyList:
    """Verifies that the agent has asked for this path with this ticket, and returns the agent's keys."""
    key_list = decode_canonical(KeyList, enrolment.key_list)
    body = chain + event.producer + event.entity_value.encode()
    check_by_keys(key_list, enrolment.signatures, hashes.pae(hashes.AGENT_ENROLMENT, body))
    return key_list


def verify_login(data: bytes, chain: bytes, key_list: KeyList):
    """Decodes an `AgentLogin`, and verifies it with the agent's keys."""
    login = decode_strict(AGENT_LOGIN, data, AGENT_EVENT_BYTES_MAX, REQUEST, REQUEST)
    check_rules(REQUEST, _login_rules(login))
    body = chain + login.at_ms.to_bytes(8, "big") + f"{login.node}\0{login.path}".encode()
    check_by_keys(key_list, login.signatures, hashes.pae(hashes.AGENT_LOGIN, body))
    return login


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
    yield "key_list", decodes(KeyList, enrolment.key_list)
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


def _login_rules(login):
    yield "path", is_agent_path(login.path)
    yield "node", name_is_valid(login.node)


def _is_word(text: str) -> bool:
    return len(text) <= WORD_BYTES_MAX and is_short_name(text)
