"""Tests the SDK's choice of nodes, with a chain in memory and four fake nodes.

    python failover_test.py

The script prints one line for each check, then `N passed, M failed`.
"""

import json
import logging
import os
import sys
import time
from base64 import b64encode
from contextlib import ExitStack, closing, contextmanager
from copy import deepcopy
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Event, Thread
from unittest.mock import patch
from urllib.parse import urlsplit

from chains import Chain
from cybermesh import Home, Reader, Refusal, cbor, follow_stream, messages, trees
from cybermesh.bundle import sign_bundle
from cybermesh.cluster import Cluster, _floors
from cybermesh.decided import _fetch
from cybermesh.event_json import event_from_fields
from cybermesh.events import SignedEvent
from cybermesh.hashes import ZERO, sha256
from cybermesh.keyring import from_seeds
from cybermesh.limits import READER_KEY_BYTES
from cybermesh.state import EMPTY, leaf_hash, subtree_of
from followers import client_home
from kafka_test import _mock_broker
from support import TIMEOUT_S, assert_equal, assert_in, free_port, run, run_checks

KEYS = from_seeds("producer", [bytes([1]) * 32, bytes([2]) * 32])
FINDING = {
    "type": "Anomaly.Detected.v1",
    "network": "lab",
    "tenant": "acme",
    "seq": 1,
    "payload_text": "scan",
}
FINDING |= {"entity_kind": "ip", "entity_value": "198.51.100.7", "confidence_bp": 9000}
BUNDLE = messages.Bundle.FromString(sign_bundle([event_from_fields(FINDING, KEYS.key_list.kid())], KEYS))
SIGNED = messages.SignedEvent(event=BUNDLE.events[0], nonce=BUNDLE.nonces, signatures=BUNDLE.signatures)
JUDGED = SignedEvent.read(SIGNED.SerializeToString())
HEIGHT = 100
BROKER_CLIENT, BROKER = _mock_broker()


def encoded(value) -> str:
    return b64encode(cbor.encode(value)).decode()


