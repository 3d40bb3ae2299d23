"""Sections 1 and 2: kinds of events, and the order of the checks."""

from effects.state import Key

from .fixture import HOUR, MINUTE, T0, Fixture, key, kid, assert_equal


def unknown_reserved_type_is_rejected():
    fixture = Fixture()
    for name in ("Verdict.Doubt.v1", "Verdict.Confirm.v2", "Rule.Allow.v2", "Rule.Delay.v1"):
        assert_equal(fixture.submit("ops", type=name), "event.type_reserved")
    assert_equal(fixture.submit("ops", type="Verdicts.Confirm.v2"), "event.applied")
    assert_equal(fixture.submit("ops", type="Ruler.Deny.v1"), "event.applied")


def a_reserved_type_is_rejected_before_its_subject_is_looked_at():
    assert_equal(Fixture().submit("ops", ("ip", "nonsense"), type="Rule.Delay.v1"), "event.type_reserved")


def evidence_is_recorded_without_other_effect():
    fixture = Fixture()
    assert_equal(fixture.submit("a1", type="Evidence.Collected.v1"), "event.applied")
    assert_equal(fixture.submit("a1", type="Person.Erase.v1"), "event.applied")
    assert_equal(fixture.state.subjects, {})
    assert_equal(fixture.submit("a1", ("ip", "nonsense"), type="Evidence.Collected.v1"), "event.subject")


def the_star_does_not_cover_verdicts_and_rules():
    for types in (["*"], ["Anomaly.*"], ["Rules.*", "Verdict.Confirm.v10"]):
        fixture = Fixture(keys=[key("ops", types=types)])
        assert_equal(fixture.submit("ops", type="Rule.Deny.v1"), "authz.deny.type")
        assert_equal(fixture.submit("ops", type="Verdict.Confirm.v1"), "authz.deny.type")
    fixture = Fixture(keys=[key("ops", types=["Rule.Deny.v1", "Verdict.*"])])
    assert_equal(fixture.submit("ops", type="Rule.Deny.v1"), "rule.request")
    assert_equal(fixture.submit("ops", type="Rule.Allow.v1"), "authz.deny.type")
    assert_equal(fixture.submit("ops", type="Verdict.Refute.v1"), "verdict.resource")
    assert_equal(fixture.submit("ops"), "authz.deny.type")


def a_key_signs_the_types_that_its_list_names():
    fixture = Fixture(keys=[key("a1", types=["Anomaly.*", "Flow.Seen.v2"])])
    assert_equal(fixture.submit("a1", type="Anomaly.Other.v7"), "event.applied")
    assert_equal(fixture.submit("a1", type="Flow.Seen.v2"), "event.applied")
    assert_equal(fixture.submit("a1", type="Flow.Seen.v1"), "authz.deny.type")
    assert_equal(fixture.submit("a1", type="AnomalyX.Other.v7"), "authz.deny.type")


def failed_key_check_consumes_no_seq():
    fixture = Fixture()
    assert_equal(fixture.submit("a1", producer=bytes(32), seq=1), "authn.deny.revoked")
    fixture.state.keys[kid("a1")].ended = True
    assert_equal(fixture.submit("a1", algorithms=[], tenant="bolt"), "authn.deny.revoked")
    fixture.state.keys[kid("a1")].ended = False
    assert_equal(
        fixture.submit("a1", algorithms=[1], type="Rule.X.v1", tenant="bolt"), "authn.deny.demand_raised"
    )
    fixture.state.keys[kid("a1")].types = ["*"]
    assert_equal(fixture.submit("a1", type="Rule.X.v1", tenant="bolt"), "authz.deny.type")
    assert_equal(fixture.submit("a1", tenant="bolt"), "authz.deny.tenant")
    assert_equal(fixture.state.windows.streams, {})
    assert_equal(fixture.submit("a1", seq=1), "event.applied")


def a_key_of_lower_demand_needs_its_ed25519_half_alone():
    fixture = Fixture(keys=[key("a1", demand="ed25519")])
    assert_equal(fixture.submit("a1", algorithms=[1]), "event.applied")
    assert_equal(fixture.submit("a1", algorithms=[3]), "authn.deny.demand_raised")
    alone = Key(kid("a2"), "acme", ["*"], [1], "whole", 5_000, False)
    assert_equal(Fixture(keys=[alone]).submit("a2", algorithms=[1]), "event.applied")


def seq_is_checked_before_date_and_type():
    fixture = Fixture()
    ahead = T0 + 5 * MINUTE + 1
    assert_equal(fixture.submit("a1", created_at_ms=ahead, type="Rule.X.v1"), "event.dated_ahead")
    assert_equal(fixture.submit("a1", seq=1, created_at_ms=ahead), "event.seq_taken")
    assert_equal(fixture.submit("a1", created_at_ms=ahead - 1), "event.applied")


def rejected_event_consumes_its_seq():
    fixture = Fixture()
    assert_equal(fixture.submit("a1", ("ip", "x"), seq=4), "event.subject")
    assert_equal(fixture.submit("a1", seq=4), "event.seq_taken")


def old_event_is_applied_late():
    fixture = Fixture()
    assert_equal(fixture.submit("a1", created_at_ms=T0 - 5 * MINUTE), "event.applied")
    assert_equal(fixture.submit("a1", created_at_ms=T0 - 5 * MINUTE - 1), "event.applied_late")
    assert_equal(fixture.submit("a1", ("ip", "x"), created_at_ms=T0 - HOUR), "event.subject")
    assert_equal(fixture.submit("ops", type="Verdict.Confirm.v1", created_at_ms=0), "command.expired")


def command_expires_after_the_maximum_age_or_an_hour():
    for max_age_ms, oldest in ((MINUTE, T0 - MINUTE), (2 * HOUR, T0 - HOUR)):
        fixture = Fixture(max_age_ms=max_age_ms)
        assert_equal(fixture.submit("ops", type="Rule.Deny.v1", created_at_ms=oldest), "rule.request")
        assert_equal(fixture.submit("ops", type="Rule.Deny.v1", created_at_ms=oldest - 1), "command.expired")
