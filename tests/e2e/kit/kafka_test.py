"""Tests the SDK's follower against a hostile writer of Kafka, with a chain in memory and librdkafka's mock broker.

    python kafka_test.py

The script prints one line for each check, then `N passed, M failed`.
"""

import json
import os
import sys
import tempfile
import threading
import warnings
from base64 import b64encode
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import patch

import confluent_kafka as client
from confluent_kafka.admin import AdminClient, NewTopic

from chains import EVENTS, POLICY, Chain
from cybermesh import OLDEST, cbor
from cybermesh.announced import decode_value, encode_value
from cybermesh.hashes import sha256
from cybermesh.kafka import Partitions
from cybermesh.messages import ControlRecord
from cybermesh.records import COMMITS, EPOCHS, CommitsRecord
from followers import Follower, client_home, follow, node
from support import TIMEOUT_S, assert_equal, assert_in, free_port, run_checks

TOPICS = [("ai.anomalies.v1", 4), (COMMITS[0], 1), (EPOCHS[0], 1), (EVENTS[0], 4), (POLICY[0], 4)]


def _mock_broker():
    """Starts a mock broker, and returns the client that keeps the broker alive and the broker's address."""
    inner = client.Producer({"test.mock.num.brokers": 1, "log_level": 0})
    # The mock broker creates a topic on the first metadata request.
    brokers = [inner.list_topics(topic, 10).brokers for topic, _ in TOPICS][0]
    return inner, "{0.host}:{0.port}".format(*brokers.values())


def main() -> int:
    """Runs every check and returns the exit code."""
    checks = (
        forged_repeated_and_reordered_records_change_nothing,
        missing_records_give_one_gap_and_forgeries_cannot_widen_it,
        missing_commits_record_gives_a_gap_only_for_its_records,
        commits_record_that_is_sent_again_at_the_end_closes_its_hole,
        late_record_within_the_patience_is_no_gap,
        records_before_their_commits_record_wait_for_it,
        follower_goes_on_after_an_upgrade,
        retired_keys_prove_nothing_although_one_node_hides_their_end,
        position_resumes_within_a_height,
        empty_position_and_that_of_another_topic_are_refused,
        broker_that_announces_a_record_and_never_serves_it_is_an_error,
        client_that_never_closes_is_abandoned,
    )
    return run_checks(checks)


def run_with_broker(*checks) -> int:
    """Gives each check the settings of a client and a directory."""
    inner, broker = _mock_broker()
    if "KAFKA_BOOTSTRAP" in os.environ:
        broker = os.environ["KAFKA_BOOTSTRAP"]
        admin = AdminClient({"bootstrap.servers": broker})
        for topic in admin.create_topics([NewTopic(*one, 1) for one in TOPICS]).values():
            topic.result()
    settings = {"bootstrap.servers": broker, "log_level": 0}
    with tempfile.TemporaryDirectory() as directory:
        code = run_checks(checks, settings, Path(directory))
    inner.flush()
    return code


def _publish(settings: dict, records) -> None:
    producer = client.Producer(settings)
    for partition_id, value in records:
        producer.produce(partition_id[0], value, partition=partition_id[1])
    assert_equal(producer.flush(30), 0)


def _chain(heights: int) -> Chain:
    """Returns a chain whose height n has the records 2n − 1 and 2n of `EVENTS`."""
    chain = Chain()
    for _ in range(heights):
        chain.emit()
    return chain


def _of(chain: Chain, partition: tuple) -> list:
    return [record for record in chain.published if record[0] == partition]


def _altered(record: tuple, height: int = 0, **fields) -> tuple:
    forgery = ControlRecord.FromString(record[1])
    forgery.height = height or forgery.height
    for name, value in fields.items():
        setattr(forgery.leaf, name, value)
    return record[0], forgery.SerializeToString()


def _epochs_of(changes: list):
    """Returns a node that serves these epoch changes, and no state."""

    def answer(target: str, _accept: str) -> tuple:
        if not target.startswith("/v1/epoch-changes?from_epoch="):
            return 503, b""
        page = [b64encode(cbor.encode(change)).decode() for change in changes[int(target.split("=")[1]) :]]
        return 200, json.dumps({"epoch_changes": page}).encode()

    return node(answer)


