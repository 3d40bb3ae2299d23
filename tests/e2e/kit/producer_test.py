"""Tests the kit's producer against the broker in KAFKA_BOOTSTRAP, or against librdkafka's mock broker.

    python producer_test.py

The script prints one line for each check, then `N passed, M failed`.
"""

import asyncio
import sqlite3
import sys
import threading
import time
from concurrent.futures import wait
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import patch

from cybermesh.bundle import Bundle
from cybermesh.kafka import Partitions
from cybermesh.keyring import from_seeds
from cybermesh.producer import SignedProducer, _all_values
from cybermesh.refusal import Refusal
from cybermesh.seqs import Seqs
from kafka_test import TOPICS, _mock_broker, _publish, run_with_broker
from raw_kafka import UNREADABLE, at_delta, write_batch
from support import TIMEOUT_S, assert_equal, run

KEYS = from_seeds("producer", [bytes([1]) * 32, bytes([2]) * 32])
FINDING = {
    "type": "Anomaly.Detected.v1",
    "confidence": 0.5,
    "network": "vectors",
    "tenant": "acme",
    "entity_kind": "ip",
    "tlp": "TLP_AMBER",
    "content_type": "text/plain",
    "payload_text": "port scan",
}


def main() -> int:
    """Runs every check and returns the exit code."""
    return run_with_broker(
        numbers_are_spent_once,
        lost_seq_file_resumes_above_used_numbers,
        replayed_bundle_hides_no_undecided_number,
        forged_records_neither_stop_nor_end_the_scan,
        events_linger_until_a_critical_event_a_limit_or_their_timer,
        critical_event_waits_100_ms_in_a_busy_stream_and_stays_among_the_others,
        result_close_and_exit_end_the_lingering,
        streams_have_their_own_cursors_and_spread_over_the_partitions,
        kill_loses_only_lingering_events_beyond_the_cursor,
        doubtful_events_do_not_endanger_their_neighbours,
        failed_write_uses_no_number_and_loses_no_gathered_event,
        twenty_kills_lose_and_duplicate_nothing,
    )


def _producer(settings: dict, file: Path, highest: int = 0, **options) -> SignedProducer:
    return SignedProducer(
        settings, TOPICS[0][0], KEYS, Seqs(str(file)), lambda _kid, _stream: highest, **options
    )


def _received(settings: dict) -> list:
    """Returns the events of each distinct bundle on the broker, including those of aborted transactions."""
    topic, partitions = TOPICS[0]
    with closing(Partitions(settings | {"fetch.wait.max.ms": 10}, believed_gap=1)) as kafka:
        values = [value for number in range(partitions) for value in _all_values(kafka, (topic, number))]
    bundles = [Bundle.decode(value) for value in dict.fromkeys(values)]
    for bundle in bundles:
        bundle.seal.verify(KEYS.key_list)
    nonces = [signed.nonce for bundle in bundles for signed in bundle.events]
    assert_equal(len(set(nonces)), len(nonces), "distinct nonces")
    return [bundle.events for bundle in bundles]


def _assert_gapless(bundles: list) -> None:
    streams = {}
    for signed in (signed for events in bundles for signed in events):
        streams.setdefault(signed.event.stream, []).append(signed.event.seq)
    for stream, seqs in streams.items():
        assert_equal(sorted(seqs), list(range(1, len(seqs) + 1)), f"the numbers of stream {stream}")


def numbers_are_spent_once(settings: dict, directory: Path) -> None:
    """Streams count from 1 without holes across producers, and aborted transactions consume numbers."""
    futures = []

    def send(producer) -> None:
        futures.extend(producer.send({**FINDING, "entity_value": f"10.0.0.{number}"}) for number in range(20))
        assert_equal(producer.flush(), 0)

    send(_producer(settings, directory / "seqs"))
    second = _producer({**settings, "transactional.id": "kit-test"}, directory / "seqs")
    second.kafka.init_transactions(30)
    for end in (second.kafka.abort_transaction, second.kafka.commit_transaction):
        second.kafka.begin_transaction()
        send(second)
        end(30)
    bundles = _received(settings)
    _assert_gapless(bundles)
    assert_equal({events[0].event.stream for events in bundles}, {0})
    assert_equal(
        sorted(signed.event.id for events in bundles for signed in events),
        sorted(one.result(0) for one in futures),
    )


