"""Tests encrypted payloads against `cybermesh dev`. Rust and Python each open the ciphertexts of both.

    python encryption_test.py DIRECTORY      # the directory that contains the `cybermesh` binary

The script prints one line for each check, then `N passed, M failed`.
"""

import json
import sqlite3
import sys
import time
from base64 import b64decode, b64encode
from contextlib import closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from pathlib import Path
from threading import Thread
from types import SimpleNamespace
from unittest.mock import patch

import clusters
from cybermesh import OLDEST, Home, Reader, ReaderKeys, Refusal, Seqs, SignedProducer, open_key_file
from cybermesh.bundle import Bundle, sign_bundle
from cybermesh.consensus import Decision
from cybermesh.events import decode_event
from cybermesh.event_json import event_from_fields
from cybermesh.hashes import sha256
from cybermesh.messages import Event
from cybermesh.nodes import from_base64
from support import assert_equal, open_url, run, run_checks, until

MARKER = "only-the-reader-sees-this"
FINDING = {"type": "Anomaly.Detected.v1", "network": "cybermesh", "tenant": "acme", "confidence_bp": 100}
FINDING |= {"entity_kind": "ip", "entity_value": "198.51.100.7", "payload_text": MARKER}
DAY_MS = 86_400_000
LANGUAGES = ("rust", "python")


class Cluster(clusters.Cluster):
    """A cluster with the reader `soc`, whose keys last for two days, and an API key that may only submit."""

    def __init__(self, binary: str, home: Path):
        super().__init__(binary, home)
        self.key, self.seqs = home / "producers/edge-1.key", count(1)
        self.settings = {"bootstrap.servers": self.endpoints["brokers"][0], "log_level": 0}
        (home / "passphrase").write_text("four words that two implementations know\n")
        self.passphrase = "--passphrase-file", home / "passphrase"
        self.cli(
            "key",
            "create",
            home / "soc.key",
            "--role",
            "reader",
            "--periods",
            2,
            "--days",
            2,
            *self.passphrase,
        )
        self.cli("key", "create", home / "other.key", "--role", "reader", "--periods", 1, *self.passphrase)
        self.govern("key", "register", "--reader", "soc", home / "soc.key.pub")
        self.govern("auth", "register", "kit", "--role", "producer", "--out", home / "kit")
        self.token = (home / "kit/client.token").read_text().strip()

    def govern(self, *arguments) -> None:
        """Makes a change, and waits until every node has it."""
        self.cli(*arguments, "--tenant", "acme", *self.administrators, cwd=self.home)
        height = max(self.heights())
        until("all nodes have the change", lambda: min(self.heights()) >= height)

    def heights(self) -> list:
        return [self.get("/v1/status", node)["certified"] for node in range(len(self.urls))]

    def reader(self, name: str = "soc", nodes=None) -> Reader:
        return Reader(name, "acme", self.trust[1], nodes or self.urls, token=self.token)

    def reader_keys(self, name: str = "soc") -> ReaderKeys:
        return ReaderKeys(str(self.home / f"{name}.key"), (self.home / "passphrase").read_text().strip())

    def sign(self, language: str, reader: str = "soc") -> Path:
        """Returns the file of a bundle with one encrypted event."""
        seq, genesis, node = next(self.seqs), self.endpoints["genesis"], self.urls[0]
        draft, out = self.home / "draft.json", self.home / f"{seq}.bin"
        draft.write_text(json.dumps(FINDING | {"stream": 100, "seq": seq}))
        common = "--key", self.key, "--out", out, "--encrypt-for", reader
        command = {
            "rust": [self.binary, "event", "sign", draft, *common],
            "python": [
                sys.executable,
                "-m",
                "cybermesh",
                "sign-event",
                "--event",
                draft,
                *common,
                "--node",
                node,
                "--genesis",
                genesis,
            ],
        }
        run(command[language], env=self.env | {"CYBERMESH_TOKEN": self.token})
        return out

    def opened(self, language: str, file: Path, reader: str = "soc") -> str:
        """Returns the payload of a decided bundle, or the code of the refusal."""
        key = self.home / f"{reader}.key"
        event = Bundle.decode(file.read_bytes()).events[0].event
        if language == "python":
            return result_of(lambda: self.reader_keys(reader).decrypt(event.encoded).decode())
        why = (
            self.binary,
            "--output",
            "json",
            "event",
            "show",
            event.id.hex(),
            "--reader-key",
            key,
            *self.passphrase,
        )
        output = run(["sh", "-c", '"$@" 2>&1; echo "exit $?"', "sh", *why], env=self.env)
        if output.endswith("exit 6\n") and "payload.unreadable" in output:
            return "payload.unreadable"
        return MARKER if output.endswith("exit 0\n") and f'"{MARKER}"' in output else output


