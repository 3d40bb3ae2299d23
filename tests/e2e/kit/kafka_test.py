"""Tests the kit against the broker in KAFKA_BOOTSTRAP, or against librdkafka's mock broker.

    python kafka_test.py

The script prints one line for each check, then `N passed, M failed`.
"""

import os
import sqlite3
import sys
import tempfile
import threading
import time
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import confluent_kafka as client
from confluent_kafka.admin import AdminClient, NewTopic

from chains import EVENTS, POLICY, Chain
from cybermesh.bundle import Bundle
from cybermesh.kafka import SignedProducer, _reader, _up_to, follow, follow_records
from cybermesh.genesis import open_genesis
from cybermesh.hashes import sha256
from cybermesh.keyring import from_seeds
from cybermesh.records import COMMITS, EPOCHS, GAP, NEXT, REFUSED, REPEATED, CommitsRecord, RecordVerifier
from cybermesh.refusal import Refusal
from cybermesh.announced import decode_value, encode_value
from cybermesh.seqs import Seqs
from support import TIMEOUT_S, assert_equal, run, run_checks

TOPICS = [("ai.anomalies.v1", 4), (COMMITS[0], 1), (EPOCHS[0], 1), (EVENTS[0], 4), (POLICY[0], 4)]
KEYS = from_seeds("producer", [bytes([1]) * 32, bytes([2]) * 32])
FINDING = {
    "type": "Anomaly.Detected.v1",
    "network": "vectors",
    "tenant": "acme",
    "entity_kind": "ip",
    "tlp": "TLP_AMBER",
    "content_type": "text/plain",
    "payload_text": "port scan",
}


def _mock_broker():
    """Starts a mock broker, and returns the client that keeps the broker alive and the broker's address."""
    inner = client.Producer({"test.mock.num.brokers": 1, "log_level": 0})
    # The mock broker creates a topic on the first metadata request.
    brokers = [inner.list_topics(topic, 10).brokers for topic, _ in TOPICS][0]
    return inner, "{0.host}:{0.port}".format(*brokers.values())


def main() -> int:
    """Runs every check and returns the exit code."""
    inner, broker = _mock_broker()
    if "KAFKA_BOOTSTRAP" in os.environ:
        broker = os.environ["KAFKA_BOOTSTRAP"]
        admin = AdminClient({"bootstrap.servers": broker})
        for topic in admin.create_topics([NewTopic(*one, 1) for one in TOPICS]).values():
            topic.result()
    settings = {"bootstrap.servers": broker, "log_level": 0}
    checks = (
        numbers_are_spent_once,
        lost_seq_file_resumes_above_used_numbers,
        replayed_bundle_hides_no_undecided_number,
        busy_producer_gathers_until_a_critical_event_a_limit_or_its_timer,
        doubtful_events_do_not_endanger_their_neighbours,
        failed_write_uses_no_number_and_loses_no_gathered_event,
        twenty_kills_lose_and_duplicate_nothing,
        only_proven_records_are_applied,
        expired_beginning_is_reported_as_a_gap,
        expired_proofs_and_partitions_are_gaps,
        records_after_their_commits_record_are_no_gap,
        records_just_before_their_commits_record_are_applied,
        consumer_goes_on_after_an_upgrade,
        consumer_forgets_only_needless_outboxes,
    )
    with tempfile.TemporaryDirectory() as folder:
        code = run_checks(checks, settings, Path(folder))
    inner.flush()
    return code


def _producer(settings: dict, file: Path, highest: int = 0, **options) -> SignedProducer:
    return SignedProducer(
        settings, TOPICS[0][0], KEYS, Seqs(str(file)), lambda _kid, _stream: highest, **options
    )