def lost_seq_file_resumes_above_used_numbers(settings: dict, directory: Path) -> None:
    """A producer with a new file resumes above the numbers in the partition and in the cluster."""

    def numbers(name: str, highest: int) -> list:
        producer = _producer(settings, directory / name, highest)
        futures = [producer.send({**FINDING, "entity_value": "10.9.9.9"}) for _ in range(5)]
        assert_equal(producer.flush(), 0)
        seqs = {signed.event.id: signed.event.seq for events in _received(settings) for signed in events}
        return [seqs[future.result(0)] for future in futures]

    begun = numbers("one", 0)[0]
    assert_equal(begun > 1, True)
    assert_equal(numbers("two", 0)[0], begun + 5)
    assert_equal(numbers("three", 5000)[0], 5001)


def replayed_bundle_hides_no_undecided_number(_settings: dict, directory: Path) -> None:
    """The cluster has decided number 1. Junk, a forged number 4 and a replay of number 2 follow the undecided number 3."""
    inner, broker = _mock_broker()
    settings, finding = {"bootstrap.servers": broker, "log_level": 0}, {**FINDING, "entity_value": "10.0.0.1"}
    first = _producer(settings, directory / "lost")
    with patch.object(first, "_produce") as produce:
        for _ in range(4):
            first.send(finding).result(TIMEOUT_S)
    _, streams, (one, two, three, four) = zip(*(call.args[0] for call in produce.call_args_list))
    forged, junk = four.replace(Bundle.decode(four).events[0].nonce, bytes(16)), [b"junk"] * 2500
    _publish(
        settings,
        [
            ((first.topic, first._partition(streams[0])), value)
            for value in (one, two, *junk, three, *junk, forged, two)
        ],
    )
    second = _producer(settings, directory / "new", highest=1)
    with patch.object(second, "_produce") as produce:
        second.send(finding).result(TIMEOUT_S)
    assert_equal(Bundle.decode(produce.call_args.args[0][2]).events[0].event.seq, 4, "the first new number")
    inner.flush()


def forged_records_neither_stop_nor_end_the_scan(_settings: dict, directory: Path) -> None:
    """Each new producer finds its predecessor's undecided number behind one more forgery."""
    inner, broker = _mock_broker()
    settings = {"bootstrap.servers": broker, "log_level": 0}
    forgeries = [at_delta(1_000_000)], [UNREADABLE], [at_delta(-1)], [at_delta(0)]
    for number, batch in enumerate(forgeries, 1):
        with _producer(settings, directory / f"behind-forgery-{number}") as producer:
            write_batch(broker, (producer.topic, producer._partition(producer.stream)), batch)
            with patch.object(producer, "_produce", wraps=producer._produce) as produce:
                producer.send({**FINDING, "entity_value": "10.0.0.1"}).result(TIMEOUT_S)
        assert_equal(Bundle.decode(produce.call_args.args[0][2]).events[0].event.seq, number)
    inner.flush()


@contextmanager
def _gathering(file: Path, **options):
    """Yields a `send` of a producer that has just sent an event, the producer, and its settings. No time ends the wait."""
    inner, broker = _mock_broker()
    settings = {"bootstrap.servers": broker, "log_level": 0}
    producer = _producer(settings, file, **options)

    def send(**fields):
        return producer.send({**FINDING, "entity_value": "10.0.0.1", **fields})

    assert_equal(producer.linger_s, 0.25)
    producer.linger_s = 3600
    with patch("cybermesh.producer.threading.Timer.start"):
        assert_equal(send().done(), True, "an idle producer sends at once")
        yield send, producer, settings
    inner.flush()


def _sizes(producer: SignedProducer, settings: dict) -> list:
    assert_equal(producer.flush(), 0)
    bundles = _received(settings)
    _assert_gapless(bundles)
    return [len(events) for events in bundles]


