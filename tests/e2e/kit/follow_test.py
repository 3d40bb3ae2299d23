"""Tests how both kits follow rules, events and verdicts, with four validators, a bridge and Apache Kafka.

    scripts/kafka.sh run python follow_test.py DIRECTORY [HEIGHTS]      # the directory that contains `cybermesh`

The chain grows from 100 heights with records to HEIGHTS, by default 200, or 5,000 with FULL=1. The script prints one line
for each check, then `N passed, M failed`.
"""

import json
import os
import signal
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request

from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec

from clusters import Nodes
from cybermesh import OLDEST, Home, Seqs, SignedProducer, open_key_file
from cybermesh.records import COMMITS
from followers import Kits, node
from raw_kafka import UNREADABLE, at_delta, write_batch
from support import SHORT, TIMEOUT_S, Process, assert_equal, assert_same_list, open_url, run_checks, until

BROKER = os.environ["KAFKA_BOOTSTRAP"]
PARTITIONS = 4
FINDING = {"type": "Anomaly.Detected.v1", "entity_kind": "ip", "severity_id": 5, "confidence_bp": 9000}
TICK = {"type": "Test.Tick.v1", "entity_kind": "host", "entity_value": "clock.example", "severity_id": 5}
# A rule's subject, action, ending, scope, origin, policy and reason.
BY_OPERATOR = ["203.0.113.1", "deny", "", "acme", "requested", "", "scanning"]
BY_POLICY = ["203.0.113.2", "deny", "", "acme", "policy", "*/anomalies", ""]
OF_PATH = ["203.0.113.3", "allow", "", "acme/edge", "requested", "", "partner"]


class Cluster(Nodes):
    """A cluster with its bridge, a detector, and the followers of both kits."""

    def __init__(self, binary: str, directory: Path, stack: ExitStack, heights: int):
        policy = "--policy", "anomalies", "--producer", "detector:anomalies"
        options = "--broker", BROKER, "--partitions", PARTITIONS, *policy
        super().__init__(binary, directory / "cluster", directory, stack, True, options)
        self.kits, self.heights = Kits(directory), heights
        self.admin = AdminClient({"bootstrap.servers": BROKER})
        env = os.environ | {"CYBERMESH_HOME": str(self.home / "bridge-1")}
        self.bridge = stack.enter_context(Process(directory / "bridge.log", [binary, "bridge"], env=env))
        topics = {"ai.anomalies.v1", "control.events.v1", "control.policy.v1", COMMITS[0]}
        self.bridge.until(
            "the topics", lambda: topics <= self.admin.list_topics(timeout=TIMEOUT_S).topics.keys()
        )
        self.producer, self.position = Home(str(self.home), {"log_level": 0}).producer(linger_ms=0), OLDEST

    def follow(self, call: str, argument: str, nodes: list | None = None, patience_s: float = TIMEOUT_S):
        home = self.kits.home(*self.trust, BROKER, nodes or self.addresses)
        return self.kits.follow(home, call, argument, patience_s)

    def decide(self, event: dict, producer=None) -> str:
        """Sends an event, waits for its outcome, and returns its id."""
        event_id = (producer or self.producer).send(event).result().hex()

        def is_decided() -> bool:
            with suppress(HTTPError):
                return bool(self.get(f"/v1/events/{event_id}", wait_ms=10_000))
            return False

        until("the outcome", is_decided)
        return event_id

    def end_of(self, partition: tuple) -> int:
        [found] = self.admin.list_offsets({TopicPartition(*partition): OffsetSpec.latest()}).values()
        return found.result().offset

    def grow_to(self, heights: int) -> None:
        while self.end_of(COMMITS) < heights:
            self.decide(TICK)

    def tick(self) -> str:
        """Decides an event, and waits until Kafka has all records up to it. Returns the position after that event."""
        events = Home(str(self.home), {"log_level": 0}).events(self.position)
        tick = self.decide(TICK)
        self.position = next(one for one in events if getattr(one, "id", b"").hex() == tick).position
        events.close()
        return self.position

    def delete_records(self, topic: str, partitions: int) -> None:
        """Deletes all records of a topic, as Kafka's retention does in time."""
        self.tick()
        ends = [TopicPartition(topic, number, self.end_of((topic, number))) for number in range(partitions)]
        for deletion in self.admin.delete_records(ends).values():
            deletion.result()

    def relay(self, target: str, accept: str) -> tuple:
        """Returns the status and the body of the node's answer."""
        try:
            with open_url(
                Request(self.urls[0] + target, headers={"Accept": accept}), timeout=TIMEOUT_S
            ) as answer:
                return answer.status, answer.read()
        except HTTPError as refusal:
            return refusal.code, b""


