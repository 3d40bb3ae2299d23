"""Tests the kit's consumer against the broker in KAFKA_BOOTSTRAP, or against librdkafka's mock broker.

    python kafka_test.py

The script prints one line for each check, then `N passed, M failed`.
"""

import os
import sys
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import confluent_kafka as client
from confluent_kafka.admin import AdminClient, NewTopic

from chains import EVENTS, POLICY, Chain
from cybermesh.kafka import follow, follow_records
from cybermesh.genesis import open_genesis
from cybermesh.hashes import sha256
from cybermesh.records import COMMITS, EPOCHS, GAP, NEXT, REFUSED, REPEATED, CommitsRecord, RecordVerifier
from cybermesh.announced import decode_value, encode_value
from support import assert_equal, run_checks

TOPICS = [("ai.anomalies.v1", 4), (COMMITS[0], 1), (EPOCHS[0], 1), (EVENTS[0], 4), (POLICY[0], 4)]


def _mock_broker():
    """Starts a mock broker, and returns the client that keeps the broker alive and the broker's address."""
    inner = client.Producer({"test.mock.num.brokers": 1, "log_level": 0})
    # The mock broker creates a topic on the first metadata request.
    brokers = [inner.list_topics(topic, 10).brokers for topic, _ in TOPICS][0]
    return inner, "{0.host}:{0.port}".format(*brokers.values())


def main() -> int:
    """Runs every check and returns the exit code."""
    return run_with_broker(
        only_proven_records_are_applied,
        expired_beginning_is_reported_as_a_gap,
        expired_proofs_and_partitions_are_gaps,
        records_after_their_commits_record_are_no_gap,
        records_just_before_their_commits_record_are_applied,
        consumer_goes_on_after_an_upgrade,
        consumer_forgets_only_needless_outboxes,
    )


def run_with_broker(*checks) -> int:
    """Gives each check the settings of a client and a directory."""
    inner, broker = _mock_broker()
    if "KAFKA_BOOTSTRAP" in os.environ:
        broker = os.environ["KAFKA_BOOTSTRAP"]
        admin = AdminClient({"bootstrap.servers": broker})
        for topic in admin.create_topics([NewTopic(*one, 1) for one in TOPICS]).values():
            topic.result()
    settings = {"bootstrap.servers": broker, "log_level": 0}
    with tempfile.TemporaryDirectory() as folder:
        code = run_checks(checks, settings, Path(folder))
    inner.flush()
    return code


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
