"""The kit against a broker: that of KAFKA_BOOTSTRAP, or the small one inside the stock client.

    python kafka_test.py

Prints a line for each check, and at the end `N passed, M failed`.
"""

import io
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import confluent_kafka as client
from confluent_kafka.admin import AdminClient, NewTopic

from cybermesh.event import SignedEvent
from cybermesh.kafka import SignedProducer, follow
from cybermesh.keyring import from_seeds
from cybermesh.records import COMMITS, EPOCHS, GAP, NEXT, REFUSED, REPEATED, CommitsRecord
from cybermesh.saved import read_saved
from cybermesh.schema import decode_canonical
from cybermesh.seqs import Seqs

HERE = Path(__file__).resolve().parent
VECTORS = HERE.parents[2] / "proto" / "vectors" / "saved.json"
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


def _small_broker():
    """The one inside the stock client, for as long as the first value lives; and its address."""
    inner = client.Producer({"test.mock.num.brokers": 1, "log_level": 0})
    # It makes a topic when somebody asks for it.
    brokers = [inner.list_topics(topic, 10).brokers for topic, _ in TOPICS][0]
    return inner, "{0.host}:{0.port}".format(*brokers.values())


def main() -> int:
    """Runs every check and gives the exit code."""
    inner, broker = _small_broker()
    if "KAFKA_BOOTSTRAP" in os.environ:
        broker = os.environ["KAFKA_BOOTSTRAP"]
        admin = AdminClient({"bootstrap.servers": broker})
        for topic in admin.create_topics([NewTopic(*one, 1) for one in TOPICS]).values():
            topic.result()
    settings, failed = {"bootstrap.servers": broker, "log_level": 0}, 0
    checks = (
        numbers_are_spent_once,
        a_lost_file_goes_on_above,
        proven_records_alone_are_given,
        an_expired_beginning_is_no_secret,
        expired_proofs_and_partitions_are_gaps,
        the_agent_denies,
    )
    for check in checks:
        with tempfile.TemporaryDirectory() as folder:
            try:
                check(settings, Path(folder))
                print(f"ok: {check.__name__}")
            except AssertionError as error:
                failed += 1
                print(f"FAILED: {check.__name__}: {error}")
    print(f"{len(checks) - failed} passed, {failed} failed")
    inner.flush()
    return 1 if failed else 0


def same(found, expected) -> None:
    """A plain `assert` would be gone under `python -O`."""
    if found != expected:
        raise AssertionError(f"expected {expected}, found {found}")


def numbers_are_spent_once(settings: dict, folder: Path) -> None:
    """Streams count from 1 without a hole, whoever opens the file; aborted transactions spend numbers."""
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
    same(first.flush(), 0)
    second = producer(**{"transactional.id": "kit-test"})
    second.kafka.init_transactions(30)
    second.kafka.begin_transaction()
    send(second, 20)
    second.kafka.abort_transaction(30)
    second.kafka.begin_transaction()
    send(second, 20)
    second.kafka.commit_transaction(30)
    same(len(sent) > 1, True)
    same({stream: list(range(1, len(seqs) + 1)) for stream, seqs in sent.items()}, sent)


def a_lost_file_goes_on_above(settings: dict, folder: Path) -> None:
    """What stands in the partition and what the cluster has seen are both spent, whatever the file knows."""

    def first(name: str, highest: int):
        seqs = Seqs(str(folder / name))
        producer = SignedProducer(settings, "ai.anomalies.v1", KEYS, seqs, lambda _kid, _stream: highest)
        event = SignedEvent.decode(producer.send({**FINDING, "entity_value": "10.9.9.9"})).event
        same(producer.flush(), 0)
        return event.seq

    begun = first("one", 0)
    same(begun > 1, True)
    same(first("two", 0), begun + 1)
    same(first("three", 5000), 5001)


def _vector() -> dict:
    return json.loads(VECTORS.read_text(encoding="utf-8"))["cases"][0]


def _publish(settings: dict, records) -> None:
    producer = client.Producer(settings)
    for place, value in records:
        producer.produce(place[0], value, partition=place[1])
    same(producer.flush(30), 0)