def expect_updates(followers: list, expected: list) -> None:
    """Compares the cause and the rules of the first updates. Both kits must also agree on all other fields."""
    for follower in followers:
        lines = follower.first(len(expected))
        found = [(line["cause"], [rule[:7] for rule in line["rules"]]) for line in lines]
        assert_equal(found, expected, follower.log.stem)
        assert_equal([line["is_whole"] for line in lines], [cause != "change" for cause, _ in expected])
    assert_equal(*([line["rules"] for line in follower.first(len(expected))] for follower in followers))


def listed_rules_equal_their_changes(cluster: Cluster) -> None:
    with cluster.follow("rules", "acme/edge") as followers:
        expect_updates(followers, [("start", [])])
        cluster.cli("rule", "deny", BY_OPERATOR[0], "--reason", "scanning", "--ttl", "12h")
        cluster.decide(FINDING | {"entity_value": BY_POLICY[0]})
        cluster.cli("rule", "deny", "203.0.113.4", "--reason", "elsewhere", "--scope", "acme/core")
        cluster.cli(
            "rule", "allow", OF_PATH[0], "--reason", "partner", "--scope", "acme/edge", "--ttl", "12h"
        )
        expect_updates(
            followers, [("start", []), *(("change", [rule]) for rule in (BY_OPERATOR, BY_POLICY, OF_PATH))]
        )
        changes = [line["rules"][0] for line in followers[0].first(4)[1:]]
    with cluster.follow("rules", "acme/edge") as followers:
        assert_equal([follower.first(1)[0]["rules"] for follower in followers], [changes] * 2)


def reads_do_not_grow_with_the_chain(cluster: Cluster) -> None:
    """The figures are the records before the first rule, and the commits records up to a change and up to a resumption."""
    figures = []
    for heights in (100, cluster.heights):
        cluster.grow_to(heights)
        position, address = cluster.tick(), f"198.51.100.{len(figures)}"
        with cluster.follow("rules", "acme") as followers:
            expect_updates(followers, [("start", [BY_OPERATOR, BY_POLICY])])
            cluster.cli("rule", "deny", address, "--reason", "new")
            of_rules = [follower.first(2) for follower in followers]
        with cluster.follow("events", position) as followers:
            resumed = [follower.first(1)[0] for follower in followers]
        cluster.cli("rule", "lift", address, "--reason", "done")

        assert_equal(
            [line["event"][0] for line in resumed], [address] * 2, "the first event after the position"
        )
        figures.append(
            [
                (first["fetched"], change["commits"], line["commits"])
                for (first, change), line in zip(of_rules, resumed)
            ]
        )
        print(f"{cluster.end_of(COMMITS)} commits records: Python {figures[-1][0]}, Go {figures[-1][1]}")

    for before_rule, until_change, until_resumed in figures[0] + figures[1]:
        # The usual figures are 0, 33 and 2, but the validators' reports can add heights at any time.
        assert_equal((before_rule, until_change <= 48, until_resumed <= 16), (0, True, True), str(figures))


def oldest_position_gives_the_whole_history_without_a_gap(cluster: Cluster) -> None:
    last = cluster.decide(TICK)
    with cluster.follow("events", OLDEST) as followers:
        for follower in followers:
            follower.until("the newest event", lambda: last in follower.log.read_text())
        of_python, of_go = ([line.get("id") for line in follower.lines()] for follower in followers)
    assert_same_list(of_python, of_go, "the events of both kits")
    assert_equal((None in of_go, len(set(of_go))), (False, len(of_go)), "gaps, and distinct events")
    assert_equal(len(of_go) > cluster.heights / 2, True, f"{len(of_go)} events are the history")


def rules_are_right_without_old_commits_and_a_lift_differs_from_a_block(cluster: Cluster) -> None:
    cluster.delete_records(COMMITS[0], 1)
    with cluster.follow("rules", "acme") as followers:
        expected = [("start", [BY_OPERATOR, BY_POLICY])]
        expect_updates(followers, expected)
        cluster.cli("rule", "deny", "203.0.113.5", "--reason", "blocked")
        cluster.cli("rule", "lift", "203.0.113.5", "--reason", "resolved")
        cluster.cli("rule", "deny", "203.0.113.6", "--reason", "brief", "--ttl", "2s")
        until("the expiry", lambda: cluster.decide(TICK) and len(followers[0].lines()) >= 5)
        for address, ending, reason in (
            ("203.0.113.5", "", "blocked"),
            ("203.0.113.5", "lifted", "resolved"),
            ("203.0.113.6", "", "brief"),
            ("203.0.113.6", "expired", "brief"),
        ):
            expected.append(("change", [[address, "deny", ending, "acme", "requested", "", reason]]))
        expect_updates(followers, expected)