def result_of(action):
    try:
        return action()
    except Refusal as refusal:
        return refusal.code


def recipient(reader: Reader, **fields):
    """Returns the hash of the key that the reader selects for an event, or the code of the refusal."""
    event = event_from_fields(FINDING | {"seq": 1} | fields, bytes(32))
    return result_of(lambda: reader.cipher_for(event)(event) or event.encryption.recipient)


def recipients_in(file: Path) -> list:
    return [sha256(bytes.fromhex(period["key"])) for period in json.loads(file.read_text())["periods"]]


def after(proof: dict, seconds: float):
    """Stops both clocks of the kit's readers some time after the decision of a proof."""
    now = from_base64(Decision, proof["decision"]["decision"]).time_us / 1e6 + seconds
    return patch("cybermesh.readers.time", SimpleNamespace(time=lambda: now, monotonic=lambda: now))


@contextmanager
def lying_node(cluster: Cluster, forge):
    """Yields the address of a node that passes each true proof of a row through `forge`."""

    class Proxy(BaseHTTPRequestHandler):
        def do_GET(self):
            with open_url(cluster.urls[0] + self.path) as answer:
                body = answer.read()
            if "/state/" in self.path:
                body = json.dumps({"proof": forge(json.loads(body)["proof"])}).encode()
            self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + body)

    with ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def proof_of(cluster: Cluster, name: str) -> dict:
    return cluster.get(f"/v1/state/reader/{name}", tenant="acme", proof="true")["proof"]


def each_language_opens_the_ciphertexts_of_all(cluster: Cluster) -> None:
    for author in LANGUAGES:
        file = cluster.sign(author)
        assert_equal(MARKER.encode() in file.read_bytes(), False, f"clear text in the bundle of {author}")
        cluster.cli("event", "send", file)
        for opener in LANGUAGES:
            assert_equal(cluster.opened(opener, file), MARKER, f"from {author} to {opener}")
    for opener in LANGUAGES:
        assert_equal(cluster.opened(opener, file, "other"), "payload.unreadable", f"a wrong key in {opener}")


def no_language_opens_a_changed_or_moved_ciphertext(cluster: Cluster) -> None:
    signed = (Bundle.decode(cluster.sign("python").read_bytes()).events[0] for _ in range(2))
    changed, moved = (Event.FromString(each.event.encoded) for each in signed)
    changed.payload = bytes([changed.payload[0] ^ 1]) + changed.payload[1:]
    changed.content_sha256, moved.stream = sha256(changed.payload), moved.stream + 1
    for event in (changed, moved):
        file = cluster.home / "forged.bin"
        file.write_bytes(sign_bundle([event], open_key_file(cluster.key)))
        cluster.cli("event", "send", file)
        for opener in LANGUAGES:
            assert_equal(cluster.opened(opener, file), "payload.unreadable", opener)


def no_language_signs_for_an_unknown_reader(cluster: Cluster) -> None:
    for author in LANGUAGES:
        bundles, output = set(cluster.home.glob("*.bin")), ""
        try:
            cluster.sign(author, "nobody")
        except AssertionError as failure:
            output = str(failure)
        assert_equal("reader.no_key" in output, True, f"the refusal of {author}: {output}")
        assert_equal(set(cluster.home.glob("*.bin")), bundles, f"the bundles after {author}")


