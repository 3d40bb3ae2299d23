"""Tests how the SDK follows rules, events and verdicts, with four validators, a bridge and Apache Kafka.

    scripts/kafka.sh run python follow_test.py DIRECTORY [HEIGHTS]      # the directory that contains `cybermesh`

The chain grows from 100 heights with records to HEIGHTS, by default 200, or 5,000 with FULL=1. The script prints one line
for each check, then `N passed, M failed`.
"""

import json
import os
import signal
import sys
import tempfile
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request

from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec

from clusters import Nodes
from cybermesh import OLDEST, Home, Seqs, SignedProducer, open_key_file
from cybermesh.records import COMMITS
from followers import Follower, client_home, follow, node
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
    """A cluster with its bridge and a detector."""

    def __init__(self, binary: str, directory: Path, stack: ExitStack, heights: int):
        policy = "--policy", "anomalies", "--producer", "detector:anomalies"
        options = "--broker", BROKER, "--partitions", PARTITIONS, *policy
        super().__init__(binary, directory / "cluster", directory, stack, True, options)
        self.heights, self.decided = heights, []
        self.admin = AdminClient({"bootstrap.servers": BROKER})
        env = os.environ | {"CYBERMESH_HOME": str(self.home / "bridge-1")}
        self.bridge = stack.enter_context(Process(directory / "bridge.log", [binary, "bridge"], env=env))
        topics = {"ai.anomalies.v1", "control.events.v1", "control.policy.v1", COMMITS[0]}
        self.bridge.until(
            "the topics", lambda: topics <= self.admin.list_topics(timeout=TIMEOUT_S).topics.keys()
        )
        self.producer, self.position = Home(str(self.home), {"log_level": 0}).producer(linger_ms=0), OLDEST

    @contextmanager
    def follow(self, call: str, argument: str, nodes: list | None = None, patience_s: float = TIMEOUT_S):
        with (
            client_home(*self.trust, BROKER, nodes or self.addresses) as home,
            follow(home, call, argument, patience_s) as follower,
        ):
            yield follower

    def decide(self, event: dict, producer=None) -> str:
        """Sends an event, waits for its outcome, and returns its id."""
        event_id = (producer or self.producer).send(event).result().hex()

        def is_decided() -> bool:
            with suppress(HTTPError):
                return bool(self.get(f"/v1/events/{event_id}", wait_ms=10_000))
            return False

        until("the outcome", is_decided)
        self.decided.append(event_id)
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


def expect_updates(follower: Follower, expected: list) -> None:
    """Compares the cause and the rules of the first updates."""
    lines = follower.first(len(expected))
    found = [(line["cause"], [rule[:7] for rule in line["rules"]]) for line in lines]
    assert_equal(found, expected)
    assert_equal([line["is_whole"] for line in lines], [cause != "change" for cause, _ in expected])


def listed_rules_equal_their_changes(cluster: Cluster) -> None:
    with cluster.follow("rules", "acme/edge") as follower:
        expect_updates(follower, [("start", [])])
        cluster.cli("rule", "deny", BY_OPERATOR[0], "--reason", "scanning", "--ttl", "12h")
        cluster.decide(FINDING | {"entity_value": BY_POLICY[0]})
        cluster.cli("rule", "deny", "203.0.113.4", "--reason", "elsewhere", "--scope", "acme/core")
        cluster.cli(
            "rule", "allow", OF_PATH[0], "--reason", "partner", "--scope", "acme/edge", "--ttl", "12h"
        )
        expect_updates(
            follower, [("start", []), *(("change", [rule]) for rule in (BY_OPERATOR, BY_POLICY, OF_PATH))]
        )
        changes = [line["rules"][0] for line in follower.first(4)[1:]]
    with cluster.follow("rules", "acme/edge") as follower:
        assert_equal(follower.first(1)[0]["rules"], changes)