class FakeNode:
    """A node whose rows contain its height, so that a result shows which state it came from.

    `fault` is `down`, `silent`, `dripping`, `corrupting` or an HTTP status. `clock_s` is how far its clock is ahead of ours.
    """

    def __init__(self, fault=None, height=HEIGHT, age_s=0, clock_s=0, chain=None):
        self.fault, self.height, self.age_s, self.clock_s = fault, height, age_s, clock_s
        self.chain, self.requests, self.url = chain or Chain(), 0, ""

    def decide(self, **roots) -> tuple:
        chain = deepcopy(self.chain)
        chain.height = self.height - 1
        return chain.decide(time_us=int((time.time() + self.clock_s - self.age_s) * 1e6), **roots)

    def row(self, key: bytes, value: bytes | None) -> dict:
        """Proves a state that has this row and no other."""
        subtree, entry, tenant_root = subtree_of(key), None, EMPTY
        if value:
            entry = [leaf_hash(sha256(key), sha256(value)), 1, ZERO]
            tenant_root = leaf_hash(sha256(subtree), sha256(entry[0] + (1).to_bytes(8) + ZERO))
        decision, certificate = self.decide(state_root=leaf_hash(sha256(subtree[1:-1]), sha256(tenant_root)))

        if self.fault == "corrupting":
            value, entry = b"forged", None
        proof = {"decision": encoded(decision), "certificate": encoded(certificate), "newer": ""}
        row = [1, self.height, key, value, None, [], [entry, None, [], []]]
        return {"proof": {"decision": proof, "rows": [encoded(row)]}}

    def receipt(self) -> bytes:
        covered = [0, 0, 1, [1, [JUDGED.event.id, JUDGED.nonce, JUDGED.seal.hash()]]]
        decision, certificate = self.decide(tx_root=trees.leaf_hash(cbor.encode(covered)))
        leaf = [0, 0, 2 if self.fault == "corrupting" else 1, [1, SIGNED.SerializeToString()]]
        return cbor.encode([1, self.chain.head, [], leaf, [], decision, [1, certificate]])

    def answer(self, target: str) -> dict | bytes:
        match urlsplit(target).path.split("/")[2:]:
            case ["genesis", "head"]:
                return cbor.encode(self.chain.head)
            case ["epoch-changes"]:
                return {
                    "epoch_changes": list(map(encoded, self.chain.epoch_changes[int(target.split("=")[1]) :]))
                }
            case ["state", "stream", *_]:
                return self.row(b"\x08acme\0" + bytes(36), cbor.encode([0, self.height]))
            case ["state", "reader", _]:
                period = [0, 2**50, bytes([self.height]) * READER_KEY_BYTES]
                return self.row(b"\x27acme\0soc", cbor.encode(["soc", self.height, [period]]))
            case ["state", "heads", _]:
                return self.row(b"\x11*\0\0\x03", None)
            case ["subtrees", *_]:
                return {"entry": encoded([None, None, [], []]), "rows": []}
            case ["events", "stream"]:
                data = b"{" if self.fault == "corrupting" else b"{}"
                return b"id: %d-0\ndata: %s\n\n" % (self.height, data)
            case _:
                return self.receipt()

    @contextmanager
    def serving(self):
        node, ended = self, Event()

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                node.requests += 1
                if node.fault == "silent":
                    ended.wait()
                    return
                self.send_response_only(node.fault if isinstance(node.fault, int) else 200)
                self.send_header("Date", formatdate(time.time() + node.clock_s, usegmt=True))
                self.end_headers()
                if node.fault == "dripping":
                    self.drip(b" ")
                elif node.age_s and self.path == "/v1/events/stream":
                    self.drip(b": alive\nid: %d-4294967295\n\n" % node.height)
                body = node.answer(self.path)
                self.wfile.write(body if isinstance(body, bytes) else json.dumps(body).encode())

            def drip(self, data: bytes) -> None:
                deadline = time.monotonic() + TIMEOUT_S
                while time.monotonic() < deadline and not ended.wait(0.05):
                    self.wfile.write(data)

        with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
            # The client hangs up on nodes that it no longer needs.
            server.handle_error = lambda *_: None
            self.url = f"http://127.0.0.1:{free_port() if self.fault == 'down' else server.server_port}"
            Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
            try:
                yield
            finally:
                ended.set()
                server.shutdown()


@contextmanager
def client_of(*nodes: FakeNode):
    """Yields a `Home` as in a new process, and its warnings. Healthy nodes fill the list up to four."""
    nodes, warnings = [*nodes, *(FakeNode() for _ in range(4 - len(nodes)))], []
    # On a loaded machine a healthy node can take over 1 s, so only the tests of silent nodes run with the hedge.
    hedge = (
        {} if any(node.fault == "silent" for node in nodes) else {"HEDGE_S": TIMEOUT_S, "TURN_S": TIMEOUT_S}
    )
    with ExitStack() as stack:
        for node in nodes:
            stack.enter_context(node.serving())
        directory = stack.enter_context(client_home(*Chain().trust, BROKER, [node.url[7:] for node in nodes]))
        endpoints = directory / "endpoints.json"
        endpoints.write_text(json.dumps(json.loads(endpoints.read_text()) | {"producer": {"tenant": "acme"}}))

        stack.enter_context(patch.dict(_floors, clear=True))
        stack.enter_context(patch.multiple("cybermesh.cluster", SLOW_S=TIMEOUT_S, **hedge))
        stack.enter_context(patch("cybermesh.streams.FRESH_S", 0.5))
        record = lambda entry: warnings.append(entry.getMessage())
        stack.enter_context(patch.object(logging.getLogger("cybermesh"), "handle", record))
        yield Home(str(directory), {"log_level": 0}), warnings


def highest(home: Home) -> int:
    return home.highest(bytes(32), 0)


def reader_key(home: Home) -> int:
    cipher = Reader("soc", "acme", home.chain, home.nodes).cipher_for(event_from_fields(FINDING, bytes(32)))
    return cipher.args[1][0]


def first_rules(home: Home):
    with closing(home.rules("*")) as updates:
        return next(updates)


def rules(home: Home) -> int:
    return first_rules(home).height