def producer_stores_and_sends_only_ciphertexts(cluster: Cluster) -> None:
    file, keys = cluster.home / "kit.seqs", open_key_file(cluster.key)

    def producer_for(name: str) -> SignedProducer:
        return SignedProducer(
            cluster.settings,
            "ai.anomalies.v1",
            keys,
            Seqs(str(file)),
            lambda *_: 0,
            2000,
            cluster.reader(name),
        )

    assert_equal(result_of(lambda: producer_for("nobody").send(FINDING)), "reader.no_key")
    producer = producer_for("soc")
    assert_equal(result_of(lambda: producer.send(FINDING | {"payload_text": "x" * 1000})), "event.too_large")
    # A failed write leaves its events gathered, and the next write must not encrypt them twice.
    with (
        patch("cybermesh.producer.threading.Timer"),
        patch.object(producer, "due", float("inf")),
    ):
        futures = [producer.send(FINDING | {"payload_text": f"{MARKER} {number}"}) for number in range(3)]
        with (
            patch.object(producer.seqs, "keep", side_effect=sqlite3.OperationalError),
            suppress(sqlite3.Error),
        ):
            producer.flush()
        assert_equal([future.done() for future in futures], [False] * 3, "stored despite the failure")
    assert_equal(producer.flush(), 0)
    ids, events = [future.result() for future in futures], {}
    with closing(Home(str(cluster.home)).events(OLDEST)) as decided:
        while not set(ids) <= events.keys():
            if event := next(decided).event:
                events[event.id] = event.encoded
    assert_equal([decode_event(events[one]).seq for one in ids], [1, 2, 3], "the numbers")
    opener = cluster.reader_keys()
    assert_equal(
        [opener.decrypt(events[one]).decode() for one in ids], [f"{MARKER} {number}" for number in range(3)]
    )
    stored = b"".join(path.read_bytes() for path in cluster.home.glob("kit.seqs*"))
    assert_equal(
        (b"198.51.100.7" in stored, MARKER.encode() in stored),
        (True, False),
        "subject and payload in the file",
    )


def the_time_of_the_event_selects_the_key(cluster: Cluster) -> None:
    reader, now_ms, (first, second) = (
        cluster.reader(),
        int(time.time() * 1000),
        recipients_in(cluster.home / "soc.key.pub"),
    )
    second_ms = json.loads((cluster.home / "soc.key.pub").read_text())["periods"][1]["from_ms"]
    times = now_ms, second_ms - 1, second_ms, 1, now_ms + 10 * DAY_MS
    # The second period begins in one to two days, and no time selects a period that is more than a day away.
    for clock_ms, expected in (
        (second_ms - DAY_MS - 1000, [first] * 5),
        (second_ms - DAY_MS + 1000, [first, first, second, first, first]),
        (second_ms + DAY_MS - 1000, [first, first, second, second, second]),
        (second_ms + DAY_MS + 1000, [second] * 5),
    ):
        clock = SimpleNamespace(time=lambda: clock_ms / 1000, monotonic=time.monotonic)
        ages = [patch(f"cybermesh.{module}.AGE_S_MAX", 10**9) for module in ("readers", "cluster")]
        with patch("cybermesh.readers.time", clock), ages[0], ages[1]:
            assert_equal([recipient(reader, created_at_ms=ms) for ms in times], expected, f"at {clock_ms}")
    assert_equal(recipient(reader, tenant="globex"), "reader.no_key", "an event of another tenant")
    assert_equal(recipient(reader, custody=[{"note": "covers the clear payload"}]), "event.field")


def slow_node_is_not_asked_next(cluster: Cluster) -> None:
    for slow_s, expected in ((3600, 2), (-1, 1)):
        asked = []
        with lying_node(cluster, lambda proof: asked.append(proof) or proof) as node:
            with patch("cybermesh.cluster.SLOW_S", slow_s), patch("cybermesh.readers.REFRESH_S", -1):
                reader = cluster.reader(nodes=[node, *cluster.urls])
                assert_equal(recipient(reader), recipient(reader))
        assert_equal(len(asked), expected, "the questions to the first node")


def copy_of_another_stream_moves_no_number(cluster: Cluster) -> None:
    keys = open_key_file(cluster.key)
    kid = keys.key_list.kid()
    bundles = [
        sign_bundle([event_from_fields(FINDING | place, kid)], keys)
        for place in ({"seq": 7}, {"stream": 1, "seq": 2**62})
    ]
    assert_equal(SignedProducer._highest_own(SimpleNamespace(keys=keys, kid=kid), bundles, 0, 0), 7)