def _received(settings: dict) -> list:
    """Returns the events of each distinct bundle on the broker, including those of aborted transactions."""
    reader, values = _reader(client, settings | {"fetch.wait.max.ms": 10}, "read_uncommitted"), []
    for partition in range(TOPICS[0][1]):
        _, end = reader.get_watermark_offsets(client.TopicPartition(TOPICS[0][0], partition), 30)
        reader.assign([client.TopicPartition(TOPICS[0][0], partition, 0)])
        values += _up_to(reader, end)
    reader.close()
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


def numbers_are_spent_once(settings: dict, folder: Path) -> None:
    """Streams count from 1 without holes across producers, and aborted transactions consume numbers."""
    futures = []

    def send(producer) -> None:
        futures.extend(producer.send({**FINDING, "entity_value": f"10.0.0.{number}"}) for number in range(20))
        assert_equal(producer.flush(), 0)

    send(_producer(settings, folder / "seqs"))
    second = _producer({**settings, "transactional.id": "kit-test"}, folder / "seqs")
    second.kafka.init_transactions(30)
    for end in (second.kafka.abort_transaction, second.kafka.commit_transaction):
        second.kafka.begin_transaction()
        send(second)
        end(30)
    bundles = _received(settings)
    _assert_gapless(bundles)
    assert_equal(len({events[0].event.stream for events in bundles}) > 1, True)
    assert_equal(
        sorted(signed.event.id for events in bundles for signed in events),
        sorted(one.result(0) for one in futures),
    )


def lost_seq_file_resumes_above_used_numbers(settings: dict, folder: Path) -> None:
    """A producer with a new file resumes above the numbers in the partition and in the cluster."""

    def numbers(name: str, highest: int) -> list:
        producer = _producer(settings, folder / name, highest)
        futures = [producer.send({**FINDING, "entity_value": "10.9.9.9"}) for _ in range(5)]
        assert_equal(producer.flush(), 0)
        seqs = {signed.event.id: signed.event.seq for events in _received(settings) for signed in events}
        return [seqs[future.result(0)] for future in futures]

    begun = numbers("one", 0)[0]
    assert_equal(begun > 1, True)
    assert_equal(numbers("two", 0)[0], begun + 5)
    assert_equal(numbers("three", 5000)[0], 5001)


def replayed_bundle_hides_no_undecided_number(_settings: dict, folder: Path) -> None:
    """The cluster has decided number 1. Junk, a forged number 4 and a replay of number 2 follow the undecided number 3."""
    inner, broker = _mock_broker()
    settings, finding = {"bootstrap.servers": broker, "log_level": 0}, {**FINDING, "entity_value": "10.0.0.1"}
    first = _producer(settings, folder / "lost")
    with patch.object(first, "_produce") as produce:
        for _ in range(4):
            first.send(finding).result(TIMEOUT_S)
    _, streams, (one, two, three, four) = zip(*(call.args[0] for call in produce.call_args_list))
    forged, junk = four.replace(Bundle.decode(four).events[0].nonce, bytes(16)), [b"junk"] * 2500
    _publish(
        settings,
        [((first.topic, streams[0]), value) for value in (one, two, *junk, three, *junk, forged, two)],
    )
    second = _producer(settings, folder / "new", highest=1)
    with patch.object(second, "_produce") as produce:
        second.send(finding).result(TIMEOUT_S)
    assert_equal(Bundle.decode(produce.call_args.args[0][2]).events[0].event.seq, 4, "the first new number")
    inner.flush()


class _Busy:
    """A Kafka client that always reports a bundle in flight."""

    def __init__(self, inner):
        self.produce, self.poll, self.flush = inner.produce, inner.poll, inner.flush

    def __len__(self) -> int:
        return 1


@contextmanager
def _gathering(file: Path, **options):
    """Yields a `send` for one stream of a busy producer, the producer, and its settings. Only `flush` ends the wait."""
    inner, broker = _mock_broker()
    settings = {"bootstrap.servers": broker, "log_level": 0}
    producer = _producer(settings, file, **options)

    def send(**fields):
        return producer.send({**FINDING, "entity_value": "10.0.0.1", **fields})

    with patch("cybermesh.kafka.GATHER_S", TIMEOUT_S), patch("cybermesh.kafka.threading.Timer.start"):
        assert_equal(send().done(), True, "an idle producer sends at once")
        producer.kafka = _Busy(producer.kafka)
        yield send, producer, settings
    inner.flush()


