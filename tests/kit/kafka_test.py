"""Tests the kit against the broker in KAFKA_BOOTSTRAP, or against librdkafka's mock broker.

    python kafka_test.py

The script prints one line for each check, then `N passed, M failed`.
"""

import io
import json
import os
import runpy
import sys
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import confluent_kafka as client
from confluent_kafka.admin import AdminClient, NewTopic

from cybermesh.event import SignedEvent
from cybermesh.kafka import SignedProducer, follow, follow_records
from cybermesh.keyring import from_seeds
from cybermesh.records import COMMITS, EPOCHS, GAP, NEXT, REFUSED, CommitsRecord, RecordVerifier
from cybermesh.saved import read_saved
from cybermesh.schema import decode_canonical
from cybermesh.seqs import Seqs
from cybermesh.winner import ALLOW, DENY, QUARANTINE, REQUESTED
from support import KIT, ROOT, Process, assert_equal, run_checks

VECTORS = ROOT / "proto" / "vectors" / "saved.json"
EVENTS, POLICY = ("control.events.v1", 3), ("control.policy.v1", 0)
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
        only_proven_records_are_applied,
        expired_beginning_is_reported_as_a_gap,
        expired_proofs_and_partitions_are_gaps,
        records_after_their_commits_record_are_no_gap,
        records_just_before_their_commits_record_are_applied,
        the_agent_denies,
        the_agent_blocks_a_quarantine,
    )
    with tempfile.TemporaryDirectory() as folder:
        code = run_checks(checks, settings, Path(folder))
    inner.flush()
    return code


def numbers_are_spent_once(settings: dict, folder: Path) -> None:
    """Streams count from 1 without holes across producers, and aborted transactions consume numbers."""
    sent = {}

    def send(producer, count: int) -> None:
        for number in range(count):
            signed = SignedEvent.decode(producer.send({**FINDING, "entity_value": f"10.0.0.{number}"}))
            signed.verify(KEYS.bundle)
            sent.setdefault(signed.event.stream, []).append(signed.event.seq)

    def producer(**more) -> SignedProducer:
        seqs = Seqs(str(folder / "seqs"))
        return SignedProducer({**settings, **more}, "ai.anomalies.v1", KEYS, seqs, lambda _kid, _stream: 0)

    first = producer()
    send(first, 20)
    assert_equal(first.flush(), 0)
    second = producer(**{"transactional.id": "kit-test"})
    second.kafka.init_transactions(30)
    second.kafka.begin_transaction()
    send(second, 20)
    second.kafka.abort_transaction(30)
    second.kafka.begin_transaction()
    send(second, 20)
    second.kafka.commit_transaction(30)
    assert_equal(len(sent) > 1, True)
    assert_equal({stream: list(range(1, len(seqs) + 1)) for stream, seqs in sent.items()}, sent)


def lost_seq_file_resumes_above_used_numbers(settings: dict, folder: Path) -> None:
    """A producer with a new file resumes above the numbers in the partition and in the cluster."""

    def first(name: str, highest: int):
        seqs = Seqs(str(folder / name))
        producer = SignedProducer(settings, "ai.anomalies.v1", KEYS, seqs, lambda _kid, _stream: highest)
        event = SignedEvent.decode(producer.send({**FINDING, "entity_value": "10.9.9.9"})).event
        assert_equal(producer.flush(), 0)
        return event.seq

    begun = first("one", 0)
    assert_equal(begun > 1, True)
    assert_equal(first("two", 0), begun + 1)
    assert_equal(first("three", 5000), 5001)


def _vector() -> dict:
    return json.loads(VECTORS.read_text(encoding="utf-8"))["cases"][0]


def _publish(settings: dict, records) -> None:
    producer = client.Producer(settings)
    for partition_id, value in records:
        producer.produce(partition_id[0], value, partition=partition_id[1])
    assert_equal(producer.flush(30), 0)


def only_proven_records_are_applied(settings: dict, folder: Path) -> None:
    """The consumer leaves out repeats, and classifies forged and reordered records in partition order."""
    case = _vector()
    (folder / "saved").write_bytes(bytes.fromhex(case["bytes"]))
    with open(folder / "saved", "rb") as file:
        kept = [(partition_id, value) for partition_id, _offset, value in read_saved(file)]
    events = [value for partition_id, value in kept if partition_id == EVENTS]
    altered = events[3][:-1] + bytes([events[3][-1] ^ 1])
    unproven = events[3].replace((4).to_bytes(32, "big"), (9).to_bytes(32, "big"))
    forgeries = [events[0], events[1], events[1], altered, unproven, b"made up", events[2], events[4], events[3]]
    _publish(settings, [(EVENTS, value) for value in forgeries])
    # Forged commits records of an unknown epoch overflow the buffer, as do the valid records behind them.
    commits = next(value for partition_id, value in kept if partition_id == COMMITS)
    forgery = decode_canonical(CommitsRecord, commits)
    forgery.decision.epoch = 99
    _publish(settings, [*[(COMMITS, forgery.encoded())] * 2500, *[(COMMITS, commits)] * 2000])
    # The proofs arrive last, so the event records must wait.
    _publish(settings, [(partition_id, value) for partition_id, value in kept if partition_id != EVENTS])
    genesis, chain = bytes.fromhex(case["genesis"]), bytes.fromhex(case["chain"])
    found = [
        (read.status, read.number or read.refusal.code)
        for read in next(follow(settings, genesis, chain, [EVENTS[0]]))
    ]
    wrong = [(REFUSED, "proof.root"), (REFUSED, "proof.root"), (REFUSED, "record.malformed")]
    assert_equal(found, [(NEXT, 1), (NEXT, 2), *wrong, (NEXT, 3), (GAP, 5), (NEXT, 4), (GAP, 8)])


