"""Sections 4, 6 and 7: each tenant has its own rows and rules."""

from .automatic import report
from .fixture import DAY, IP, Fixture, assert_equal, key, kid, urn
from .requested import lift

ACCUSED = ("producer", kid("a3").hex())


def ruled_tenants(fixture) -> list:
    """Returns the scope of each rule."""
    return [rule.scope for rule in fixture.state.rules.active.values()]


def producers_of_two_tenants_do_not_add_up():
    fixture = Fixture().with_policy()
    report(fixture, "a1", "b1")
    assert_equal((list(fixture.state.subjects), ruled_tenants(fixture)), ([("acme", *IP), ("bolt", *IP)], []))
    report(fixture, "b2")
    assert_equal((fixture.score(), ruled_tenants(fixture)), (9_000, ["bolt"]))


def a_verdict_finds_only_the_findings_of_its_tenant():
    fixture = Fixture()
    fixture.submit("a1")
    verdict = {"type": "Verdict.Refute.v1", "resource": urn(1)}
    assert_equal(
        [fixture.submit(name, **verdict) for name in ("bob", "ana")], ["verdict.recorded", "event.applied"]
    )


def another_tenant_cannot_quarantine_a_producer():
    fixture = Fixture().with_policy(action="quarantine")
    report(fixture, "b1", "b2", about=ACCUSED)
    assert_equal((ruled_tenants(fixture), fixture.state.rules.in_quarantine(kid("a3"))), (["bolt"], False))


def a_quarantine_lasts_until_its_lift():
    fixture = Fixture().with_policy(action="quarantine")
    report(fixture, "a1", "a2", about=ACCUSED)
    assert_equal(fixture.state.rules.in_quarantine(kid("a3")), True)
    lift(fixture, "ops", 3, about=ACCUSED)
    assert_equal(fixture.state.rules.in_quarantine(kid("a3")), False)


def a_rule_from_before_the_registration_does_not_quarantine():
    fixture = Fixture().with_policy(action="quarantine")
    del fixture.state.keys[kid("a3")]
    report(fixture, "a1", "a2", about=ACCUSED)
    fixture.state.keys[kid("a3")] = key("a3")
    assert_equal((ruled_tenants(fixture), fixture.state.rules.in_quarantine(kid("a3"))), (["acme"], False))


def only_findings_of_its_tenant_delete_an_old_row():
    fixture = Fixture()
    report(fixture, "a1", "b1")
    report(fixture.at(14 * DAY), "a1", about=("user", "jo"))
    fixture.state.end_block(fixture.now)
    assert_equal(list(fixture.state.subjects), [("bolt", *IP), ("acme", "user", "jo")])