def _sizes(producer: SignedProducer, settings: dict) -> list:
    assert_equal(producer.flush(), 0)
    bundles = _received(settings)
    _assert_gapless(bundles)
    return [len(events) for events in bundles]


def busy_producer_gathers_until_a_critical_event_a_limit_or_its_timer(_settings: dict, folder: Path) -> None:
    start = threading.Timer.start
    with _gathering(folder / "gathering") as (send, producer, settings):
        first = send()
        assert_equal(first.done(), False, "a busy producer gathers")
        assert_equal(
            [send(severity_id=5).done(), first.done()], [True, True], "a critical event closes its bundle"
        )
        assert_equal(all(future.done() for future in [send() for _ in range(256)]), True, "a full bundle")
        large = [send(payload_text="x" * 50_000) for _ in range(3)]
        assert_equal([future.done() for future in large], [True, True, False], "a bundle fits 128 KiB")
        producer.flush()
        with patch("cybermesh.kafka.GATHER_S", 0.005), patch("cybermesh.kafka.threading.Timer.start", start):
            send().result(TIMEOUT_S)
        assert_equal(_sizes(producer, settings), [1, 2, 256, 2, 1, 1])


def doubtful_events_do_not_endanger_their_neighbours(_settings: dict, folder: Path) -> None:
    """An invalid event gets no number, and only a node knows whether the key may send another type."""
    with _gathering(folder / "doubtful", event_bytes=1024) as (send, producer, settings):
        send()
        codes = []
        for fields in ({"severity_id": 7}, {"payload_text": "x" * 1024}, {"content_sha256": "00" * 32}):
            try:
                send(**fields)
            except Refusal as refusal:
                codes.append(refusal.code)
        assert_equal(codes, ["event.field", "event.too_large", "event.content_hash"])
        for fields in (
            {},
            {"type": "Malware.Found.v1"},
            {"tenant": "globex"},
            *[{"type": "Agent.Enrol.v1"}] * 2,
        ):
            send(**fields)
        assert_equal(_sizes(producer, settings), [1, 2, 1, 1, 1, 1])


def failed_write_uses_no_number_and_loses_no_gathered_event(_settings: dict, folder: Path) -> None:
    with _gathering(folder / "failing") as (send, producer, settings):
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
from kafka_test import FINDING, _producer

producer, calls = _producer({"bootstrap.servers": sys.argv[1], "log_level": 0}, sys.argv[2]), count(1)
produce = producer._produce
producer._produce = lambda bundle: os.kill(os.getpid(), 9) if next(calls) == int(sys.argv[4]) else produce(bundle)
for number in range(producer.cursor() + 1, int(sys.argv[3]) + 1):
    producer.send({**FINDING, "entity_value": f"10.0.0.{number % 16}", "title": str(number)}, number)