def reads_do_not_grow_with_the_chain(cluster: Cluster) -> None:
    """The figures are the records before the first rule, and the commits records up to a change and up to a resumption."""
    figures = []
    for heights in (100, cluster.heights):
        cluster.grow_to(heights)
        position, address = cluster.tick(), f"198.51.100.{len(figures)}"
        with cluster.follow("rules", "acme") as follower:
            expect_updates(follower, [("start", [BY_OPERATOR, BY_POLICY])])
            cluster.cli("rule", "deny", address, "--reason", "new")
            first, change = follower.first(2)
        with cluster.follow("events", position) as follower:
            [resumed] = follower.first(1)
        cluster.cli("rule", "lift", address, "--reason", "done")

        assert_equal(resumed["event"][0], address, "the first event after the position")
        figures.append((first["fetched"], change["commits"], resumed["commits"]))
        print(f"{cluster.end_of(COMMITS)} commits records: {figures[-1]}")

    for before_rule, until_change, until_resumed in figures:
        # The usual figures are 0, 33 and 2, but the validators' reports can add heights at any time.
        assert_equal((before_rule, until_change <= 48, until_resumed <= 16), (0, True, True), str(figures))


def oldest_position_gives_the_whole_history_without_a_gap(cluster: Cluster) -> None:
    last = cluster.decide(TICK)
    with cluster.follow("events", OLDEST) as follower:
        follower.until("the newest event", lambda: last in follower.log.read_text())
        lines = follower.lines()
    ids, decided = [line.get("id") for line in lines], set(cluster.decided)
    sent = [line for line in lines if line.get("id") in decided]
    assert_same_list([line["id"] for line in sent], cluster.decided, "the test's events")
    assert_equal({line["outcome"] for line in sent}, {"event.applied"}, "their outcomes")
    assert_equal((None in ids, len(set(ids))), (False, len(ids)), "gaps, and distinct events")
    assert_equal(len(ids) > cluster.heights / 2, True, f"{len(ids)} events are the history")


def rules_are_right_without_old_commits_and_a_lift_differs_from_a_block(cluster: Cluster) -> None:
    cluster.delete_records(COMMITS[0], 1)
    with cluster.follow("rules", "acme") as follower:
        expected = [("start", [BY_OPERATOR, BY_POLICY])]
        expect_updates(follower, expected)
        cluster.cli("rule", "deny", "203.0.113.5", "--reason", "blocked")
        cluster.cli("rule", "lift", "203.0.113.5", "--reason", "resolved")
        cluster.cli("rule", "deny", "203.0.113.6", "--reason", "brief", "--ttl", "2s")
        until("the expiry", lambda: cluster.decide(TICK) and len(follower.lines()) >= 5)
        for address, ending, reason in (
            ("203.0.113.5", "", "blocked"),
            ("203.0.113.5", "lifted", "resolved"),
            ("203.0.113.6", "", "brief"),
            ("203.0.113.6", "expired", "brief"),
        ):
            expected.append(("change", [[address, "deny", ending, "acme", "requested", "", reason]]))
        expect_updates(follower, expected)


def follower_that_was_away_too_long_starts_again_and_says_so(cluster: Cluster) -> None:
    with cluster.follow("rules", "acme") as follower:
        follower.first(1)
        follower.child.send_signal(signal.SIGSTOP)
        # The answer to a waiting fetch can still carry this height.
        cluster.tick()
        cluster.cli("rule", "deny", "203.0.113.7", "--reason", "unseen")
        cluster.delete_records(COMMITS[0], 1)
        cluster.tick()
        follower.child.send_signal(signal.SIGCONT)

        unseen = ["203.0.113.7", "deny", "", "acme", "requested", "", "unseen"]
        expected = [("start", [BY_OPERATOR, BY_POLICY]), ("expired", [BY_OPERATOR, BY_POLICY, unseen])]
        expect_updates(follower, expected)
        cluster.cli("rule", "lift", "203.0.113.7", "--reason", "unseen")
        expect_updates(follower, [*expected, ("change", [[*unseen[:2], "lifted", *unseen[3:]]])])


def expired_proofs_and_records_are_reported_as_expired(cluster: Cluster) -> None:
    for topic, partitions in ((COMMITS[0], 1), ("control.events.v1", PARTITIONS)):
        position = cluster.tick()
        cluster.decide(TICK)
        cluster.delete_records(topic, partitions)
        kept = cluster.decide(TICK)
        # A follower waits its whole patience for the deleted record, because the decision is recent.
        with cluster.follow("events", position, patience_s=10) as follower:
            found = [line.get("gap") or line["id"] for line in follower.first(2)]
            assert_equal(found, ["expired", kept], f"without {topic}")


