"""Tests the examples against a `cybermesh dev` cluster, using the exact commands shown in the README.

    python cluster_test.py FOLDER      # the folder that contains the `cybermesh` program

The script prints one line for each check, then `N passed, M failed`.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from base64 import b64decode, b64encode
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Event, Thread
from unittest.mock import patch
from urllib.request import urlopen

from cybermesh.kafka import follow
from cybermesh.records import COMMITS, GAP, NEXT, RecordVerifier
from cybermesh.rules import POLICY, load_rules
from cybermesh.schema import decode_canonical
from cybermesh.state import StateProof
from kafka_test import KIT, _publish, assert_equal

# The timeout is generous, so that a hang fails the test but a loaded machine does not.
TIMEOUT_S = 120


@contextmanager
def running(line: str, **options):
    """Runs a shell command in the kit's folder until the `with` block ends."""
    with subprocess.Popen(line, shell=True, cwd=KIT, start_new_session=True, **options) as process:
        try:
            yield process
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def until(what: str, condition) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out waiting for {what}")
        time.sleep(0.1)


def shown(example: str) -> str:
    """Returns the command in an example's docstring, which the README must also contain."""
    line = (KIT / "examples" / example).read_text(encoding="utf-8").splitlines()[2]
    assert_equal(line in (KIT / "README.md").read_text(encoding="utf-8"), True)
    return line


class Cluster:
    """A running cluster, and the variables that the shown commands use."""

    def __init__(self, home: Path):
        endpoints = json.loads((home / "endpoints.json").read_text(encoding="utf-8"))
        broker, chain = endpoints["brokers"][0], endpoints["genesis"]
        self.home, self.settings = home, {"bootstrap.servers": broker, "log_level": 0}
        self.nodes = ["http://" + node["http"].removeprefix("http://") for node in endpoints["nodes"]]
        self.trust = (home / "node-1" / "genesis.cbor").read_bytes(), bytes.fromhex(chain)
        os.environ.update(CYBERMESH_HOME=str(home), BROKER=broker, GENESIS=chain, NODES=" ".join(self.nodes))

    def rule(self, verb: str, address: str, *options: str) -> None:
        command = ["cybermesh", "rule", verb, address, "--reason", "test", *options]
        assert_equal(subprocess.run(command, stdout=subprocess.DEVNULL, check=False).returncode, 0)

    def get(self, path: str) -> dict:
        with urlopen(self.nodes[0] + path, timeout=TIMEOUT_S) as answer:
            return json.load(answer)

    def status(self) -> list:
        """Returns the record statuses that a new consumer of rules sees."""
        return [read.status for read in next(follow(self.settings, *self.trust, [POLICY]))]


def the_detector_runs_as_shown_with_a_key_of_dev(cluster: Cluster) -> None:
    assert_equal(subprocess.run(shown("detector.py"), shell=True, cwd=KIT, check=False).returncode, 0)
    until("the detector's finding", lambda: cluster.get("/v1/state/ip/198.51.100.7?tenant=acme")["content"])
    # An empty line consumes no sequence number and does not affect the other lines.
    seqs = cluster.home / "producers" / "edge-1.key.seqs"
    before = seqs.read_bytes()
    subprocess.run(shown("detector.py").replace("198.51.100.7", ""), shell=True, cwd=KIT, check=False)
    assert_equal(seqs.read_bytes(), before)
    line = shown("detector.py").replace("echo 198.51.100.7", "(echo 198.51.100.8; echo)")
    assert_equal(subprocess.run(line, shell=True, cwd=KIT, check=False).returncode, 0)
    until("the finding before the empty line", lambda: cluster.get("/v1/state/ip/198.51.100.8?tenant=acme")["content"])


def late_agent_loads_the_rules_and_follows_updates(cluster: Cluster) -> None:
    cluster.rule("deny", "203.0.113.1")
    until("the record of the rule", lambda: cluster.status() == [NEXT])
    # The broker retains 5 MiB of a partition, so these records make the rule's proof expire.
    _publish(cluster.settings, [(COMMITS, bytes(900_000))] * 7)
    assert_equal(GAP in cluster.status(), True)
    denied = cluster.home / "denied.txt"
    with running(shown("agent.py").replace("denied.txt", str(denied))) as agent:
        until("the agent's file", denied.exists)
        assert_equal(denied.read_text(), "203.0.113.1\n")
        cluster.rule("deny", "203.0.113.2")
        until("the second rule", lambda: denied.read_text() == "203.0.113.1\n203.0.113.2\n")
        # The lift record loses its proof while the agent is stopped, which creates a gap.
        os.killpg(agent.pid, signal.SIGSTOP)
        reads = follow(cluster.settings, *cluster.trust, [POLICY])
        next(reads)
        cluster.rule("lift", "203.0.113.1")
        until("the record of the lift", lambda: any(read.leaf for read in next(reads)))
        reads.close()
        _publish(cluster.settings, [(COMMITS, bytes(900_000))] * 7)
        cluster.rule("deny", "203.0.113.2")
        os.killpg(agent.pid, signal.SIGCONT)
        until("the lifted rule", lambda: denied.read_text() == "203.0.113.2\n")


def loaded_through(cluster: Cluster, forgeries, honest=(), records=None):
    """Loads rules from one malicious proxy for each forgery and from honest nodes, and returns the addresses.

    A forgery either modifies the answer or returns the pieces of a complete HTTP response.
    """

    class MaliciousProxy(BaseHTTPRequestHandler):
        def do_GET(self):
            _, number, path = self.path.split("/", 2)
            with suppress(OSError):
                answer = cluster.get("/" + path) | {"asked": path}
                pieces = forgeries[int(number)](answer)
                self.wfile.writelines(pieces or [b"HTTP/1.0 200 OK\r\n\r\n" + json.dumps(answer).encode()])

    with ThreadingHTTPServer(("127.0.0.1", 0), MaliciousProxy) as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        proxies = [f"http://127.0.0.1:{server.server_port}/{number}" for number in range(len(forgeries))]
        rules = load_rules(records or RecordVerifier(*cluster.trust, [POLICY]), [*proxies, *honest])
        server.shutdown()
    return rules and sorted(rule.subject.value for rule in rules.values())