sys.exit(producer.flush())
"""


def twenty_kills_lose_and_duplicate_nothing(_settings: dict, folder: Path) -> None:
    """Each kill comes after a sync, while some bundles are in flight and others have not reached the client."""
    inner, broker = _mock_broker()
    command = [sys.executable, "-c", KILLED, broker, folder / "killed"]
    for kill in range(20):
        run([*command, 10**6, 1 + kill % 7], (-9,), cwd=Path(__file__).parent)
    last = Seqs(str(folder / "killed")).cursor(KEYS.key_list.kid(), TOPICS[0][0]) + 50
    run([*command, last, 0], cwd=Path(__file__).parent)
    bundles = _received({"bootstrap.servers": broker, "log_level": 0})
    _assert_gapless(bundles)
    assert_equal(
        sorted(int(signed.event.title) for events in bundles for signed in events), list(range(1, last + 1))
    )
    assert_equal(Seqs(str(folder / "killed")).unsent(KEYS.key_list.kid(), TOPICS[0][0]), [], "stored bundles")
    inner.flush()


def _four_heights() -> tuple:
    """Returns a genesis, its hash, and the records of four heights. Other validators decide the last height."""
    chain = Chain()
    for _ in range(3):
        chain.emit()
    chain.change_epoch("second", 1)
    chain.emit()
    return *chain.trust, chain.published


def _publish(settings: dict, records) -> None:
    producer = client.Producer(settings)
    for partition_id, value in records:
        producer.produce(partition_id[0], value, partition=partition_id[1])
    assert_equal(producer.flush(30), 0)


def only_proven_records_are_applied(settings: dict, _folder: Path) -> None:
    """The consumer leaves out repeats, and classifies forged and reordered records in partition order."""
    genesis, chain, kept = _four_heights()
    events = [value for partition_id, value in kept if partition_id == EVENTS]
    altered = events[3][:-1] + bytes([events[3][-1] ^ 1])
    unproven = events[3].replace((4).to_bytes(32, "big"), (9).to_bytes(32, "big"))
    forgeries = [
        events[0],
        events[1],
        events[1],
        altered,
        unproven,
        b"made up",
        events[2],
        events[4],
        events[3],
    ]
    _publish(settings, [(EVENTS, value) for value in forgeries])
    # Forged commits records of an unknown epoch overflow the buffer, as do the valid records behind them.
    commits = next(value for partition_id, value in kept if partition_id == COMMITS)
    forgery = decode_value(CommitsRecord, commits)
    forgery.decision.epoch = 99
    _publish(settings, [*[(COMMITS, encode_value(forgery))] * 2500, *[(COMMITS, commits)] * 2000])
    # The proofs arrive last, so the event records must wait.
    _publish(settings, [(partition_id, value) for partition_id, value in kept if partition_id != EVENTS])
    found = [
        (read.status, read.number or read.refusal.code)
        for read in next(follow(settings, genesis, chain, [EVENTS[0]]))
    ]
    wrong = [(REFUSED, "proof.root"), (REFUSED, "proof.root"), (REFUSED, "record.malformed")]
    assert_equal(found, [(NEXT, 1), (NEXT, 2), *wrong, (NEXT, 3), (GAP, 5), (NEXT, 4), (GAP, 8)])


def expired_beginning_is_reported_as_a_gap(_settings: dict, _folder: Path) -> None:
    """An agent that silently started at the third rule would miss the first two denials."""
    inner, broker = _mock_broker()
    genesis, chain, kept = _four_heights()
    first = [value for partition_id, value in kept if partition_id == POLICY][:2]
    settings = {"bootstrap.servers": broker, "log_level": 0}
    _publish(settings, [(partition_id, value) for partition_id, value in kept if value not in first])
    found = next(follow(settings, genesis, chain, [POLICY[0]]))
    assert_equal([(read.status, read.number, read.after) for read in found], [(GAP, 3, 0), (NEXT, 4, None)])
    inner.flush()


def expired_proofs_and_partitions_are_gaps(_settings: dict, _folder: Path) -> None:
    """The consumer detects gaps that no later sequence number reveals."""
    genesis, chain, kept = _four_heights()
    commits, rules = (
        [value for partition_id, value in kept if partition_id == one] for one in (COMMITS, POLICY)
    )
    gaps = []
    for expired in (commits[:-1], commits, rules, rules[-1:], []):
        inner, broker = _mock_broker()
        settings = {"bootstrap.servers": broker, "log_level": 0}
        _publish(settings, [(partition_id, value) for partition_id, value in kept if value not in expired])
        gaps.append(any(read.status == GAP for read in next(follow(settings, genesis, chain, [POLICY[0]]))))
        inner.flush()
    assert_equal(gaps, [True, True, True, True, False])


def records_after_their_commits_record_are_no_gap(_settings: dict, _folder: Path) -> None:
    """A bridge has died after a commits record, and another bridge writes the records of that height."""
    inner, broker = _mock_broker()
    genesis, chain, kept = _four_heights()
    rules = [record for record in kept if record[0] == POLICY]
    settings = {"bootstrap.servers": broker, "log_level": 0}
    _publish(settings, [record for record in kept if record != rules[-1]])

    class Late(RecordVerifier):
        """Publishes all rules again once the consumer has found the last one lacking in two passes."""

        passes = 0

        def waits_below(self, ends: dict) -> bool:
            self.passes += POLICY in ends and COMMITS not in ends
            if self.passes == 2:
                _publish(settings, rules)
            return super().waits_below(ends)

    records = Late(open_genesis(genesis, chain), [POLICY[0]])
    found = next(follow_records(settings, records))
    assert_equal([(read.status, read.number) for read in found], [(NEXT, number) for number in range(1, 5)])
    inner.flush()


def records_just_before_their_commits_record_are_applied(_settings: dict, _folder: Path) -> None:
    """A lying bridge writes the only copies of records, and their proofs when the consumer has read to the end."""
    inner, broker = _mock_broker()
    genesis, chain, kept = _four_heights()
    settings = {"bootstrap.servers": broker, "log_level": 0}
    _publish(settings, [record for record in kept if record[0] != COMMITS])

    class Premature(RecordVerifier):
        """Publishes the commits records in the third round in which rules wait, and then lets the clock run."""

        rounds = 0

        def poll(self):
            self.rounds += bool(self.streams[POLICY].waiting)
            if self.rounds == 3:
                _publish(settings, [record for record in kept if record[0] == COMMITS])
            return super().poll()

    records = Premature(open_genesis(genesis, chain), [POLICY[0]])
    clock = SimpleNamespace(
        monotonic=lambda: time.monotonic() if records.rounds >= 3 else 0, sleep=time.sleep
    )
    with patch("cybermesh.kafka.time", clock):
        found = next(follow_records(settings, records))
    assert_equal([(read.status, read.number) for read in found], [(NEXT, number) for number in range(1, 5)])
    inner.flush()


def consumer_goes_on_after_an_upgrade(_settings: dict, _folder: Path) -> None:
    """The events of the new version have a field 26. A commits record that claims another format stops nothing."""
    inner, broker = _mock_broker()
    settings = {"bootstrap.servers": broker, "log_level": 0}
    chain, event = Chain(), b"\xaa\x01\x20" + sha256(b"") + b"\xd0\x01\x07"
    chain.emit()
    chain.change_epoch(chain.validators, 99)
    chain.emit(event)
    claim = decode_value(CommitsRecord, chain.published[0][1])
    claim.decision.version = 2
    _publish(settings, [(COMMITS, encode_value(claim)), *chain.published])

    found = next(follow(settings, *chain.trust, [EVENTS[0]]))
    assert_equal([(read.status, read.leaf.event) for read in found], [(NEXT, b"")] * 2 + [(NEXT, event)] * 2)
    inner.flush()


def consumer_forgets_only_needless_outboxes(_settings: dict, _folder: Path) -> None:
    """The rules arrive one by one after all proofs, and then once more."""
    genesis, chain, kept = _four_heights()
    rules = [record for record in kept if record[0] == POLICY]
    records = RecordVerifier(open_genesis(genesis, chain), [EVENTS[0], POLICY[0]])

    found = []
    for offset, (partition_id, value) in enumerate([one for one in kept if one not in rules] + rules * 2):
        records.outboxes_max = 0
        records.push(partition_id, offset, value)
        found += [read.status for read in records.poll() if read.partition_id == POLICY]
    assert_equal(found, [NEXT] * 4 + [REPEATED] * 4)
    assert_equal(list(records.outboxes), [])


if __name__ == "__main__":
    sys.exit(main())
