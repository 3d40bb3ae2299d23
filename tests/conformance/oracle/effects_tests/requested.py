"""Section 7: requested rules."""

from unittest.mock import patch

from effects.requests import MEDIA_TYPE, SWITCH, RuleRequest
from effects.rules import Rule

from .agents import PATH, enrolled
from .fixture import HOUR, IP, T0, Fixture, event_id, kid, assert_equal

TTL_MAX = 2_592_000_000


def payload(**changed) -> bytes:
    """Returns a valid request with the given fields overridden."""
    return RuleRequest(**{"ttl_ms": HOUR, "reason": "scan"} | changed).SerializeToString()


def request_rule(fixture, name, action_name="Deny", about=IP, **changed) -> str:
    """Requests a rule. The arguments that name a field of the event go there, and the others to the request."""
    of_event = ("tenant", "content_type", "encrypted", "data")
    event = {field: changed.pop(field) for field in of_event if field in changed}
    data = event.pop("data", None)
    event = {"content_type": MEDIA_TYPE, "payload": payload(**changed) if data is None else data} | event
    return fixture.submit(name, about, type=f"Rule.{action_name}.v1", **event)


def lift(fixture, name, action, **changed) -> str:
    """Requests that a rule be lifted."""
    return request_rule(fixture, name, "Lift", **{"ttl_ms": 0, "action": action} | changed)


def request_creates_a_rule_with_its_action():
    fixture = Fixture()
    for action_name, action in (("Deny", "deny"), ("Allow", "allow"), ("Quarantine", "quarantine")):
        assert_equal(request_rule(fixture, "ops", action_name, priority=1_000), "event.applied")
        expected = Rule(
            "acme", action, 1_000, T0, T0 + HOUR, [event_id(fixture.submitted)], "scan", by=kid("ops")
        )
        assert_equal(fixture.requested(action=action), expected)


def a_new_request_replaces_the_rule():
    fixture = Fixture()
    request_rule(fixture, "ops")
    request_rule(fixture.at(5), "ana", scope="acme", reason="more", ttl_ms=9)
    rule = fixture.requested()
    assert_equal((rule.reason, rule.made_ms, rule.expires_ms), ("more", T0 + 5, T0 + 14))
    assert_equal(len(fixture.state.rules.active), 1)
    assert_equal(fixture.at(14).requested(), None)


def the_payload_is_of_one_type_and_encoding():
    good = payload()
    fixture = Fixture()
    bad = (b"", good + b"\x30\x01", good + b"\x00", b"\x10\x00" + good, good[:-1], b"\x18\x80\x00" + good[5:])
    for data in (*bad, payload(priority=1)[::-1]):
        assert_equal((data, request_rule(fixture, "ops", data=data)), (data, "rule.request"))
    assert_equal(request_rule(fixture, "ops", content_type="application/octet-stream"), "rule.request")
    assert_equal(request_rule(fixture, "ops", content_type=MEDIA_TYPE.upper()), "rule.request")
    assert_equal(request_rule(fixture, "ops", encrypted=True), "rule.request")
    assert_equal(fixture.state.rules.active, {})
    assert_equal(request_rule(fixture, "ops", data=good), "event.applied")


def the_fields_have_their_numbers():
    fixture = Fixture()
    request_rule(fixture, "root")
    data = bytes.fromhex("0a046163 6d651007 18e807 2201 78".replace(" ", ""))
    assert_equal(request_rule(fixture, "ops", data=data), "event.applied")
    rule = fixture.requested()
    assert_equal((rule.scope, rule.priority, rule.expires_ms, rule.reason), ("acme", 7, T0 + 1_000, "x"))
    assert_equal(request_rule(fixture, "ops", "Lift", data=bytes.fromhex("2201782801")), "event.applied")
    assert_equal(fixture.requested(), None)


def each_field_has_its_bounds():
    fixture = Fixture()
    bad = (
        {"scope": "a" * 65},
        {"scope": "acmé"},
        {"scope": "acme/"},
        {"scope": "*/edge"},
        {"scope": "a\n"},
        {"priority": 1_001},
        {"ttl_ms": 0},
        {"ttl_ms": TTL_MAX + 1},
        {"reason": ""},
        {"reason": "x" * 257},
        {"reason": "é" * 129},
        {"reason": "a\u202eb"},
        {"reason": "a\nb"},
        {"action": 1},
    )
    for fields in bad:
        assert_equal((fields, request_rule(fixture, "root", **fields)), (fields, "rule.request"))
    assert_equal(request_rule(fixture, "root", scope="a" * 64), "rule.scope")
    good = ({"scope": "*"}, {"priority": 1_000}, {"ttl_ms": 1}, {"ttl_ms": TTL_MAX})
    for fields in (*good, {"reason": "é" * 128}, {"reason": "x"}):
        assert_equal((fields, request_rule(fixture, "root", **fields)), (fields, "event.applied"))
    fixture.state.parameters["requested_ttl_max_ms"] = HOUR - 1
    assert_equal(request_rule(fixture, "ops"), "rule.request")


def a_lift_names_an_action_and_no_time():
    fixture = Fixture()
    request_rule(fixture, "ops")
    bad = ({"action": 0}, {"action": 5}, {"action": -1}, {"action": 1, "ttl_ms": 1})
    for fields in (*bad, {"action": 1, "reason": ""}):
        assert_equal(
            (fields, request_rule(fixture, "ops", "Lift", **{"ttl_ms": 0} | fields)), (fields, "rule.request")
        )
    assert_equal(lift(fixture, "ops", 2), "rule.unknown")
    assert_equal(lift(fixture, "ops", 3), "rule.unknown")
    assert_equal(lift(fixture, "ops", 1), "event.applied")
    assert_equal(lift(fixture, "ops", 1), "rule.unknown")