def follower_that_was_away_too_long_starts_again_and_says_so(cluster: Cluster) -> None:
    with cluster.follow("rules", "acme") as followers:
        for follower in followers:
            follower.first(1)
            follower.child.send_signal(signal.SIGSTOP)
        # The answer to a waiting fetch can still carry this height.
        cluster.tick()
        cluster.cli("rule", "deny", "203.0.113.7", "--reason", "unseen")
        cluster.delete_records(COMMITS[0], 1)
        cluster.tick()
        for follower in followers:
            follower.child.send_signal(signal.SIGCONT)

        unseen = ["203.0.113.7", "deny", "", "acme", "requested", "", "unseen"]
        expected = [("start", [BY_OPERATOR, BY_POLICY]), ("expired", [BY_OPERATOR, BY_POLICY, unseen])]
        expect_updates(followers, expected)
        cluster.cli("rule", "lift", "203.0.113.7", "--reason", "unseen")
        expect_updates(followers, [*expected, ("change", [[*unseen[:2], "lifted", *unseen[3:]]])])


def expired_proofs_and_records_are_reported_as_expired(cluster: Cluster) -> None:
    for topic, partitions in ((COMMITS[0], 1), ("control.events.v1", PARTITIONS)):
        position = cluster.tick()
        cluster.decide(TICK)
        cluster.delete_records(topic, partitions)
        kept = cluster.decide(TICK)
        # A follower waits its whole patience for the deleted record, because the decision is recent.
        with cluster.follow("events", position, patience_s=10) as followers:
            for follower in followers:
                found = [line.get("gap") or line["id"] for line in follower.first(2)]
                assert_equal(found, ["expired", kept], f"{follower.log.stem} without {topic}")


def expired_proofs_of_an_idle_chain_are_no_stall(cluster: Cluster) -> None:
    position = cluster.tick()
    cluster.delete_records(COMMITS[0], 1)
    with cluster.follow("events", position, patience_s=0.5) as followers:
        assert_equal([follower.first(1)[0].get("gap") for follower in followers], ["expired"] * 2)


def node_cannot_drop_a_rule_from_the_list(cluster: Cluster) -> None:
    """The liar leaves out a row. The honest node gives pages of one row."""

    def with_rows(select):
        def answer(target: str, accept: str) -> tuple:
            status, body = cluster.relay(target, accept)
            if status == 200 and target.startswith("/v1/subtrees/"):
                page = json.loads(body)
                body = json.dumps(page | {"rows": select(page["rows"])}).encode()
            return status, body

        return node(answer)

    with with_rows(lambda rows: rows[1:]) as liar, with_rows(lambda rows: rows[:1]) as honest:
        with cluster.follow("rules", "acme", [liar, honest]) as followers:
            expect_updates(followers, [("start", [BY_OPERATOR, BY_POLICY])])


def verdict_comes_with_its_event_although_one_node_lies(cluster: Cluster) -> None:
    position, other = cluster.tick(), cluster.decide(TICK)
    judged = cluster.decide(FINDING | {"entity_value": "203.0.113.8", "payload_text": "features"})
    cluster.cli("event", "judge", judged, "false-positive")

    def with_receipts(replace):
        return node(
            lambda target, accept: (replace if "/v1/events/" in target else cluster.relay)(target, accept)
        )

    with (
        with_receipts(lambda _, accept: cluster.relay(f"/v1/events/{other}", accept)) as swapping,
        with_receipts(lambda *_: (404, b"")) as hiding,
        with_receipts(lambda *_: (410, b"")) as pruned,
        with_receipts(lambda *_: (403, b"")) as forbidding,
    ):
        for nodes, event, lacks in (
            ([swapping, hiding, *cluster.addresses], ["203.0.113.8", "features"], ""),
            ([pruned], None, "expired"),
            ([forbidding], None, "forbidden"),
            ([swapping], None, "unknown"),
        ):
            with cluster.follow("verdicts", position, nodes) as followers:
                for follower in followers:
                    found = [follower.first(1)[0][name] for name in ("label", "id", "event", "lacks")]
                    assert_equal(found, ["false_positive", judged, event, lacks], follower.log.stem)

        with (
            with_receipts(lambda *_: (503, b"")) as busy,
            cluster.follow("verdicts", position, [hiding, busy, busy, busy]) as followers,
        ):
            for follower in followers:
                until("the error", lambda log=follower.log: "too few nodes answer" in log.read_text())


