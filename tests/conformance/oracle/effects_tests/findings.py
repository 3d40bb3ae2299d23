"""Section 4: weights, decay, entries, the score and old rows."""

from effects.scores import Entry, Subject, decayed

from .fixture import DAY, HOUR, IP, T0, Fixture, event_id, key, kid, assert_equal


def the_weight_is_severity_times_confidence_times_standing():
    fixture = Fixture(keys=[key("a2", standing_bp=5_000)])
    for name, severity, confidence in (("a1", 5, 7_777), ("a2", 4, 9_999), ("a3", 99, 5_000), ("ops", 6, 1)):
        fixture.submit(name, severity_id=severity, confidence_bp=confidence)
    # 9,000 × 7,777 × 10,000 / 10^8; 5,000 × 9,999 × 5,000 / 10^8 rounded down; …
    assert_equal(fixture.weights(), [6_999, 2_499, 250, 1])


def conduct_lowers_the_standing_first_and_is_rounded_there():
    fixture = Fixture(keys=[key("a1", standing_bp=3_333)])
    conduct = fixture.state.conduct[kid("a1")]
    conduct.rules.counts, conduct.refuted.counts = {T0 // DAY: 100_000}, {T0 // DAY: 10}
    fixture.submit("a1", confidence_bp=10_000)
    # 3,333 × 9,999 / 10,000 = 3,332.
    assert_equal(fixture.weights(), [3_332])


def weightless_finding_adds_no_entry():
    fixture = Fixture(keys=[key("a2", standing_bp=0)])
    assert_equal(fixture.submit("a1", confidence_bp=0), "event.applied")
    assert_equal(fixture.submit("a2"), "event.applied")
    assert_equal(fixture.submit("a1", severity_id=1, confidence_bp=99), "event.applied")
    assert_equal(fixture.submit("a1", ("producer", kid("a1").hex().upper())), "event.applied")
    assert_equal(fixture.submit("a1", ("mailbox", "x")), "event.applied")
    assert_equal(fixture.state.subjects, {})
    assert_equal(fixture.submit("a2", ("producer", kid("a1").hex())), "event.applied")
    assert_equal(fixture.submit("a1", ("validator", "node-1")), "event.applied")
    assert_equal(list(fixture.state.subjects), [("acme", "validator", "node-1")])


def time_is_the_earlier_of_both():
    fixture = Fixture()
    fixture.submit("a1", created_at_ms=T0 + 1_000)
    fixture.submit("a2", created_at_ms=T0 - 1_000)
    assert_equal([one.at_ms for one in fixture.subject().entries], [T0, T0 - 1_000])


def decay_halves_and_falls_in_a_straight_line_between():
    cases = ((0, 8_001), (HOUR, 7_835), (DAY // 2, 6_001), (DAY - 1, 4_001), (DAY, 4_000), (2 * DAY, 2_000))
    for age, left in cases:
        assert_equal(decayed(8_001, T0, T0 + age, DAY), left)
    assert_equal(decayed(10_000, T0, T0 + 13 * DAY, DAY), 1)
    assert_equal(decayed(2**20, T0, T0 + 14 * DAY, DAY), 0)
    assert_equal(decayed(2**20, T0, T0 + 14 * DAY - 1, DAY), 65)
    assert_equal(decayed(700, T0 + 5, T0, DAY), 700)


def one_producer_saturates_and_several_strengthen_each_other():
    fixture = Fixture()
    for _ in range(9):
        fixture.submit("a1")
    assert_equal(fixture.score(), 5_000)
    fixture.submit("a2", confidence_bp=3_333)
    # 10^8 × 5,000 / 10^4 = 5×10^7; × 6,667 / 10^4 = 33,335,000; 66,665,000 / 10^4 = 6,666.
    assert_equal(fixture.score(), 6_666)
    fixture.submit("a3", confidence_bp=1)
    assert_equal(fixture.score(), 6_666)
    # The weights decay to 2,500, 1,666 and 0, and 7,500 × 8,334 = 62,505,000.
    assert_equal(fixture.at(DAY).score(), 3_749)


def the_product_is_rounded_at_each_producer():
    subject = Subject()
    for number, weight in enumerate((9_999, 9_999, 9_999), 1):
        subject.add(Entry(bytes([number]) * 32, event_id(number), weight, T0), None, T0, DAY)
    # 10^8 → 10^4 → 1 → 0.
    assert_equal(subject.score(T0, DAY), 10_000)
    subject.entries.pop()
    assert_equal(subject.score(T0, DAY), 9_999)


def finding_replaces_the_entry_of_its_owner_if_it_is_a_sixteenth_stronger():
    fixture = Fixture(keys=[key("a2", owner="a1")])
    for name, confidence, kept in (("a1", 1_600, 1_600), ("a2", 1_699, 1_600), ("a2", 1_700, 1_700)):
        fixture.submit(name, confidence_bp=confidence)
        assert_equal(fixture.weights(), [kept])


def ninth_producer_replaces_only_a_weaker_entry_and_that_of_the_lowest_key():
    subject = Subject()
    for number, weight in enumerate([900] + [700] * 8 + [701]):
        subject.add(Entry(bytes([number]) * 32, event_id(number), weight, T0), None, T0, DAY)
    assert_equal([entry.kid[0] for entry in subject.entries], [0, 2, 3, 4, 5, 6, 7, 9])


def producer_below_the_floor_does_not_count():
    fixture = Fixture()
    fixture.submit("a1", confidence_bp=499)
    assert_equal(fixture.counting(), [])
    fixture.submit("a2", confidence_bp=500)
    assert_equal(len(fixture.counting()), 1)
    assert_equal(len(fixture.at(60_000).counting()), 1)
    assert_equal(fixture.at(DAY // 10).counting(), [])


def a_finding_deletes_two_subjects_that_are_14_half_lives_old():
    fixture = Fixture()
    for name in "abcde":
        fixture.submit("a1", ("user", name))
    for later, left in ((14 * DAY - 1, 5), (14 * DAY, 3)):
        fixture.at(later).submit("a1")
        fixture.state.end_block(fixture.now)
        del fixture.state.subjects["acme", *IP]
        assert_equal(len(fixture.state.subjects), left)


def a_score_above_the_limit_evicts_the_oldest_score_without_a_rule():
    fixture = Fixture(scores_max=3).with_policy("producer.name == 'a2'")
    for later, (producer, name) in enumerate(
        (("b1", "a"), ("a2", "b"), ("a1", "c"), ("a1", "d"), ("a1", "e"))
    ):
        fixture.at(later).submit(producer, ("user", name), confidence_bp=9_000)
        fixture.state.end_block(fixture.now)
    assert_equal(([key[2] for key in fixture.state.subjects], fixture.state.evicted), (list("abde"), 1))