def expired_proofs_of_an_idle_chain_are_no_stall(cluster: Cluster) -> None:
    position = cluster.tick()
    cluster.delete_records(COMMITS[0], 1)
    with cluster.follow("events", position, patience_s=0.5) as follower:
        assert_equal(follower.first(1)[0].get("gap"), "expired")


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
        with cluster.follow("rules", "acme", [liar, honest]) as follower:
            expect_updates(follower, [("start", [BY_OPERATOR, BY_POLICY])])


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
            with cluster.follow("verdicts", position, nodes) as follower:
                found = [follower.first(1)[0][name] for name in ("label", "id", "event", "lacks")]
                assert_equal(found, ["false_positive", judged, event, lacks])

        with (
            with_receipts(lambda *_: (503, b"")) as busy,
            cluster.follow("verdicts", position, [hiding, busy, busy, busy]) as follower,
        ):
            until("the error", lambda: "too few nodes answer" in follower.log.read_text())


def approval_and_rejection_label_the_proposal_and_spare_the_reputation(cluster: Cluster) -> None:
    position, proposal = cluster.tick(), FINDING | {"type": "Policy.Proposed.v1"}
    addresses = ["203.0.113.30", "203.0.113.31"]
    approved, rejected = (cluster.decide(proposal | {"entity_value": address}) for address in addresses)

    pending = cluster.cli("rule", "list", "--pending")["pending_rules"]
    [first] = (rule["id"] for rule in pending if rule["rule"]["value"] == addresses[0])
    cluster.cli("rule", "approve", addresses[0], "--id", first)
    # The first lift ends a rule that is active by now, so it rejects nothing.
    for address in addresses:
        cluster.cli("rule", "lift", address, "--reason", "test")

    with cluster.follow("verdicts", position) as follower:
        labels = [(line["label"], line["id"], line["event"][0]) for line in follower.first(2)]
    assert_equal(labels, [("approve", approved, addresses[0]), ("reject", rejected, addresses[1])])
    [detector] = (key for key in cluster.cli("gateway", "list")["detectors"] if key["name"] == "detector")
    assert_equal((detector["activity"]["refuted"], detector["conduct_bp"]), (0, 10_000))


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
    with cluster.follow("verdicts", position) as follower:
        found = [follower.first(1)[0][name] for name in ("label", "id", "event", "lacks")]
        assert_equal(found, ["refute", judged, None, "unknown"])


def false_offsets_and_unreadable_records_hide_no_event(cluster: Cluster) -> None:
    """For the resumed follower, the offsets that the last forgeries claim are inside the partition."""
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

    def expect_events(follower: Follower, ids: list) -> list:
        # On a loaded machine, the bridge may take longer than the follower's timeout.
        lines = follower.first(len(ids), lambda line: line.get("gap") != "stalled")
        assert_equal([line.get("gap") or line["id"] for line in lines], ids)
        return lines

    position, ids = cluster.tick(), [cluster.decide(TICK)]
    with cluster.follow("events", position, patience_s=5) as follower:
        expect_events(follower, ids)
        for partitions, batch in forgeries:
            for partition in partitions:
                write_batch(BROKER, partition, batch)
            ids.append(cluster.decide(TICK))
        lines = expect_events(follower, ids)
    with cluster.follow("events", lines[1]["position"], patience_s=0.5) as follower:
        expect_events(follower, ids[2:])


def node_reveals_the_changes_that_kafka_withholds(cluster: Cluster) -> None:
    position = cluster.tick()
    cluster.bridge.stop()
    with cluster.follow("rules", "acme", patience_s=0.5) as follower:
        expect_updates(follower, [("start", [BY_OPERATOR, BY_POLICY])])
        cluster.cli("rule", "lift", BY_OPERATOR[0], "--reason", "done")
        expect_updates(follower, [("start", [BY_OPERATOR, BY_POLICY]), ("stalled", [BY_POLICY])])
    with cluster.follow("events", position, patience_s=0.5) as follower:
        assert_equal(follower.first(1)[0].get("gap"), "stalled")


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
        approval_and_rejection_label_the_proposal_and_spare_the_reputation,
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