def verdict_about_an_event_of_another_tenant_is_no_label(cluster: Cluster) -> None:
    key, position = cluster.home / "beta.key", cluster.tick()
    cluster.cli("key", "create", key, "--open-keys")
    terms = ["--tenant", "beta", "--owner", "analyst", "--type", "Verdict.*", "--reason", "test"]
    cluster.cli("key", "register", f"{key}.pub", *terms, *cluster.administrators)
    judged = cluster.decide(TICK)
    verdict = TICK | {
        "type": "Verdict.Refute.v1",
        "resource": f"urn:cybermesh:event:{judged}",
        "tenant": "beta",
    }
    keys, seqs = open_key_file(str(key)), Seqs(f"{key}.seqs")
    settings, defaults = {"bootstrap.servers": BROKER}, {"network": "cybermesh"}
    cluster.decide(
        verdict, SignedProducer(settings, "ai.anomalies.v1", keys, seqs, lambda *_: 0, defaults=defaults)
    )
    with cluster.follow("verdicts", position) as followers:
        for follower in followers:
            found = [follower.first(1)[0][name] for name in ("label", "id", "event", "lacks")]
            assert_equal(found, ["refute", judged, None, "unknown"], follower.log.stem)


def false_offsets_and_unreadable_records_hide_no_event(cluster: Cluster) -> None:
    """For the resumed followers, the offsets that the last forgeries claim are inside the partition."""
    everywhere = [COMMITS, *(("control.events.v1", number) for number in range(PARTITIONS))]
    forgeries = (
        (everywhere, [at_delta(1_000_000)]),
        (everywhere, [UNREADABLE]),
        # This batch fills an answer, so no later record leads a client past it.
        ([COMMITS], [UNREADABLE, at_delta(1, bytes(1_048_480))]),
        ([COMMITS], [at_delta(-1)]),
        (everywhere, [at_delta(2)]),
        (everywhere, [at_delta(1), at_delta(2)]),
    )

    def expect_events(followers: list, ids: list) -> list:
        for follower in followers:
            # On a loaded machine, the bridge can be later than the patience.
            lines = follower.first(len(ids), lambda line: line.get("gap") != "stalled")
            assert_equal([line.get("gap") or line["id"] for line in lines], ids, follower.log.stem)
        return lines

    position, ids = cluster.tick(), [cluster.decide(TICK)]
    with cluster.follow("events", position, patience_s=5) as followers:
        expect_events(followers, ids)
        for partitions, batch in forgeries:
            for partition in partitions:
                write_batch(BROKER, partition, batch)
            ids.append(cluster.decide(TICK))
        lines = expect_events(followers, ids)
    with cluster.follow("events", lines[1]["position"], patience_s=0.5) as followers:
        expect_events(followers, ids[2:])


def node_reveals_the_changes_that_kafka_withholds(cluster: Cluster) -> None:
    position = cluster.tick()
    cluster.bridge.stop()
    with cluster.follow("rules", "acme", patience_s=0.5) as followers:
        expect_updates(followers, [("start", [BY_OPERATOR, BY_POLICY])])
        cluster.cli("rule", "lift", BY_OPERATOR[0], "--reason", "done")
        expect_updates(followers, [("start", [BY_OPERATOR, BY_POLICY]), ("stalled", [BY_POLICY])])
    with cluster.follow("events", position, patience_s=0.5) as followers:
        assert_equal([follower.first(1)[0].get("gap") for follower in followers], ["stalled"] * 2)


def main() -> int:
    """Runs all checks in order on one cluster and returns the exit code."""
    checks = (
        listed_rules_equal_their_changes,
        reads_do_not_grow_with_the_chain,
        oldest_position_gives_the_whole_history_without_a_gap,
        rules_are_right_without_old_commits_and_a_lift_differs_from_a_block,
        follower_that_was_away_too_long_starts_again_and_says_so,
        expired_proofs_and_records_are_reported_as_expired,
        expired_proofs_of_an_idle_chain_are_no_stall,
        node_cannot_drop_a_rule_from_the_list,
        verdict_comes_with_its_event_although_one_node_lies,
        verdict_about_an_event_of_another_tenant_is_no_label,
        false_offsets_and_unreadable_records_hide_no_event,
        node_reveals_the_changes_that_kafka_withholds,
    )
    heights = int(sys.argv[2]) if sys.argv[2:] else 200 if SHORT else 5000
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        return run_checks(
            checks, Cluster(os.path.abspath(f"{sys.argv[1]}/cybermesh"), Path(directory), stack, heights)
        )


if __name__ == "__main__":
    sys.exit(main())