def all_tenants_reaches_every_tenant_at_once_but_no_single_one():
    fixture = Fixture()
    for scope, of_root in (("*", "event.applied"), ("bolt", "rule.scope")):
        assert_equal(request_rule(fixture, "ops", scope=scope), "rule.scope")
        assert_equal(request_rule(fixture, "root", scope=scope), of_root)
        assert_equal(lift(fixture, "ops", 1, scope=scope), "rule.scope")
        assert_equal(lift(fixture, "root", 1, scope=scope), of_root)
    assert_equal(request_rule(fixture, "bob"), "event.applied")
    assert_equal(fixture.requested("bolt").scope, "bolt")
    assert_equal(lift(fixture, "ops", 1), "rule.unknown")


def some_kinds_have_no_rules():
    fixture = Fixture()
    for about in (("producer", "a" * 64), ("validator", "node-1"), ("mailbox", "x"), ("url", "x")):
        assert_equal((about, request_rule(fixture, "ops", "Allow", about)), (about, "rule.subject"))
    fine = (("cidr", "10.0.0.0/8"), ("host", "a.b"), ("user", "x"), ("service", "x"), ("process", "x"))
    for about in (*fine, ("file", "a" * 32), ("device", "x"), ("ip", "1.1.1.1")):
        assert_equal((about, request_rule(fixture, "ops", "Deny", about)), (about, "event.applied"))


def protected_subjects_can_be_allowed_but_not_denied():
    fixture = Fixture(protected=[("user", "jo")])
    for about in (("user", "jo"), ("ip", "127.0.0.1"), ("cidr", "127.0.0.1/32")):
        assert_equal(request_rule(fixture, "root", "Deny", about), "rule.protected")
        assert_equal(request_rule(fixture, "root", "Quarantine", about), "rule.protected")
        assert_equal(request_rule(fixture, "root", "Allow", about), "event.applied")
        assert_equal(lift(fixture, "root", 1, about=about), "rule.unknown")
        assert_equal(lift(fixture, "root", 2, about=about), "event.applied")


def rejections_come_in_order():
    fixture = Fixture()
    assert_equal(request_rule(fixture, "ops", "Deny", ("mailbox", "x"), scope="*", ttl_ms=0), "rule.request")
    assert_equal(request_rule(fixture, "ops", "Deny", ("mailbox", "x"), scope="*"), "rule.scope")
    assert_equal(request_rule(fixture, "ops", "Deny", ("mailbox", "x"), scope="acm"), "rule.scope")
    assert_equal(request_rule(fixture, "root", "Deny", ("mailbox", "x"), scope="acm"), "rule.scope")
    assert_equal(request_rule(fixture, "ops", "Deny", ("validator", "x")), "rule.subject")
    assert_equal(request_rule(fixture, "ops", "Deny", ("ip", "::1")), "rule.protected")
    assert_equal(lift(fixture, "ops", 1, about=("validator", "x")), "rule.subject")


def a_lift_ends_the_automatic_rule_and_its_entries():
    fixture = Fixture().with_policy()
    fixture.submit("a1", confidence_bp=9_000)
    fixture.submit("a2", confidence_bp=9_000)
    assert_equal(fixture.automatic() is None, False)
    assert_equal(lift(fixture, "ops", 1), "event.applied")
    assert_equal((fixture.automatic(), fixture.weights()), (None, []))


def a_full_scope_takes_only_replacements():
    fixture = Fixture(rules_max=1).with_policy("true")
    fixture.submit("a1")
    assert_equal([request_rule(fixture, name) for name in ("ops", "ops", "bob")], ["event.applied"] * 3)
    assert_equal(request_rule(fixture, "ops", "Allow"), "rule.full")
    assert_equal(request_rule(fixture, "ops", "Deny", ("ip", "::1")), "rule.protected")
    lift(fixture, "ops", 1)
    assert_equal(request_rule(fixture, "ops", "Allow"), "event.applied")


def a_path_belongs_to_its_tenant_and_counts_against_its_limit():
    fixture = Fixture(rules_max=1)
    assert_equal(request_rule(fixture, "bob", scope="acme/edge"), "rule.scope")
    assert_equal(request_rule(fixture, "root", scope="acm/edge"), "rule.scope")
    assert_equal(request_rule(fixture, "ops", scope="acme/edge"), "event.applied")
    assert_equal([request_rule(fixture, "ops"), lift(fixture, "ops", 1)], ["rule.full", "rule.unknown"])


def the_kill_switch_has_one_subject_and_ignores_the_limit_of_rules():
    fixture = Fixture(rules_max=1)
    request_rule(fixture, "ops")
    assert_equal(request_rule(fixture, "ops", "Suspend"), "rule.subject")
    assert_equal(request_rule(fixture, "ops", "Deny", SWITCH), "rule.subject")
    assert_equal(request_rule(fixture, "ops", "Suspend", SWITCH), "event.applied")
    assert_equal([lift(fixture, "ops", 4, about=SWITCH) for _ in range(2)], ["event.applied", "rule.unknown"])


def the_limit_of_paths_refuses_only_a_switch_that_binds_no_agent():
    fixture = enrolled()
    request_rule(fixture, "ops", scope="acme/core")
    with patch("effects.rules.PATHS_MAX", 1):
        assert_equal(request_rule(fixture, "ops", scope=PATH), "rule.full")
        assert_equal(request_rule(fixture, "ops", "Suspend", SWITCH, scope="acme/other"), "rule.full")
        assert_equal(request_rule(fixture, "ops", "Suspend", SWITCH, scope=PATH), "event.applied")
