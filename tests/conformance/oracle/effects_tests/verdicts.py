"""Section 6: verdicts, their rejections in order, and conduct."""

from effects.verdicts import CONFIRM, FALSE_POSITIVE, REFUTE

from .fixture import DAY, HOUR, MINUTE, T0, Fixture, assert_equal, kid, urn


def apply_verdict(fixture, name, verdict, number, **changed) -> str:
    """A verdict about the event with this number."""
    return fixture.submit(name, type=verdict, resource=urn(number), **changed)


def the_resource_names_an_event():
    fixture = Fixture()
    fixture.submit("a1")
    good = urn(1)
    bad = ("", good.upper(), good[:-1], good + "0", good + "\n", good.replace("event", "item"))
    for resource in (*bad, good[:-1] + "A"):
        assert_equal(fixture.submit("ana", type=CONFIRM, resource=resource), "verdict.resource")
    assert_equal(fixture.submit("ana", type=CONFIRM, resource=good), "verdict.recorded")


def verdict_about_an_event_that_its_subject_does_not_cite_is_only_recorded():
    fixture = Fixture()
    fixture.submit("a1")
    assert_equal(apply_verdict(fixture, "ana", REFUTE, 77), "verdict.recorded")
    assert_equal(apply_verdict(fixture, "ana", REFUTE, 1, about=("ip", "203.0.113.10")), "verdict.recorded")
    assert_equal(apply_verdict(fixture, "ana", REFUTE, 1, about=("host", "203.0.113.9.")), "event.applied")
    assert_equal(apply_verdict(fixture, "ana", REFUTE, 1), "verdict.recorded")


def verdict_on_own_finding_is_rejected():
    fixture = Fixture()
    fixture.submit("ana")
    assert_equal(apply_verdict(fixture, "ana", CONFIRM, 1), "verdict.own")


def refutation_takes_back_the_entry_the_rule_and_the_offence():
    for verdict in (REFUTE, FALSE_POSITIVE):
        fixture = Fixture().with_policy("true")
        fixture.submit("a1")
        apply_verdict(fixture.at(5), "ana", verdict, 1)
        fixture.submit("a1", created_at_ms=T0 + 4)
        assert_equal((fixture.automatic(), fixture.weights()), (None, []))
        fixture.submit("a1")
        assert_equal(fixture.automatic().expires_ms, T0 + 5 + HOUR)


def tenth_refuted_rule_lowers_the_conduct_for_a_week_but_no_existing_weight():
    fixture = Fixture().with_policy("true")
    conduct = fixture.state.conduct[kid("a1")]
    for number in range(1, 41):
        fixture.submit("a1", ("user", str(number)))
    for number in range(1, 11):
        assert_equal(conduct.bp(T0), 10_000)
        apply_verdict(fixture, "ana", REFUTE, number, about=("user", str(number)))
    assert_equal([conduct.bp(T0 + days * DAY) for days in (0, 7, 8)], [7_500, 7_500, 10_000])
    fixture.submit("a1")
    assert_equal(fixture.weights(("user", "40")) + fixture.weights(), [5_000, 3_750])


def later_verdict_overtakes_those_about_its_event_until_its_marker_expires():
    fixture = Fixture()
    apply_verdict(fixture, "ana", CONFIRM, 77, seq=9)
    assert_equal(apply_verdict(fixture, "ana", REFUTE, 78, seq=1), "verdict.recorded")
    assert_equal(apply_verdict(fixture.at(121 * MINUTE - 1), "ana", REFUTE, 77), "command.overtaken")
    assert_equal(apply_verdict(fixture.at(121 * MINUTE), "ana", REFUTE, 77), "verdict.recorded")