def expired_beginning_is_reported_as_a_gap(_settings: dict, _folder: Path) -> None:
    """An agent that silently started at the third rule would miss the first two denials."""
    inner, broker = _mock_broker()
    case = _vector()
    kept = [
        (partition_id, value)
        for partition_id, _offset, value in read_saved(io.BytesIO(bytes.fromhex(case["bytes"])))
    ]
    first = [value for partition_id, value in kept if partition_id == POLICY][:2]
    settings = {"bootstrap.servers": broker, "log_level": 0}
    _publish(settings, [(partition_id, value) for partition_id, value in kept if value not in first])
    genesis, chain = bytes.fromhex(case["genesis"]), bytes.fromhex(case["chain"])
    found = next(follow(settings, genesis, chain, [POLICY[0]]))
    assert_equal([(read.status, read.number, read.after) for read in found], [(GAP, 3, 0), (NEXT, 4, None)])
    inner.flush()


def expired_proofs_and_partitions_are_gaps(_settings: dict, _folder: Path) -> None:
    """The consumer detects gaps that no later sequence number reveals."""
    case = _vector()
    kept = [
        (partition_id, value)
        for partition_id, _offset, value in read_saved(io.BytesIO(bytes.fromhex(case["bytes"])))
    ]
    genesis, chain = bytes.fromhex(case["genesis"]), bytes.fromhex(case["chain"])
    commits, rules = ([value for partition_id, value in kept if partition_id == one] for one in (COMMITS, POLICY))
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
    case = _vector()
    kept = [(one, value) for one, _offset, value in read_saved(io.BytesIO(bytes.fromhex(case["bytes"])))]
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

    records = Late(bytes.fromhex(case["genesis"]), bytes.fromhex(case["chain"]), [POLICY[0]])
    found = next(follow_records(settings, records))
    assert_equal([(read.status, read.number) for read in found], [(NEXT, number) for number in range(1, 5)])
    inner.flush()


def records_just_before_their_commits_record_are_applied(_settings: dict, _folder: Path) -> None:
    """A lying bridge writes the only copies of records, and their proofs when the consumer has read to the end."""
    inner, broker = _mock_broker()
    case = _vector()
    kept = [(one, value) for one, _offset, value in read_saved(io.BytesIO(bytes.fromhex(case["bytes"])))]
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

    records = Premature(bytes.fromhex(case["genesis"]), bytes.fromhex(case["chain"]), [POLICY[0]])
    clock = SimpleNamespace(monotonic=lambda: time.monotonic() if records.rounds >= 3 else 0, sleep=time.sleep)
    with patch("cybermesh.kafka.time", clock):
        found = next(follow_records(settings, records))
    assert_equal([(read.status, read.number) for read in found], [(NEXT, number) for number in range(1, 5)])
    inner.flush()


def the_agent_denies(settings: dict, folder: Path) -> None:
    """The unmodified example reads four rule records, of which the third lifts the second."""
    case = _vector()
    (folder / "genesis.cbor").write_bytes(bytes.fromhex(case["genesis"]))
    arguments = [
        settings["bootstrap.servers"],
        folder / "genesis.cbor",
        case["chain"],
        "acme",
        folder / "denied",
    ]
    command = [sys.executable, KIT / "examples" / "agent.py", *arguments]
    with Process(folder / "agent.log", command) as agent:
        agent.until("the agent's file", (folder / "denied").exists)
    assert_equal((folder / "denied").read_text(encoding="utf-8"), "203.0.113.1\n203.0.113.4\n")


def the_agent_blocks_a_quarantine(_settings: dict, folder: Path) -> None:
    """Only an `allow` frees an address."""
    common = {"scope": "acme", "origin": REQUESTED, "priority": 500, "expires_at_ms": 2**62}
    rules = [
        SimpleNamespace(action=action, subject=SimpleNamespace(kind="ip", value=f"203.0.113.{number}"), **common)
        for number, action in enumerate((DENY, QUARANTINE, ALLOW), 1)
    ]
    arguments = ["agent.py", "no-broker", __file__, "00", "acme", str(folder / "blocked")]
    with patch("cybermesh.rules.follow_rules", return_value=[rules]), patch("sys.argv", arguments):
        with patch("signal.signal"), patch("logging.basicConfig"):
            runpy.run_path(str(KIT / "examples" / "agent.py"))
    assert_equal((folder / "blocked").read_text(encoding="utf-8"), "203.0.113.1\n203.0.113.2\n")


if __name__ == "__main__":
    sys.exit(main())
