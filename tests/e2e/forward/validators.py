"""Four real validators, a producer, and the nodes' own account of the records that they decided."""

import json
import os
import time
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from itertools import count
from pathlib import Path
from threading import Thread

import clusters
from cybermesh.bundle import sign_bundle
from cybermesh.consensus import Decision, EpochChange
from cybermesh.epochs import KnownEpochs
from cybermesh.events import event_id as id_of
from cybermesh.event_json import event_from_fields
from cybermesh.genesis import open_genesis
from cybermesh.key_file import open_key_file
from cybermesh.nodes import from_base64, proven_decision
from cybermesh.schema import decode_canonical
from cybermesh.state import EntryProof, SubtreeList
from cybermesh.streams import follow_stream
from support import TIMEOUT_S, assert_equal, position_of, until

EVENTS = "control.events.v1"
TOPICS = [
    f"control.{name}.v1" for name in ("audit", "dlq", "events", "evidence", "policy", "reputation", "agents")
]
PRODUCERS = ("det-1", "det-2", "gateway-1", "gateway-2", "gateway-3")
SENDERS = 16


class Cluster(clusters.Nodes):
    """A cluster without Kafka, because the forwarder needs none.

    The scenarios stop nodes and change their files, so `cybermesh dev`, which restarts nodes, cannot run this chain.
    """

    def __init__(
        self, binary: str, home: Path, logs: Path, stack: ExitStack, start: bool = True, init: tuple = ()
    ):
        producers = [word for name in PRODUCERS for word in ("--producer", name)]
        super().__init__(binary, home, logs, stack, start, (*producers, *init))
        self.keys = {name: open_key_file(str(home / f"producers/{name}.key")) for name in PRODUCERS[:2]}
        self.seqs, self.sent = {name: count(1) for name in self.keys}, 0
        self.decisions, self.decided, self.outcomes, self.following = [], {}, {}, False

    def height(self) -> int:
        return self.get("/v1/status")["certified"]

    def cpu_s(self) -> float:
        """Returns the user and system time of all nodes."""
        fields = [
            Path(f"/proc/{node.child.pid}/stat").read_text().rpartition(")")[2].split() for node in self.nodes
        ]
        return sum(int(one[11]) + int(one[12]) for one in fields) / os.sysconf("SC_CLK_TCK")

    def sign(self, producer: str = "det-1", data=None, **fields) -> tuple[str, bytes]:
        """Returns the id of a finding, and its bundle of one."""
        keys = self.keys[producer]
        seq = next(self.seqs[producer])
        fields = {
            "type": "Anomaly.Detected.v1",
            "network": "cybermesh",
            "tenant": "acme",
            "seq": seq,
            "entity_kind": "ip",
            "entity_value": f"11.1.0.{seq % 100}",
            "severity_id": 2,
            "confidence_bp": 1000,
            "content_type": "application/json",
            "payload_text": json.dumps({"number": seq} if data is None else data),
        } | fields
        event = event_from_fields(fields, keys.key_list.kid())
        return id_of(event.SerializeToString()).hex(), sign_bundle([event], keys)

    def submit(self, events: list, rate: float = 400) -> dict:
        """Posts signed events to all nodes in turn, and returns for each id the time at which the event was due."""
        begun = time.monotonic()
        due = {event_id: begun + index / rate for index, (event_id, _) in enumerate(events)}

        def post_share(first: int) -> None:
            with closing(
                HTTPConnection(self.addresses[first % len(self.nodes)], timeout=TIMEOUT_S)
            ) as connection:
                for event_id, signed in events[first::SENDERS]:
                    time.sleep(max(0, due[event_id] - time.monotonic()))
                    until("a node admits the event", lambda: _post(connection, signed))
                    self.sent += 1

        with ThreadPoolExecutor(SENDERS) as pool:
            list(pool.map(post_share, range(min(SENDERS, len(events)))))
        return due

    def apply(self, events: list) -> int:
        """Submits signed events, and returns the height at which the last one was applied."""
        return self.applied(self.submit(events))

    def load(self, events: int) -> int:
        return self.apply([self.sign() for _ in range(events)])

    def applied(self, event_ids) -> int:
        self._follow()
        until("the outcomes of the events", lambda: all(one in self.outcomes for one in event_ids))
        assert_equal(
            {self.outcomes[one]["outcome"]["code"] for one in event_ids}, {"event.applied"}, "outcomes"
        )
        return max(self.outcomes[one]["height"] for one in event_ids)

    def records(self, height: int, topic: str | None = None) -> dict:
        """Returns the records up to a height by id, in order. The decisions tell how many records each height has."""
        self._follow()
        until(f"decision {height}", lambda: len(self.decisions) >= height)
        ids = [
            f"{one.height}-{index}" for one in self.decisions[:height] for index in range(one.outbox.count)
        ]
        until("the records in the node's streams", lambda: all(one in self.decided for one in ids))
        return {one: self.decided[one] for one in ids if topic in (None, self.decided[one]["topic"])}

    def record_of(self, event_id: str) -> str:
        """Returns the id of an applied event's record."""
        return next(
            key
            for key, one in self.records(self.applied([event_id]), EVENTS).items()
            if one["id"] == event_id
        )

    def first_record(self, topic: str) -> dict | None:
        self._follow()
        return next((one for one in list(self.decided.values()) if one["topic"] == topic), None)

    def epochs(self) -> KnownEpochs:
        """Returns the validator sets, as the kit verifies them from the genesis hash."""
        changes = self.get("/v1/epoch-changes", from_epoch=0)["epoch_changes"]
        return KnownEpochs(
            open_genesis(*self.trust).committee, [from_base64(EpochChange, one) for one in changes], None
        )

    def proven_decision(self, height: int) -> Decision:
        """Returns a decision, as the kit verifies it from the genesis hash."""
        return proven_decision(self.epochs(), self.trust[1], self.get(f"/v1/decisions/{height}")["proof"])

    def proven_rules(self, lowest: int) -> tuple[int, dict]:
        """Returns a height from `lowest` on with all its rules, as the kit verifies them from the genesis hash."""
        until(f"the certificate of height {lowest}", lambda: self.height() >= lowest)
        decision, rules = self.proven_decision(self.height()), {}
        for scope in ("*", "acme"):
            path = f"/v1/subtrees/rules/{scope}"
            entry = from_base64(EntryProof, self.get(path, height=decision.height)["entry"])
            rows = SubtreeList(f"\x0b{scope}\0".encode(), entry, decision.state_root)
            while wanted := rows.wanted():
                page = self.get(path, height=decision.height, **{"from": wanted.hex()})["rows"]
                rows.add([(b64decode(row["key"]), b64decode(row["value"])) for row in page])
            rules |= rows.finish()
        return decision.height, rules

    def _follow(self) -> None:
        """Starts to read the node's streams. A cluster that never needs them, as in the benchmark, has no such load."""
        if self.following:
            return
        self.following, nodes = True, self.urls[:1]

        def read_decisions() -> None:
            for message in follow_stream(nodes, "/v1/decisions/stream", last="0-4294967295"):
                self.decisions.append(
                    decode_canonical(Decision, b64decode(message.data["proof"]["decision"]))
                )

        def read_records(topic: str) -> None:
            for message in follow_stream(
                nodes, f"/v1/records/stream?proof=false&topic={topic}", last="0-4294967295"
            ):
                assert_equal(position_of(message.id)[0], message.data["height"], "the height in an id")
                self.decided[message.id] = message.data
                if topic == EVENTS:
                    self.outcomes.setdefault(message.data["id"], message.data)

        Thread(target=read_decisions, daemon=True).start()
        for topic in TOPICS:
            Thread(target=read_records, args=(topic,), daemon=True).start()


def _post(connection: HTTPConnection, signed: bytes) -> bool:
    """Returns false if the node asks the client to try again."""
    connection.request("POST", "/v1/events", signed, {"content-type": "application/octet-stream"})
    answer = connection.getresponse()
    body = answer.read()
    if answer.status not in (200, 202, 429, 503):
        raise AssertionError(f"the node refused an event: {body!r}")
    return answer.status < 300