def proven_records_alone_are_given(settings: dict, folder: Path) -> None:
    """Whatever else stands in the topics is told apart, in the order of the partition."""
    case = _vector()
    (folder / "saved").write_bytes(bytes.fromhex(case["bytes"]))
    with open(folder / "saved", "rb") as file:
        kept = [(place, value) for place, _offset, value in read_saved(file)]
    events = [value for place, value in kept if place == EVENTS]
    altered = events[3][:-1] + bytes([events[3][-1] ^ 1])
    unproven = events[3].replace(b"event 4", b"event 9")
    lies = [events[0], events[1], events[1], altered, unproven, b"made up", events[2], events[4], events[3]]
    _publish(settings, [(EVENTS, value) for value in lies])
    # More than may wait, each of an epoch that never begins; and more than may wait behind them.
    commits = next(value for place, value in kept if place == COMMITS)
    lie = decode_canonical(CommitsRecord, commits)
    lie.decision.epoch = 99
    _publish(settings, [*[(COMMITS, lie.encoded())] * 2500, *[(COMMITS, commits)] * 2000])
    # What proves them comes last, and they wait for it.
    _publish(settings, [(place, value) for place, value in kept if place != EVENTS])
    genesis, chain = bytes.fromhex(case["genesis"]), bytes.fromhex(case["chain"])
    found = [
        (read.judged, read.number or read.refusal.code)
        for read in next(follow(settings, genesis, chain, [EVENTS[0]]))
    ]
    wrong = [(REFUSED, "proof.root"), (REFUSED, "proof.root"), (REFUSED, "record.malformed")]
    same(found, [(NEXT, 1), (NEXT, 2), (REPEATED, 2), *wrong, (NEXT, 3), (GAP, 5), (NEXT, 4), (GAP, 8)])


def an_expired_beginning_is_no_secret(_settings: dict, _folder: Path) -> None:
    """An agent that silently began with the third rule would let through what the first two deny."""
    inner, broker = _small_broker()
    case = _vector()
    kept = [(place, value) for place, _offset, value in read_saved(io.BytesIO(bytes.fromhex(case["bytes"])))]
    first = [value for place, value in kept if place == POLICY][:2]
    settings = {"bootstrap.servers": broker, "log_level": 0}
    _publish(settings, [(place, value) for place, value in kept if value not in first])
    genesis, chain = bytes.fromhex(case["genesis"]), bytes.fromhex(case["chain"])
    found = next(follow(settings, genesis, chain, [POLICY[0]]))
    same([(read.judged, read.number, read.after) for read in found], [(GAP, 3, 0), (NEXT, 4, None)])
    inner.flush()


def expired_proofs_and_partitions_are_gaps(_settings: dict, _folder: Path) -> None:
    """No later record shows these gaps by its number."""
    case = _vector()
    kept = [(place, value) for place, _offset, value in read_saved(io.BytesIO(bytes.fromhex(case["bytes"])))]
    genesis, chain = bytes.fromhex(case["genesis"]), bytes.fromhex(case["chain"])
    commits, rules = ([value for place, value in kept if place == one] for one in (COMMITS, POLICY))
    gaps = []
    for expired in (commits[:-1], commits, rules, rules[-1:], []):
        inner, broker = _small_broker()
        settings = {"bootstrap.servers": broker, "log_level": 0}
        _publish(settings, [(place, value) for place, value in kept if value not in expired])
        gaps.append(any(read.judged == GAP for read in next(follow(settings, genesis, chain, [POLICY[0]]))))
        inner.flush()
    same(gaps, [True, True, True, True, False])


def the_agent_denies(settings: dict, folder: Path) -> None:
    """The example as it stands: four rules, the second one lifted by the third."""
    case = _vector()
    (folder / "genesis.cbor").write_bytes(bytes.fromhex(case["genesis"]))
    arguments = [
        settings["bootstrap.servers"],
        folder / "genesis.cbor",
        case["chain"],
        "acme",
        folder / "denied",
    ]
    command = [sys.executable, HERE / "examples" / "agent.py", *arguments]
    agent = subprocess.Popen(command, env={**os.environ, "PYTHONPATH": str(HERE)})
    try:
        until = time.monotonic() + 60
        while not (folder / "denied").exists() and agent.poll() is None and time.monotonic() < until:
            time.sleep(0.1)
    finally:
        agent.kill()
        agent.wait()
    same((folder / "denied").read_text(encoding="utf-8"), "203.0.113.1\n203.0.113.4\n")


if __name__ == "__main__":
    sys.exit(main())
