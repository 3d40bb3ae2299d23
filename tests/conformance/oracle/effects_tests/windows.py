"""Section 3: the replay window, its advance, and holes."""

import random

from effects.window import FULL, GROUP, GROUPS_KEPT, OTHERS_MAX, SEQ_MAX, Stream

from .fixture import MINUTE, T0, Fixture, event_id, kid, assert_equal

GAP = 10 * MINUTE
AGE = 5 * MINUTE


def consume(stream: Stream, *seqs, now=T0, chunks_max=4_096) -> list:
    """Consumes sequence numbers, all of which must be free."""
    leaves = []
    for seq in seqs:
        outcome, more = stream.claim(seq, now, GAP, chunks_max)
        assert_equal(outcome, None)
        leaves += more
    return leaves


def bits(*seqs) -> int:
    """Returns a bitmap with these positions set, counted from 1."""
    return sum(1 << seq - 1 for seq in seqs)


def bitmaps_go_one_at_a_time_when_the_holes_are_filled():
    stream = Stream()
    consume(stream, 1, *range(3, 2_051))
    for seq, low, chunks in ((2, 1_025, [1, 2]), (2_051, 2_049, [2]), (2_052, 2_053, [])):
        consume(stream, seq)
        assert_equal((stream.low, sorted(stream.chunks)), (low, chunks))


def jump_to_the_largest_number_closes_nothing():
    stream = Stream()
    assert_equal(consume(stream, SEQ_MAX, 1), [])
    bounds = [leaf[1:3] for leaf in stream.report_holes(T0 + AGE, AGE)]
    assert_equal(bounds, [(1, 1_024), (1_025, SEQ_MAX - 1_023), (SEQ_MAX - 1_022, SEQ_MAX)])


def jump_is_reported_once_when_it_is_old():
    stream = Stream()
    consume(stream, 2)
    consume(stream, 10_241, now=T0 + 1)
    for later, leaves in enumerate(([("gap", 1, 1_024, bits(2))], [("gap", 1_025, 10_240, None)], [])):
        assert_equal(stream.report_holes(T0 + AGE + later, AGE), leaves)


def dense_stream_with_one_hole_is_never_refused():
    stream = Stream()
    assert_equal(consume(stream, *range(2, 5_121), chunks_max=1), [])
    leaves = consume(stream, *range(5_121, 5_131), now=T0 + GAP, chunks_max=1)
    assert_equal((leaves, stream.chunks), ([("gap_closed", 1, 1_024, FULL - 1)], {}))


def full_window_waits_and_then_closes_only_below_the_event():
    for seq, last in ((3_000, 2_048), (9_000, 4_096)):
        stream = Stream()
        consume(stream, 1, 5_000)
        consume(stream, 3, 5_001, now=T0 + GAP - 1, chunks_max=1)
        assert_equal(stream.claim(seq, T0 + GAP - 1, GAP, 1), ("event.window_full", []))
        leaves = consume(stream, seq, now=T0 + GAP, chunks_max=1)
        assert_equal(leaves, [("gap_closed", 1, 1_024, bits(1, 3)), ("gap_closed", 1_025, last, None)])