def events_linger_until_a_critical_event_a_limit_or_their_timer(_settings: dict, directory: Path) -> None:
    start = threading.Timer.start
    with _gathering(directory / "gathering") as (send, producer, settings):
        first = send()
        assert_equal(first.done(), False, "the second event lingers")
        assert_equal(
            [send(severity_id=5).done(), first.done()], [True, True], "a quiet stream sends a critical event"
        )
        assert_equal(all(future.done() for future in [send() for _ in range(256)]), True, "a full bundle")
        large = [send(payload_text="x" * 50_000) for _ in range(3)]
        assert_equal([future.done() for future in large], [True, True, False], "a bundle fits 128 KiB")
        producer.flush()

        producer.due = time.monotonic() + 0.05
        with patch("cybermesh.producer.threading.Timer.start", start):
            assert_equal(len(wait([send()], TIMEOUT_S).done), 1, "the timer sends the event")
        assert_equal(_sizes(producer, settings), [1, 2, 256, 2, 1, 1])


def critical_event_waits_100_ms_in_a_busy_stream_and_stays_among_the_others(
    _settings: dict, directory: Path
) -> None:
    start = threading.Timer.start
    with _gathering(directory / "busy") as (send, producer, settings):
        now = time.monotonic()
        with patch("cybermesh.producer.time", monotonic=lambda: now):
            for _ in range(40):
                send()
            producer.flush()
            held = [send(severity_id=severity_id) for severity_id in [1] * 20 + [5, 1, 6]]
            assert_equal(any(future.done() for future in held), False, "the events linger")
            assert_equal(round(producer.timer.interval, 3), 0.1, "the critical event has shortened the wait")
            start(producer.timer)
            assert_equal(len(wait(held, TIMEOUT_S).done), 23, "the timer sends them")

            now += 1.1
            send().result()
            assert_equal(send(severity_id=5).done(), True, "the stream is quiet again")
        assert_equal(_sizes(producer, settings), [1, 40, 23, 1, 1])


# Sends three findings, of which two linger, and ends as argv[3] says.
ENDING = """
import os, sys
from producer_test import FINDING, _producer

producer = _producer({"bootstrap.servers": sys.argv[1], "log_level": 0}, sys.argv[2])
producer.linger_s = 3600 if sys.argv[3] == "kill" else 0.5
for number in range(producer.cursor() + 1, 4):
    producer.send({**FINDING, "entity_value": "10.0.0.1", "title": str(number)}, number)
if sys.argv[3] == "kill":
    os.kill(os.getpid(), 9)
if sys.argv[3] == "close":
    producer.close()
"""


def result_close_and_exit_end_the_lingering(_settings: dict, directory: Path) -> None:
    with _gathering(directory / "awaited") as (send, producer, settings):
        first, second = send(), send()
        first.result(0)
        assert_equal(second.done(), True, "a result sends the whole bundle")
        third = send()
        first.result(0)
        assert_equal(third.done(), False, "an earlier result sends nothing")
        asyncio.run(asyncio.wait_for(third, 60))
        with producer:
            send()
        assert_equal([len(events) for events in _received(settings)], [1, 2, 1, 1])

        file = directory / "exit"
        command = [sys.executable, "-c", ENDING, settings["bootstrap.servers"], file, "exit"]
        run(command, cwd=Path(__file__).parent)
        assert_equal(
            Seqs(str(file)).cursor(KEYS.key_list.kid(), TOPICS[0][0], 0), 3, "the cursor after an exit"
        )


def streams_have_their_own_cursors_and_spread_over_the_partitions(_settings: dict, directory: Path) -> None:
    inner, broker = _mock_broker()
    settings = {"bootstrap.servers": broker, "log_level": 0}
    producers = [
        _producer(settings, directory / "streams", stream=stream, linger_ms=0) for stream in range(8)
    ]
    for producer in producers:
        for cursor in (1, 10 + producer.stream):
            stored = producer.send({**FINDING, "entity_value": f"10.0.0.{cursor}"}, cursor)
            assert_equal(stored.done(), True, "without lingering, each event leaves at once")
        assert_equal(producer.flush(), 0)

    assert_equal([producer.cursor() for producer in producers], list(range(10, 18)))
    # The bundles come partition by partition.
    streams = [events[0].event.stream for events in _received(settings)]
    assert_equal(streams[::2], streams[1::2], "each stream stays in one partition")
    assert_equal(streams != sorted(streams), True, "the streams use several partitions")
    inner.flush()