@contextmanager
def _published(chain: Chain, records: list):
    """Yields a client's directory, and the settings of a broker with these records. The first node hides all epochs."""
    inner, broker = _mock_broker()
    settings = {"bootstrap.servers": broker, "log_level": 0}
    _publish(settings, records)
    with (
        _epochs_of([]) as liar,
        _epochs_of(chain.epoch_changes) as honest,
        client_home(*chain.trust, broker, [liar, honest]) as home,
    ):
        yield home, settings
    inner.flush()


def _is_news(line: dict) -> bool:
    return line.get("gap") != "unreachable"


def _expect(follower: Follower, expected: list) -> None:
    """Compares the numbers and gaps. A follower has read all records when it reports that the nodes prove no state."""

    def is_done(lines: list) -> bool:
        return sum(map(_is_news, lines)) >= len(expected) and bool(lines) and not _is_news(lines[-1])

    follower.until(f"the results {expected}", lambda: is_done(follower.lines()))
    found = [line.get("seq") or line["gap"] for line in follower.lines() if _is_news(line)]
    assert_equal(found, expected)


def _expect_of(chain: Chain, records: list, expected: list) -> None:
    with (
        _published(chain, records) as (home, _),
        follow(home, EVENTS[0], OLDEST, 0.5) as follower,
    ):
        _expect(follower, expected)


def forged_repeated_and_reordered_records_change_nothing() -> None:
    """Each forgery has an event, which no proven record has. The floods exceed a partition's queue."""
    chain, event = _chain(3), b"\xaa\x01\x20" + sha256(b"")
    commits, events = _of(chain, COMMITS), _of(chain, EVENTS)
    # The forger's height is consistent in itself, but has the certificate of the true one.
    forger, of_unknown_epoch = Chain(), decode_value(CommitsRecord, commits[0][1])
    forger.emit(event)
    unsigned = decode_value(CommitsRecord, forger.published[0][1])
    unsigned.decision_proof, of_unknown_epoch.decision.epoch = of_unknown_epoch.decision_proof, 99
    records = [(COMMITS, encode_value(unsigned)), *_of(forger, EVENTS)]
    records += [(COMMITS, encode_value(of_unknown_epoch))] * 50
    records += [(COMMITS, b"made up")] * 5000 + [commits[2], commits[0], *commits]
    records += [(EVENTS, b"made up")] * 5000 + [events[5], (EVENTS, _of(chain, POLICY)[0][1])]
    for record in events:
        records += [_altered(record, event=event), _altered(record, 10**9, event=event), record, record]

    with (
        _published(chain, records) as (home, _),
        follow(home, EVENTS[0], OLDEST, 0.5) as follower,
    ):
        _expect(follower, [1, 2, 3, 4, 5, 6])
        assert_equal([line["event_bytes"] for line in follower.first(6, _is_news)], [0] * 6)


def missing_records_give_one_gap_and_forgeries_cannot_widen_it() -> None:
    chain = _chain(5)
    commits, events = _of(chain, COMMITS), _of(chain, EVENTS)
    _expect_of(chain, commits + events[:1] + events[6:], [1, "missing", 7, 8, 9, 10])

    # No later record reveals the loss of the newest ones, and the forgery claims a hole without end.
    records = commits[:2] + events[:2] + [_altered(events[2], seq=10**9)]
    with _published(chain, records) as (home, settings):
        with follow(home, EVENTS[0], OLDEST, 0.5) as follower:
            _expect(follower, [1, 2, "missing"])
            _publish(settings, events[4:6])
            _publish(settings, commits[2:3])
            _expect(follower, [1, 2, "missing", 5, 6])


def missing_commits_record_gives_a_gap_only_for_its_records() -> None:
    chain = _chain(4)
    records = [record for record in chain.published if record != _of(chain, COMMITS)[1]]
    _expect_of(chain, records, [1, 2, "missing", 5, 6, 7, 8])


def commits_record_that_is_sent_again_at_the_end_closes_its_hole() -> None:
    chain = _chain(4)
    first, second, *others = _of(chain, COMMITS)
    _expect_of(chain, [first, *others, second, *_of(chain, EVENTS)], [1, 2, 3, 4, 5, 6, 7, 8])


def late_record_within_the_patience_is_no_gap() -> None:
    """A bridge dies within a height. Another one writes the last record when an impatient follower has given it up."""
    chain = _chain(1)
    first, last = _of(chain, EVENTS)
    with _published(chain, [*_of(chain, COMMITS), first]) as (home, settings):
        with follow(home, EVENTS[0], OLDEST, TIMEOUT_S) as follower:
            follower.first(1)
            with follow(home, EVENTS[0], OLDEST, 0.5) as impatient:
                _expect(impatient, [1, "missing"])
            _publish(settings, [first, last])
            assert_equal([line.get("seq") for line in follower.first(2)], [1, 2])