def a_lying_node_neither_adds_nor_hides_a_rule(cluster: Cluster) -> None:
    def loaded(forgery, honest=(), heads=None):
        records = RecordVerifier(*cluster.trust, [POLICY])
        records.heads = heads or {}
        return loaded_through(cluster, [forgery], honest, records)

    def alter(answer):
        rule = answer["rules"][0]
        rule["proof"] = b64encode(b64decode(rule["proof"]).replace(b"113.2", b"113.9")).decode()

    old = cluster.get("/v1/rules?height=1")
    assert_equal(loaded(alter), None)
    assert_equal(loaded(lambda answer: answer.update(heads=old["heads"])), None)
    assert_equal(loaded(lambda answer: answer["proof"].update(certificate=old["proof"]["certificate"])), None)
    assert_equal(loaded(lambda answer: answer.update(old), heads={(POLICY, 0): 1}), None)
    assert_equal(loaded(lambda answer: answer.update(old), cluster.nodes[:2]), ["203.0.113.2"])
    assert_equal(loaded(lambda answer: answer.update(rules=[]), cluster.nodes[:1]), ["203.0.113.2"])


def load_fails_if_only_a_malicious_node_answers(cluster: Cluster) -> None:
    def hide(answer):
        answer.update(rules=[])

    def one_rule_a_page(answer):
        if len(answer["rules"]) > 1:
            key = decode_canonical(StateProof, b64decode(answer["rules"][1]["proof"])).key
            answer.update(rules=answer["rules"][:1], next=b64encode(key).decode())

    def busy_at(word: str):
        return lambda answer: [b"HTTP/1.0 503 Busy\r\n\r\n"] if word in answer["asked"] else one_rule_a_page(answer)

    cluster.rule("deny", "203.0.113.3")
    until("both rules", lambda: len(cluster.get("/v1/rules")["rules"]) == 2)
    assert_equal(loaded_through(cluster, [hide, one_rule_a_page]), ["203.0.113.2", "203.0.113.3"])
    for word in ("rules", "height=", "from="):
        assert_equal(loaded_through(cluster, [hide, busy_at(word)]), None)


def a_second_load_never_goes_behind_the_first(cluster: Cluster) -> None:
    old, records = cluster.get("/v1/rules?height=1"), RecordVerifier(*cluster.trust, [POLICY])
    assert_equal(load_rules(records, cluster.nodes, token="cmk_0_unknown"), None)
    assert_equal(bool(load_rules(records, cluster.nodes)), True)
    assert_equal(loaded_through(cluster, [lambda answer: answer.update(old)], records=records), None)


def an_endless_answer_does_not_stop_the_load(cluster: Cluster) -> None:
    loaded, outlasted = Event(), Event()

    def drip(_answer):
        yield b"HTTP/1.0 200 OK\r\nSlow: "
        for _ in range(5 * TIMEOUT_S):
            if loaded.wait(0.2):
                return
            yield b"."
        outlasted.set()

    with patch("cybermesh.rules.WAIT_S", 2):
        until("the rules", lambda: loaded_through(cluster, [drip], cluster.nodes))
    loaded.set()
    assert_equal(outlasted.is_set(), False)


def the_agent_enforces_prefixes_and_their_exceptions(cluster: Cluster) -> None:
    cluster.rule("deny", "192.0.2.0/30")
    cluster.rule("deny", "2001:db8::/64")
    cluster.rule("allow", "192.0.2.1", "--priority", "600")
    cluster.rule("allow", "192.0.2.2")  # Deny wins the tie.
    cluster.rule("allow", "203.0.113.0/24", "--priority", "600")
    denied = cluster.home / "prefixes.txt"
    with running(shown("agent.py").replace("denied.txt", str(denied))):
        until("the agent's file", denied.exists)
        until("the prefixes", lambda: denied.read_text() == "192.0.2.0\n192.0.2.2/31\n2001:db8::/64\n")


def main() -> int:
    """Runs all checks in order on one cluster and returns the exit code."""
    folders = os.path.abspath(sys.argv[1]), os.path.dirname(sys.executable), os.environ["PATH"]
    os.environ["PATH"] = os.pathsep.join(folders)
    os.environ.pop("PYTHONPATH", None)
    checks = (
        the_detector_runs_as_shown_with_a_key_of_dev,
        late_agent_loads_the_rules_and_follows_updates,
        a_lying_node_neither_adds_nor_hides_a_rule,
        load_fails_if_only_a_malicious_node_answers,
        a_second_load_never_goes_behind_the_first,
        an_endless_answer_does_not_stop_the_load,
        the_agent_enforces_prefixes_and_their_exceptions,
    )
    failed = 0
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        start = f"cybermesh dev --port 23800 --dir {folder}/cluster"
        with running(start, stdout=subprocess.PIPE, text=True) as dev:
            assert_equal(any("CYBERMESH_HOME" in line for line in dev.stdout), True)
            cluster = Cluster(Path(folder) / "cluster")
            for check in checks:
                try:
                    check(cluster)
                    print(f"ok: {check.__name__}")
                except AssertionError as error:
                    failed += 1
                    print(f"FAILED: {check.__name__}: {error}")
    print(f"{len(checks) - failed} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