def unknown_demand_requires_all_signatures(cluster: Cluster) -> None:
    keys = open_key_file(cluster.key)
    seal = Bundle.decode(
        sign_bundle([event_from_fields(FINDING | {"seq": 1}, keys.key_list.kid())], keys)
    ).seal
    seal.signatures = seal.signatures[:1]
    results = [result_of(lambda: seal.verify(keys.key_list, demand)) for demand in (2, 1, None, "whole")]
    assert_equal(results, [None] + ["authn.deny.half_missing"] * 3)


def forged_row_is_refused_and_the_next_node_serves(cluster: Cluster) -> None:
    cluster.govern("key", "register", "--reader", "thief", cluster.home / "other.key.pub")
    true, false = (
        json.loads((cluster.home / f"{name}.key.pub").read_text())["periods"][0]["key"]
        for name in ("soc", "other")
    )

    def replaced_key(proof: dict) -> dict:
        return proof | {
            "rows": [
                b64encode(
                    b64decode(proof["rows"][0]).replace(bytes.fromhex(true), bytes.fromhex(false))
                ).decode()
            ]
        }

    def forged_certificate(proof: dict) -> dict:
        signed = b64decode(proof["decision"]["certificate"])
        proof["decision"]["certificate"] = b64encode(
            signed[:-40] + bytes([signed[-40] ^ 1]) + signed[-39:]
        ).decode()
        return proof

    first = recipients_in(cluster.home / "soc.key.pub")[0]
    with lying_node(cluster, lambda proof: proof) as node:
        assert_equal(recipient(cluster.reader(nodes=[node])), first, "an honest proxy")
    for forge in (replaced_key, forged_certificate, lambda _: proof_of(cluster, "thief"), lambda _: None):
        with lying_node(cluster, forge) as node:
            assert_equal(recipient(cluster.reader(nodes=[node])), "reader.no_key", forge.__name__)
            assert_equal(recipient(cluster.reader(nodes=[node, *cluster.urls])), first, forge.__name__)
    assert_equal(
        recipient(Reader("soc", "acme", bytes(32), cluster.urls)), "reader.no_key", "another genesis hash"
    )


def stale_row_is_refused_and_a_replaced_key_never_returns(cluster: Cluster) -> None:
    [old, _], [new] = (recipients_in(cluster.home / f"{name}.key.pub") for name in ("soc", "other"))
    served = [proof_of(cluster, "soc")]
    with lying_node(cluster, lambda _: served[-1]) as node:
        reader = cluster.reader(nodes=[node])
        with after(served[0], 0):
            assert_equal(recipient(reader), old)
        cluster.govern("key", "register", "--reader", "soc", cluster.home / "other.key.pub")
        served.append(proof_of(cluster, "soc"))
        with after(served[0], 11):
            assert_equal(recipient(reader), new, "after a refresh")
        served.append(served[0])
        with after(served[0], 22):
            assert_equal(recipient(reader), new, "after the replay of a recent state")
        served.append(served[1])
        with after(served[1], 61):
            assert_equal(recipient(reader), "reader.no_key", "with a proof of 61 s")
            assert_equal(
                recipient(cluster.reader(nodes=[node])), "reader.no_key", "a new reader, with a proof of 61 s"
            )
    cluster.govern("key", "revoke", "--reader", "soc")
    assert_equal(recipient(cluster.reader()), "reader.no_key", "a removed reader")


def main() -> int:
    """Runs all checks in order on one cluster and returns the exit code."""
    checks = (
        each_language_opens_the_ciphertexts_of_all,
        no_language_opens_a_changed_or_moved_ciphertext,
        no_language_signs_for_an_unknown_reader,
        producer_stores_and_sends_only_ciphertexts,
        the_time_of_the_event_selects_the_key,
        slow_node_is_not_asked_next,
        copy_of_another_stream_moves_no_number,
        unknown_demand_requires_all_signatures,
        forged_row_is_refused_and_the_next_node_serves,
        stale_row_is_refused_and_a_replaced_key_never_returns,
    )
    with clusters.dev(f"{sys.argv[1]}/cybermesh", kind=Cluster) as cluster:
        return run_checks(checks, cluster)


if __name__ == "__main__":
    sys.exit(main())
