"""Validates and applies operators' rule requests (section 7)."""

from cybermesh.messages import text_is_clean
from cybermesh.protobuf import ENUM, STRING, UINT32, UINT64, Field, Message, DecodeError, decode

from .rules import Rule, requested_key
from .subjects import RULED

MEDIA_TYPE = "application/vnd.cybermesh.rule.v1+protobuf"
REQUEST_BYTES_MAX = 1_024
SCOPE_MAX, REASON_MAX, PRIORITY_MAX = 64, 256, 1_000
ACTIONS = {1: "deny", 2: "allow", 3: "quarantine"}

RULE_REQUEST = Message(
    "RuleRequest",
    Field(1, "scope", STRING),
    Field(2, "priority", UINT32),
    Field(3, "ttl_ms", UINT64),
    Field(4, "reason", STRING),
    Field(5, "action", ENUM),
)


def request(state, event, key, name, now: int):
    """Creates, replaces or lifts a requested rule. The function returns the rejection, or None."""
    if state.rules.in_quarantine(event.producer):
        return "producer.quarantined"
    lifts = event.type == "Rule.Lift.v1"
    asked = _read(event, lifts, state.parameters["requested_ttl_max_ms"])
    if asked is None:
        return "rule.request"
    scope = asked.scope or key.tenant
    if scope != key.tenant and not key.all_tenants:
        return "rule.scope"
    if scope not in state.tenants():
        return "rule.tenant"
    if name[0] not in RULED:
        return "rule.subject"
    action = ACTIONS[asked.action] if lifts else event.type.split(".")[1].lower()
    if not lifts and action != "allow" and state.protection.covers(name):
        return "rule.protected"
    active, rule_key = state.rules.active, requested_key(name, scope, action)
    if lifts and rule_key not in active:
        return "rule.unknown"
    if lifts:
        del active[rule_key]
    elif state.rules.is_full(rule_key, state.parameters["rules_max"]):
        return "rule.full"
    else:
        ends = now + asked.ttl_ms
        active[rule_key] = Rule(scope, action, asked.priority, now, ends, [event.id], asked.reason)
    return None


def _read(event, lifts: bool, ttl_max: int):
    """Decodes the request. The function returns None if the payload or a field is invalid."""
    payload = event.payload
    if event.content_type != MEDIA_TYPE or event.encrypted or len(payload) > REQUEST_BYTES_MAX:
        return None
    try:
        asked = decode(RULE_REQUEST, payload)
    except DecodeError:
        return None
    scope_fits = len(asked.scope) <= SCOPE_MAX and all(" " <= one <= "~" for one in asked.scope)
    reason_fits = text_is_clean(asked.reason, 1, REASON_MAX)
    ttl_fits = asked.ttl_ms == 0 if lifts else 1 <= asked.ttl_ms <= ttl_max
    action_fits = asked.action in ACTIONS if lifts else asked.action == 0
    fits = scope_fits and asked.priority <= PRIORITY_MAX and ttl_fits and reason_fits and action_fits
    return asked if fits else None