def judged_event(home: Home) -> int | str:
    event, lacks = _fetch(Cluster(home.nodes, chain=home.chain), JUDGED.event.id, "acme")
    return lacks or event.payload == b"scan" and HEIGHT


def stream(home: Home) -> int:
    with closing(follow_stream(home.nodes, "/v1/events/stream")) as messages:
        return int(next(messages).id.removesuffix("-0"))


def error_of(operation, home: Home) -> str:
    try:
        return f"no error, but {operation(home)}"
    except (OSError, Refusal) as error:
        return str(error)


OPERATIONS = highest, reader_key, rules, judged_event, stream
# The first node, and a part of the reason for which it is skipped.
FAULTS = (
    ({"fault": "down"}, "Connection refused"),
    ({"fault": "silent"}, "too slow"),
    ({"fault": "corrupting"}, ""),
    ({"fault": 400}, "400"),
    ({"fault": 403}, "403"),
    ({"fault": 503}, "503"),
    ({"height": 90, "age_s": 20}, ""),
    ({"height": 90, "age_s": 90}, ""),
)


def faulty_first_node_changes_no_result_and_is_named_once() -> None:
    for operation in OPERATIONS:
        for fault, reason in FAULTS:
            first, case = FakeNode(**fault), f"{operation.__name__} with {fault}"
            # A receipt can't get old.
            if first.age_s and operation is judged_event:
                continue
            with client_of(first) as (home, warnings):
                assert_equal(operation(home), HEIGHT, case)
            named = [line for line in warnings if line.startswith(f"skipped {first.url} (")]
            assert_equal([reason in line for line in named], [True], f"{case}: {warnings}")


def healthy_read_costs_one_node() -> None:
    for operation in OPERATIONS:
        nodes = [FakeNode() for _ in range(4)]
        with client_of(*nodes) as (home, warnings):
            assert_equal(operation(home), HEIGHT)
        found = [node.requests > 0 for node in nodes], warnings
        assert_equal(found, ([True, False, False, False], []), operation.__name__)


def skipped_node_moves_to_the_end() -> None:
    first = FakeNode(503)
    with client_of(first) as (home, _):
        assert_equal((highest(home), highest(home), first.requests), (HEIGHT, HEIGHT, 1))


def fresh_answer_below_the_floor_or_dated_ahead_is_not_enough() -> None:
    first = FakeNode()
    with client_of(first) as (home, _):
        assert_equal(highest(home), HEIGHT)
        first.height = 99
        assert_equal(reader_key(home), HEIGHT, "below the floor")
    with client_of(FakeNode(height=99, age_s=-30)) as (home, _):
        assert_equal(highest(home), HEIGHT, "dated ahead")


def newest_of_three_outlasts_two_stale_nodes() -> None:
    stale = [FakeNode(height=height, age_s=20) for height in (98, 99)]
    with client_of(*stale, FakeNode(503), FakeNode()) as (home, _):
        assert_equal(highest(home), HEIGHT)


def second_history_of_retired_keys_is_discarded() -> None:
    true, forged = Chain(), Chain()
    true.change_epoch("second", 1)
    forged.change_epoch("thief", 1)
    nodes = FakeNode(height=200, age_s=20, chain=forged), FakeNode(chain=true), FakeNode(chain=true)
    with client_of(*nodes, FakeNode("down")) as (home, warnings):
        assert_equal((highest(home), highest(home)), (HEIGHT, HEIGHT))
    assert_in("other nodes prove different epoch changes", warnings[0], "the warning")