def records_before_their_commits_record_wait_for_it() -> None:
    chain = _chain(2)
    with _published(chain, _of(chain, EVENTS)) as (home, settings):
        with follow(home, EVENTS[0], OLDEST, 0.5) as follower:
            _expect(follower, [])
            _publish(settings, _of(chain, COMMITS))
            _expect(follower, [1, 2, 3, 4])


def follower_goes_on_after_an_upgrade() -> None:
    """The events of the new version have a field 26. A commits record that claims another format stops nothing."""
    chain, event = _chain(1), b"\xaa\x01\x20" + sha256(b"") + b"\xd0\x01\x07"
    claim = decode_value(CommitsRecord, chain.published[0][1])
    claim.decision.version = 2
    with _published(chain, [(COMMITS, encode_value(claim)), *chain.published]) as (home, settings):
        with follow(home, EVENTS[0], OLDEST, 0.5) as follower:
            _expect(follower, [1, 2])
            chain.published.clear()
            chain.change_epoch(chain.validators, 99)
            chain.emit(event)
            _publish(settings, chain.published)
            _expect(follower, [1, 2, 3, 4])
            assert_equal(follower.first(4, _is_news)[3]["event_bytes"], 38)


def retired_keys_prove_nothing_although_one_node_hides_their_end() -> None:
    """A thief of the first validators' keys continues their chain beyond its end, and writes to Kafka first."""
    chain, stolen = _chain(1), _chain(1)
    chain.change_epoch("second", 1)
    chain.emit()
    stolen.decide()
    stolen.emit()
    stolen.emit()
    _expect_of(chain, stolen.published + chain.published, [1, 2, 3, 4])


def position_resumes_within_a_height() -> None:
    chain = _chain(50)
    with _published(chain, chain.published) as (home, _):
        with follow(home, EVENTS[0], OLDEST, 0.5) as follower:
            position = follower.first(97, _is_news)[-1]["position"]
        with follow(home, EVENTS[0], position, 0.5) as follower:
            _expect(follower, [98, 99, 100])
            assert_equal(follower.lines()[-1]["commits"], 2, "commits records")


def broker_that_announces_a_record_and_never_serves_it_is_an_error() -> None:
    """The second broker has gone away. The reader must take neither silence for an unreadable record."""
    inner, broker = _mock_broker()
    for address in (broker, f"127.0.0.1:{free_port()}"):
        with (
            closing(Partitions({"bootstrap.servers": address, "log_level": 0})) as kafka,
            patch.object(kafka, "bounds", return_value=(0, 1)),
            patch.multiple("cybermesh.kafka", WAIT_S=0.3, STILL_S=0),
        ):
            kafka.seek(COMMITS, 0)
            try:
                found = list(kafka.scan(COMMITS, 0))
            except OSError as error:
                found = str(error)
        assert_equal(found, "the broker does not serve control.commits.v1/0 from offset 0", address)
    inner.flush()


def client_that_never_closes_is_abandoned() -> None:
    """The deadlock of librdkafka is a race, so a call that waits stands in for it."""
    kafka, release = Partitions({"log_level": 0}), threading.Event()
    with (
        closing(kafka),
        patch.object(kafka, "_reader") as reader,
        patch("cybermesh.kafka.WAIT_S", 0.3),
        warnings.catch_warnings(record=True) as warned,
    ):
        reader.close.side_effect = lambda: release.wait(TIMEOUT_S)
        kafka.close()
        release.set()
    assert_equal(
        [str(warning.message) for warning in warned], ["a Kafka client does not close, and keeps its threads"]
    )


def empty_position_and_that_of_another_topic_are_refused() -> None:
    chain = _chain(1)
    with _published(chain, chain.published) as (home, _):
        with follow(home, POLICY[0], OLDEST, 0.5) as follower:
            position = follower.first(1, _is_news)[0]["position"]
        for wrong in ("", position):
            with follow(home, EVENTS[0], wrong, 0.5) as follower:
                follower.child.wait(TIMEOUT_S)
                assert_in("another chain or topic", follower.log.read_text(), "the follower's output")


if __name__ == "__main__":
    sys.exit(main())