def kill_loses_only_lingering_events_beyond_the_cursor(_settings: dict, directory: Path) -> None:
    inner, broker = _mock_broker()
    command = [sys.executable, "-c", ENDING, broker, directory / "lingering"]
    run([*command, "kill"], (-9,), cwd=Path(__file__).parent)
    assert_equal(Seqs(str(directory / "lingering")).cursor(KEYS.key_list.kid(), TOPICS[0][0], 0), 1)

    run([*command, "close"], cwd=Path(__file__).parent)
    bundles = _received({"bootstrap.servers": broker, "log_level": 0})
    _assert_gapless(bundles)
    assert_equal([signed.event.title for events in bundles for signed in events], ["1", "2", "3"])
    inner.flush()


def doubtful_events_do_not_endanger_their_neighbours(_settings: dict, directory: Path) -> None:
    """An invalid event gets no number, and only a node knows whether the key may send another type."""
    with _gathering(directory / "doubtful", event_bytes=1024) as (send, producer, settings):
        send()
        codes = []
        for fields in (
            {"severity_id": 7},
            {"created_at_ms": 1_800_000_000},
            {"payload_text": "x" * 1024},
            {"content_sha256": "00" * 32},
        ):
            try:
                send(**fields)
            except Refusal as refusal:
                codes.append(refusal.code)
        assert_equal(codes, ["event.field", "event.field", "event.too_large", "event.content_hash"])
        for fields in (
            {},
            {"type": "Malware.Found.v1"},
            {"tenant": "globex"},
            *[{"type": "Agent.Enrol.v1"}] * 2,
        ):
            send(**fields)
        producer.flush()
        for number in range(6):
            send(type=f"Scan.Kind{number % 2}.v1")
        assert_equal(_sizes(producer, settings), [1, 2, 1, 1, 1, 1, 3, 3])


def failed_write_uses_no_number_and_loses_no_gathered_event(_settings: dict, directory: Path) -> None:
    with _gathering(directory / "failing") as (send, producer, settings):
        waiting, raised = send(), False
        with patch.object(producer.seqs, "keep", side_effect=sqlite3.OperationalError("disk is full")):
            try:
                send(severity_id=5)
            except sqlite3.OperationalError:
                raised = True
        assert_equal((raised, waiting.done()), (True, False))
        assert_equal(_sizes(producer, settings), [1, 1])


# Sends the findings 1 to argv[3]. The process kills itself at the call of `produce` with the number argv[4].
KILLED = """
import os, sys
from itertools import count
from producer_test import FINDING, _producer

producer, calls = _producer({"bootstrap.servers": sys.argv[1], "log_level": 0}, sys.argv[2]), count(1)
produce = producer._produce
producer._produce = lambda bundle: os.kill(os.getpid(), 9) if next(calls) == int(sys.argv[4]) else produce(bundle)
for number in range(producer.cursor() + 1, int(sys.argv[3]) + 1):
    producer.send({**FINDING, "entity_value": f"10.0.0.{number % 16}", "title": str(number)}, number)
sys.exit(producer.flush())
"""


def twenty_kills_lose_and_duplicate_nothing(_settings: dict, directory: Path) -> None:
    """Each kill comes after a sync, while some bundles are in flight and others have not reached the client."""
    inner, broker = _mock_broker()
    command = [sys.executable, "-c", KILLED, broker, directory / "killed"]
    for kill in range(20):
        run([*command, 10**6, 1 + kill % 7], (-9,), cwd=Path(__file__).parent)
    last = Seqs(str(directory / "killed")).cursor(KEYS.key_list.kid(), TOPICS[0][0], 0) + 50
    run([*command, last, 0], cwd=Path(__file__).parent)
    bundles = _received({"bootstrap.servers": broker, "log_level": 0})
    _assert_gapless(bundles)
    assert_equal(
        sorted(int(signed.event.title) for events in bundles for signed in events), list(range(1, last + 1))
    )
    assert_equal(
        Seqs(str(directory / "killed")).unsent(KEYS.key_list.kid(), TOPICS[0][0]), [], "stored bundles"
    )
    inner.flush()


if __name__ == "__main__":
    sys.exit(main())