def stopped_chain_gives_old_rules_but_no_old_keys_or_numbers() -> None:
    with client_of(*(FakeNode(age_s=600) for _ in range(4))) as (home, warnings):
        update = first_rules(home)
        assert_equal((update.height, update.stale_s // 100), (HEIGHT, 6))
        assert_in("the chain may have stopped", warnings[0], "the warning")
        for operation in (highest, reader_key):
            assert_in("the newest state is 6", error_of(operation, home), operation.__name__)

    for down, is_marked in ((1, False), (2, True)):
        with client_of(*(FakeNode("down" if index < down else None, age_s=16) for index in range(4))) as (
            home,
            _,
        ):
            assert_equal(first_rules(home).stale_s > 0, is_marked, f"a pause of 16 s with {down} nodes down")


def wrong_clock_is_reported_only_if_two_nodes_agree() -> None:
    for clock_s, words in ((650, "s behind the nodes"), (-650, "s ahead of the nodes")):
        with client_of(*(FakeNode(clock_s=clock_s) for _ in range(4))) as (home, warnings):
            assert_equal(first_rules(home).stale_s, 0)
        assert_equal([words in line for line in warnings], [True], str(warnings))

    # One node dates its reply back, to pass an old state off as recent.
    nodes = FakeNode(clock_s=-600), FakeNode(age_s=600), FakeNode(age_s=600), FakeNode("down")
    with client_of(*nodes) as (home, warnings):
        assert_equal(first_rules(home).stale_s // 100, 6)
    assert_equal([line for line in warnings if "clock" in line], [])


def date_headers_cannot_make_old_keys_recent() -> None:
    with client_of(*(FakeNode(clock_s=-600) for _ in range(4))) as (home, _):
        for operation in (highest, reader_key):
            assert_in("this machine's clock is ahead", error_of(operation, home), operation.__name__)


def three_refusals_of_the_credential_do_not_wait_for_a_silent_node() -> None:
    expected = {highest: "HTTP status 403", judged_event: "no error, but forbidden", stream: "HTTP Error 403"}
    for operation, words in expected.items():
        with client_of(FakeNode("silent"), *(FakeNode(403) for _ in range(3))) as (home, _):
            error = error_of(operation, home)
        assert_in(words, error, operation.__name__)
        assert_equal("timed out" in error, False, error)


def silent_and_dripping_nodes_time_out() -> None:
    for fault in ("silent", "dripping"):
        with (
            client_of(*(FakeNode(fault) for _ in range(4))) as (home, _),
            patch("cybermesh.nodes.WAIT_S", 0.3),
        ):
            assert_equal(error_of(highest, home).count("timed out"), 4, fault)


def directory_of_another_cluster_is_named() -> None:
    other = Chain("other")
    for operation in (highest, reader_key, rules, judged_event):
        with client_of(*(FakeNode(chain=other) for _ in range(4))) as (home, _):
            assert_in(
                "this directory belongs to another cluster;", error_of(operation, home), operation.__name__
            )
    with client_of(*(FakeNode(401) for _ in range(4))) as (home, _):
        assert_in("or this directory belongs to another cluster", error_of(highest, home), "an unknown token")
    with client_of(FakeNode(chain=other), *(FakeNode(503) for _ in range(3))) as (home, _):
        assert_equal("belongs to" in error_of(highest, home), False, "the word of one node")


def hung_node_does_not_keep_the_process_alive() -> None:
    """The stream's request to the silent node would outlast the test's timeout."""
    script = f"""
from cybermesh import Home, streams
streams.SILENCE_S = {2 * TIMEOUT_S}
print(next(streams.follow_stream(Home().nodes, "/v1/events/stream")).id)
"""
    with client_of(FakeNode("silent")) as (home, _):
        output = run([sys.executable, "-c", script], env=os.environ | {"CYBERMESH_HOME": str(home.directory)})
    assert_equal(output, "100-0\n")


def main() -> int:
    """Runs every check and returns the exit code."""
    checks = (
        faulty_first_node_changes_no_result_and_is_named_once,
        healthy_read_costs_one_node,
        skipped_node_moves_to_the_end,
        fresh_answer_below_the_floor_or_dated_ahead_is_not_enough,
        newest_of_three_outlasts_two_stale_nodes,
        second_history_of_retired_keys_is_discarded,
        stopped_chain_gives_old_rules_but_no_old_keys_or_numbers,
        wrong_clock_is_reported_only_if_two_nodes_agree,
        date_headers_cannot_make_old_keys_recent,
        three_refusals_of_the_credential_do_not_wait_for_a_silent_node,
        silent_and_dripping_nodes_time_out,
        directory_of_another_cluster_is_named,
        hung_node_does_not_keep_the_process_alive,
    )
    return run_checks(checks)


if __name__ == "__main__":
    sys.exit(main())
