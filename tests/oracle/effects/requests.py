"""Validates and applies operators' rule requests (section 7)."""

from cybermesh.access import ALL_TENANTS, is_path, tenant_of
from cybermesh.messages import text_is_clean
from cybermesh.protobuf import ENUM, STRING, UINT32, UINT64, Field, Message, DecodeError, decode

from .rules import SUSPEND, Rule, requested_key
from .subjects import RULED

MEDIA_TYPE = "application/vnd.cybermesh.rule.v1+protobuf"
REQUEST_BYTES_MAX = 1_024
REASON_MAX, PRIORITY_MAX = 256, 1_000
ACTIONS = {1: "deny", 2: "allow", 3: "quarantine", 4: SUSPEND}
SWITCH = ("rules", "automatic")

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
    if state.rules.in_quarantine(event.producer) and event.type != "Rule.Suspend.v1":
        return "producer.quarantined"
    lifts = event.type == "Rule.Lift.v1"
    asked = _read(event, lifts, state.parameters["requested_ttl_max_ms"])
    if asked is None:
        return "rule.request"
    scope = asked.scope or key.tenant
    if tenant_of(scope) != key.tenant and not key.all_tenants:
        return "rule.scope"
    if tenant_of(scope) not in state.tenants():
        return "rule.tenant"
    action = ACTIONS[asked.action] if lifts else event.type.split(".")[1].lower()
    if not (name == SWITCH if action == SUSPEND else name[0] in RULED):
        return "rule.subject"
    if not lifts and action in ("deny", "quarantine") and state.protection.covers(name):
        return "rule.protected"
    active, rule_key = state.rules.active, requested_key(name, scope, action)
    if lifts and rule_key not in active:
        return "rule.unknown"
    if lifts:
        del active[rule_key]
    elif _is_full(state, rule_key, scope, action):
        return "rule.full"
    else:
        ends = now + asked.ttl_ms
        active[rule_key] = Rule(scope, action, asked.priority, now, ends, [event.id], asked.reason, state.height)
    return None


def _is_full(state, rule_key, scope: str, action: str) -> bool:
    if action == SUSPEND:
        return state.rules.lacks_room(scope) and not state.fleet.any_within(scope)
    return state.rules.is_full(rule_key, state.parameters["rules_max"])


def _read(event, lifts: bool, ttl_max: int):
    """Decodes the request. The function returns None if the payload or a field is invalid."""
    payload = event.payload
    if event.content_type != MEDIA_TYPE or event.encrypted or len(payload) > REQUEST_BYTES_MAX:
        return None
    try:
        asked = decode(RULE_REQUEST, payload)
    except DecodeError:
        return None
    scope_fits = asked.scope in ("", ALL_TENANTS) or is_path(asked.scope)
    reason_fits = text_is_clean(asked.reason, 1, REASON_MAX)
    ttl_fits = asked.ttl_ms == 0 if lifts else 1 <= asked.ttl_ms <= ttl_max
    action_fits = asked.action in ACTIONS if lifts else asked.action == 0
    fits = scope_fits and asked.priority <= PRIORITY_MAX and ttl_fits and reason_fits and action_fits
    return asked if fits else None