def random_orders_agree_with_a_plain_set():
    rng, stream, now = random.Random(1), Stream(), T0
    used, closed, skipped_ms = set(), set(), [T0]
    for _ in range(600):
        now += rng.choice([0, 1, GAP // 4])
        top = len(skipped_ms)
        start = rng.choice([stream.low, top, top + rng.randrange(3_000), rng.randint(stream.low, top)])
        for seq in range(start, start + rng.choice([1, 1, 4, 1_100])):
            before, full = len(stream.chunks), sum(chunk.bits == FULL for chunk in stream.chunks.values())
            outcome, leaves = stream.claim(seq, now, GAP, rng.randint(1, 4))
            assert_equal(len(stream.chunks) <= max(before, 5 + full), True)
            assert_equal(outcome == "event.seq_used", seq in used or seq in closed)
            if outcome is None:
                used.add(seq)
                skipped_ms += [now] * (seq + 1 - len(skipped_ms))
            for _, first, last, bitmap in leaves:
                assert_equal(now >= skipped_ms[last] + GAP, True)
                closed |= {hole for hole in range(first, last + 1) if not (bitmap or 0) >> hole - first & 1}
    assert_equal(len(closed) > 0 and closed == set(range(1, stream.low)) - used, True)


def a_hole_is_reported_once_when_its_chunk_is_old():
    stream = Stream()
    consume(stream, 1, 3)
    assert_equal(stream.report_holes(T0 + AGE - 1, AGE), [])
    assert_equal(stream.report_holes(T0 + AGE, AGE), [("gap", 1, 1_024, bits(1, 3))])
    assert_equal(stream.report_holes(T0 + AGE, AGE), [])
    consume(stream, 9)
    assert_equal(stream.report_holes(T0 + 2 * AGE, AGE), [])


def scan_stops_at_the_highest_seq():
    stream = Stream()
    consume(stream, 1, 3)
    assert_equal(len(stream.report_holes(T0 + AGE, AGE)), 1)
    for _ in range(9):
        assert_equal(stream.report_holes(T0 + AGE, AGE), [])
    consume(stream, 1_026)
    assert_equal(stream.report_holes(T0 + AGE, AGE), [("gap", 1_025, 2_048, bits(2))])


def seqs_above_the_highest_are_not_holes():
    stream = Stream()
    consume(stream, 1, 2)
    assert_equal(stream.report_holes(T0 + AGE, AGE), [])
    consume(stream, 4, now=T0 + AGE)
    assert_equal(stream.report_holes(T0 + 2 * AGE - 1, AGE), [])
    assert_equal(stream.report_holes(T0 + 2 * AGE, AGE), [("gap", 1, 1_024, bits(1, 2, 4))])


def a_hole_that_was_filled_leaves_no_age_behind():
    stream = Stream()
    consume(stream, 2, now=T0)
    consume(stream, 1, now=T0 + 1)
    consume(stream, 4, now=T0 + AGE)
    assert_equal(stream.report_holes(T0 + AGE, AGE), [])
    assert_equal(stream.report_holes(T0 + 2 * AGE, AGE), [("gap", 1, 1_024, bits(1, 2, 4))])


def scan_stops_at_the_first_young_chunk():
    stream = Stream()
    consume(stream, 1_030, now=T0)
    consume(stream, 5, 3_000, now=T0 + 1)
    for now, firsts in ((T0 + AGE, [1, 1_025]), (T0 + AGE + 1, [2_049])):
        assert_equal([first for _, first, _, _ in stream.report_holes(now, AGE)], firsts)


def scan_covers_four_chunks_including_full_and_empty():
    stream = Stream()
    consume(stream, 2, *range(1_025, 2_049), *(1_024 * chunk + 2 for chunk in (3, 4, 5, 6)))
    old = T0 + AGE
    for chunks in ([0, 2, 3], [4, 5, 6], []):
        assert_equal([(first - 1) // 1_024 for _, first, _, _ in stream.report_holes(old, AGE)], chunks)


def reported_chunk_is_logged_again_when_closed():
    stream = Stream()
    consume(stream, 2)
    assert_equal(len(stream.report_holes(T0 + AGE, AGE)), 1)
    consume(stream, 2_000)
    assert_equal(consume(stream, 3_000, now=T0 + GAP, chunks_max=1), [("gap_closed", 1, 1_024, bits(2))])


def a_producer_has_64_streams():
    fixture = Fixture()
    for number in range(64):
        assert_equal(fixture.submit("a1", stream=number), "event.applied")
    assert_equal(fixture.submit("a1", stream=64), "event.too_many_streams")
    assert_equal(fixture.submit("a1", stream=64, seq=SEQ_MAX), "event.too_many_streams")
    assert_equal(fixture.submit("a1", stream=63), "event.applied")
    assert_equal(fixture.submit("a2", stream=64), "event.applied")


def block_lists_the_audit_leaves_of_its_events():
    fixture = Fixture()
    fixture.submit("a1", stream=7, seq=2)
    assert_equal(fixture.at(AGE).submit("a1", stream=7, seq=5), "event.applied")
    assert_equal(fixture.state.audit, [("gap", kid("a1"), 7, 1, 1_024, bits(2, 5))])
    assert_equal(fixture.at(AGE).state.audit, [])


def refused_event_triggers_no_scan():
    fixture = Fixture(chunks_max=1)
    fixture.submit("a1", seq=2_000)
    fixture.submit("a1", seq=2)
    assert_equal(fixture.at(AGE).submit("a1", seq=SEQ_MAX), "event.window_full")
    assert_equal(fixture.submit("a1", seq=2), "event.seq_taken")
    assert_equal(fixture.state.audit, [])


def conflicting_event_is_reported_once():
    fixture = Fixture()
    assert_equal(fixture.submit("a1", seq=3, id=event_id(70)), "event.applied")
    assert_equal(fixture.submit("a1", seq=3, id=event_id(70)), "event.seq_used")
    assert_equal(fixture.submit("a1", seq=3, id=event_id(71)), "event.seq_taken")
    assert_equal(fixture.submit("a1", seq=3, id=event_id(71)), "event.seq_used")
    assert_equal(fixture.submit("a1", seq=3, id=event_id(70)), "event.seq_used")


def conflict_detection_is_bounded():
    fixture = Fixture()
    fixture.submit("a1", seq=1)
    outcomes = [fixture.submit("a1", seq=1) for _ in range(OTHERS_MAX + 1)]
    assert_equal(outcomes, ["event.seq_taken"] * OTHERS_MAX + ["event.seq_used"])
    fixture.submit("a1", seq=GROUP + 1)
    for jump in range(1, GROUPS_KEPT):
        fixture.submit("a1", seq=jump << 30)
    assert_equal(fixture.submit("a1", seq=GROUP + 1), "event.seq_taken")
    fixture.submit("a1", seq=GROUP * GROUPS_KEPT + GROUP + 1)
    assert_equal(fixture.submit("a1", seq=GROUP + 1), "event.seq_used")


def closed_seq_counts_as_a_duplicate():
    fixture = Fixture(chunks_max=1)
    fixture.submit("a1", seq=2_000)
    fixture.submit("a1", seq=2)
    assert_equal(fixture.submit("a1", seq=3_000), "event.window_full")
    assert_equal(fixture.at(GAP).submit("a1", seq=3_000), "event.applied")
    assert_equal(fixture.submit("a1", seq=1), "event.seq_used")


def a_full_bitmap_has_1024_bits():
    assert_equal(FULL.bit_count(), 1_024)
