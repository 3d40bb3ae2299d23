"""Sections 7, 11 and 12: the rules of policies with their limits, the quarantine of keys, and expiry."""

from effects.rules import HELD_CROWDED, HELD_DOUBTED, HELD_TOO_MANY, Cause, Rule

from .fixture import DAY, HOUR, IP, T0, Fixture, assert_equal, event_id, kid


def report(fixture, *names, about=IP, confidence=9_000) -> None:
    """Submits one finding from each named producer."""
    for name in names:
        fixture.submit(name, about, confidence_bp=confidence)


def score_without_a_policy_makes_no_rule():
    fixture = Fixture()
    report(fixture, "a1", "a2")
    assert_equal((fixture.score(), fixture.automatic()), (9_900, None))


def rule_of_the_score_cites_the_entries_and_the_strongest_pays():
    fixture = Fixture().with_policy()
    report(fixture, "a1")
    report(fixture, "a2", confidence=400)
    assert_equal(fixture.automatic(), None)
    report(fixture, "a2", confidence=500)
    cause = Cause(
        ("*", "test"), 1, "first", 1, False, 0, 1, (9_050, 2), False, 2, [kid("a2"), kid("a1")], kid("a1")
    )
    expected = Rule("acme", "deny", 100, T0, T0 + HOUR, [event_id(3), event_id(1)], "", cause=cause)
    assert_equal(fixture.automatic(), expected)


def protected_subjects_get_no_rule():
    fixture = Fixture(protected=[("user", "root")]).with_policy()
    for about in (("ip", "127.0.0.1"), ("user", "root"), ("validator", "node-1"), ("cidr", "0.0.0.0/0")):
        report(fixture, "a1", "a2", "a3", about=about)
        assert_equal((fixture.score(about), fixture.automatic(about)), (9_990, None))


def second_offence_lasts_longer_and_has_the_current_priority():
    fixture = Fixture().with_policy("true")
    fixture.submit("a1")
    fixture.state.parameters["automatic_priority"] = 7
    fixture.at(HOUR).submit("a1")
    assert_equal((fixture.automatic().expires_ms, fixture.automatic().priority), (T0 + 5 * HOUR, 7))


def doubted_events_count_apart_and_only_propose():
    fixture = Fixture().with_policy(
        "true", clause={"count": 2, "within": "1m"}, propose_if="producer.name == 'a2'"
    )
    report(fixture, "a1", "a2", "a2")
    assert_equal((fixture.automatic(), fixture.pending()), (None, {IP[1]: HELD_DOUBTED}))
    report(fixture, "a1")
    assert_equal((fixture.automatic().cause.keys, fixture.pending()), ([kid("a1")], {}))


def each_key_has_a_budget_for_each_family():
    fixture = Fixture().with_policy("true", max_blocks=1)
    for name, value in (
        ("a1", "44.0.0.1"),
        ("a1", "64:ff9b::2c00:2"),
        ("a1", "2001:db8::1"),
        ("a2", "44.0.0.3"),
    ):
        fixture.submit(name, ("ip", value))
    assert_equal(
        (len(fixture.state.rules.active), fixture.pending()), (3, {"64:ff9b::2c00:2": HELD_TOO_MANY})
    )


def subject_beyond_a_whole_56_of_a_site_proposes_its_whole_prefix():
    fixture = Fixture().with_policy("true")
    for number in range(257):
        fixture.submit("a1", ("cidr", f"2001:db8:4:{number:x}::/64"))
    assert_equal(
        (len(fixture.state.rules.active), fixture.pending()), (256, {"2001:db8:4::/48": HELD_CROWDED})
    )


def one_payer_gets_three_quarters_of_the_room():
    fixture = Fixture(rules_max=4).with_policy("true")
    for number, name in enumerate(["a1"] * 4 + ["a2"] * 2):
        fixture.submit(name, ("user", str(number)))
    assert_equal([key[1] for key in fixture.state.rules.active], list("0124"))


def only_the_revocation_of_a_stolen_key_takes_its_rules_back():
    for stolen in (False, True):
        fixture = Fixture().with_policy()
        report(fixture, "a1", "a2")
        fixture.state.end_block(T0)
        fixture.at(1).state.revoke(kid("a1"), stolen)
        fixture.state.end_block(fixture.now)
        assert_equal(fixture.automatic() is None, stolen)


def quarantined_producer_has_no_effect():
    fixture = Fixture().with_policy(action="quarantine")
    accused = ("producer", kid("a3").hex())
    report(fixture, "a1", "a2", about=accused)
    assert_equal(fixture.automatic(accused, "quarantine").scope, "acme")
    assert_equal(fixture.state.rules.in_quarantine(kid("a3")), True)
    assert_equal(fixture.submit("a3"), "event.applied")
    assert_equal(fixture.state.subjects.keys(), {("acme", *accused)})
    assert_equal(fixture.submit("a3", type="Verdict.Confirm.v1"), "producer.quarantined")
    assert_equal(fixture.submit("a3", type="Rule.Deny.v1"), "producer.quarantined")
    assert_equal(fixture.submit("a3", ("ip", "x"), type="Rule.Deny.v1"), "event.subject")
    fixture.at(2 * DAY).submit("a3")
    assert_equal(fixture.weights(), [5_000])


def rules_expire_oldest_first():
    fixture = Fixture()
    active = fixture.state.rules.active
    for number in range(5_000):
        active["ip", str(number), "requested", "t", "deny"] = Rule("t", "deny", 1, 0, T0 - number, [], "scan")
    assert_equal(len(fixture.at(-5_000).state.rules.active), 5_000)
    fixture.at(0)
    assert_equal(sorted(int(key[1]) for key in active), list(range(904)))
    assert_equal(fixture.at(0).state.rules.active, {})


def a_rule_above_the_limit_is_left_out_until_there_is_room():
    fixture = Fixture(rules_max=1).with_policy()
    jo = ("user", "jo")
    report(fixture, "a1", "a2")
    report(fixture, "a1", "a2", "a3", about=jo)
    assert_equal((fixture.automatic(jo), fixture.state.rules.left_out), (None, {("acme", jo)}))
    report(fixture.at(2 * DAY), "a1", "a2", about=jo)
    assert_equal((fixture.automatic(jo).made_ms, fixture.state.rules.left_out), (T0 + 2 * DAY, set()))
