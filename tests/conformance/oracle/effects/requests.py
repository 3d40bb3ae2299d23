"""Operators' rule requests, lifts and approvals (sections 7 and 12)."""

import math
from dataclasses import replace
from hashlib import sha256

from cybermesh.access import ALL_TENANTS, is_path, tenant_of
from cybermesh.messages import text_is_clean
from cybermesh.protobuf import BYTES, ENUM, STRING, UINT32, UINT64, Field, Message, DecodeError, decode

from .automatic import obsolescence
from .commands import in_order
from .protection import is_wider
from .rules import ACTIONS, BLOCKING, HELD_APPROVAL, HELD_LIFT, REQUESTED, SUSPEND, Rule, pending_key, row_key, rule_key
from .subjects import RULED

MEDIA_TYPE = "application/vnd.cybermesh.rule.v1+protobuf"
REQUEST_BYTES_MAX = 1_024
REASON_MAX, PRIORITY_MAX = 256, 1_000
ACTION_NAMES = {number: name for name, number in ACTIONS.items()}
SWITCH = ("rules", "automatic")

RULE_REQUEST = Message(
    "RuleRequest",
    Field(1, "scope", STRING),
    Field(2, "priority", UINT32),
    Field(3, "ttl_ms", UINT64),
    Field(4, "reason", STRING),
    Field(5, "action", ENUM),
    Field(6, "pending", BYTES),
)


def request(state, event, key, name, now: int):
    """Creates, replaces, lifts or approves a rule. The function returns the rejection, or None."""
    verb = event.type.split(".")[1].lower()
    if state.rules.in_quarantine(key.kid) and verb not in (SUSPEND, "lift"):
        return "producer.quarantined"
    asked = _read(event, verb, state.parameters["requested_ttl_max_ms"])
    if asked is None:
        return "rule.request"
    scope = asked.scope or key.tenant
    if tenant_of(scope) != key.tenant and not key.all_tenants:
        return "rule.scope"
    if tenant_of(scope) not in state.tenants():
        return "rule.tenant"
    action = verb if verb in ACTIONS else ACTION_NAMES[asked.action]
    is_about_key = verb in ("lift", "approve") and (action, name[0]) == ("quarantine", "producer")
    if not (name == SWITCH if action == SUSPEND else name[0] in RULED or is_about_key):
        return "rule.subject"
    target = rule_key(name, REQUESTED, scope, action)
    marked = sha256(row_key(target)).digest()
    return in_order(state, event, marked, now, lambda: _run(state, event, verb, target, asked, now))


def _run(state, event, verb: str, target, asked, now: int):
    key, (scope, action) = state.keys[event.producer], target[3:]
    if verb in BLOCKING and state.policies.protects(target[:2]):
        return "rule.protected"
    if verb == "lift":
        return _ask_lift(state, target, key, asked.reason, now)
    if verb == "approve":
        return _approve(state, target, event, key, asked.pending, now)
    rule = Rule(scope, action, asked.priority, now, now + asked.ttl_ms, [event.id], asked.reason, state.height, key.kid)
    if _needs_four_eyes(state, target):
        return _propose(state, target, rule, HELD_APPROVAL, now)
    return _put(state, target, rule)


def _needs_four_eyes(state, target) -> bool:
    is_wide = target[3] == ALL_TENANTS or is_wider(target[:2], 16, 48)
    return state.parameters["approvals"] == 2 and is_wide and target[4] != SUSPEND


def _put(state, target, rule: Rule, has_room: bool = False):
    if rule.action == SUSPEND:
        is_full = state.rules.lacks_room(rule.scope) and not state.fleet.any_within(rule.scope)
    else:
        is_full = state.rules.is_full(target, math.inf if has_room else state.parameters["rules_max"])
    return "rule.full" if is_full else state.rules.put(target, rule)


def _propose(state, target, rule: Rule, held: int, now: int):
    key = pending_key(target, rule)
    if state.rules.is_full(key, state.parameters["rules_max"]):
        return "rule.full"
    return state.rules.propose(key, rule, held, now)


def _ask_lift(state, target, key, reason: str, now: int):
    if state.rules.in_quarantine(key.kid):
        is_allowed = target[0] != "producer" and target[4] in BLOCKING
        return None if is_allowed and _lift(state, target, now, only_automatic=True) else "producer.quarantined"
    rule = state.rules.active.get(target)
    if rule is not None and rule.action == "allow" and _needs_four_eyes(state, target):
        return _propose(state, target, replace(rule, by=key.kid, reason=reason), HELD_LIFT, now)
    return None if _lift(state, target, now) else "rule.unknown"


def _lift(state, target, now: int, only_automatic=False) -> bool:
    """Ends the rules and pending rules of a subject, scope and action, and returns whether there were any."""
    rules, name, (scope, action) = state.rules, target[:2], target[3:]
    ended = [key for key in rules.of_target(name, scope, action) if key[2] != REQUESTED or not only_automatic]
    for key in ended:
        rules.end(key)
    state.reached["lifts of automatic rules"] += any(key[2] != REQUESTED for key in ended)
    if ended and action in BLOCKING and "/" not in scope and scope != ALL_TENANTS:
        with state.edit(scope, name, now, is_change=True) as subject:
            subject.entries, subject.counters, subject.counts_from_ms = [], {}, now
    return bool(ended)


def _approve(state, target, event, approver, wanted: bytes, now: int):
    rules = state.rules
    keys = [key for key in rules.of_target(target[:2], *target[3:]) if key in rules.pending]
    key = next((key for key in keys if sha256(rules.pending[key].row(key)).digest() == wanted), None)
    if key is None or rules.pending[key].expires_ms <= now or obsolescence(state, key):
        return "rule.pending_unknown"
    proposed, held = rules.pending[key].rule, rules.pending[key].held
    proposer = state.keys.get(proposed.by)
    if proposer is not None and proposer.ended:
        return "rule.pending_unknown"
    if proposer is not None and proposer.owner == approver.owner:
        return "rule.own_request"
    if held == HELD_LIFT:
        _lift(state, target, now)
        state.reached["approved lifts"] += 1
        return None
    lifetime = min(proposed.expires_ms - proposed.made_ms, state.parameters["requested_ttl_max_ms"])
    cited, by = [*proposed.rests_on, event.id], (proposer or approver).kid
    rule = replace(proposed, made_ms=now, expires_ms=now + lifetime, rests_on=cited, height=state.height, by=by)
    if proposer is None and _needs_four_eyes(state, target):
        refused = _propose(state, target, rule, HELD_APPROVAL, now)
    else:
        refused = _put(state, target, rule, has_room=proposer is not None)
    if refused is None:
        rules.end(key)
        state.reached["approvals"] += 1
    return refused


def _read(event, verb: str, ttl_max: int):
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
    ttl_fits = 1 <= asked.ttl_ms <= ttl_max if verb in ACTIONS else asked.ttl_ms == 0
    action_fits = asked.action == 0 if verb in ACTIONS else asked.action in ACTION_NAMES
    fits = scope_fits and asked.priority <= PRIORITY_MAX and ttl_fits and reason_fits and action_fits
    return asked if fits and len(asked.pending) == (32 if verb == "approve" else 0) else None
