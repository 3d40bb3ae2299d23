"""Tests the examples against a `cybermesh dev` cluster, using the exact commands shown in the README.

    python cluster_test.py FOLDER      # the folder that contains the `cybermesh` program

The script prints one line for each check, then `N passed, M failed`.
"""

import json
import os
import signal
import sys
from base64 import b64decode, b64encode
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Event, Thread
from unittest.mock import patch

import clusters
from cybermesh.kafka import follow
from cybermesh.records import COMMITS, GAP, NEXT, RecordVerifier
from cybermesh.rules import POLICY, load_rules
from cybermesh.schema import decode_canonical
from cybermesh.state import StateProof
from kafka_test import _publish
from support import KIT, TIMEOUT_S, Process, assert_equal, run, run_checks, until


def shown(example: str) -> str:
    """Returns the command in an example's docstring, which the README must also contain."""
    line = (KIT / "examples" / example).read_text(encoding="utf-8").splitlines()[2]
    assert_equal(line in (KIT / "README.md").read_text(encoding="utf-8"), True)
    return line


class Cluster(clusters.Cluster):
    """A running cluster, and the variables that the shown commands use."""

    def __init__(self, program: str, home: Path):
        super().__init__(program, home)
        broker = self.endpoints["brokers"][0]
        self.settings = {"bootstrap.servers": broker, "log_level": 0}
        path = os.pathsep.join([os.path.dirname(program), os.path.dirname(sys.executable), os.environ["PATH"]])
        self.env |= {"BROKER": broker, "GENESIS": self.endpoints["genesis"], "NODES": " ".join(self.urls), "PATH": path}

    def detector(self, line: str) -> None:
        run(["sh", "-c", line], cwd=KIT, env=self.env)

    def agent(self, denied: Path) -> Process:
        line = shown("agent.py").replace("denied.txt", str(denied))
        return Process(self.home / "agent.log", ["sh", "-c", line], cwd=KIT, env=self.env)

    def rule(self, verb: str, address: str, *options: str) -> None:
        self.cli("rule", verb, address, "--reason", "test", *options)

    def status(self) -> list:
        """Returns the record statuses that a new consumer of rules sees."""
        return [read.status for read in next(follow(self.settings, *self.trust, [POLICY]))]


def the_detector_runs_as_shown_with_a_key_of_dev(cluster: Cluster) -> None:
    cluster.detector(shown("detector.py"))
    until("the detector's finding", lambda: cluster.get("/v1/state/ip/198.51.100.7?tenant=acme")["content"])
    # An empty line consumes no sequence number and does not affect the other lines.
    seqs = cluster.home / "producers" / "edge-1.key.seqs"
    before = seqs.read_bytes()
    cluster.detector(shown("detector.py").replace("198.51.100.7", ""))
    assert_equal(seqs.read_bytes(), before)
    cluster.detector(shown("detector.py").replace("echo 198.51.100.7", "(echo 198.51.100.8; echo)"))
    until("the finding before the empty line", lambda: cluster.get("/v1/state/ip/198.51.100.8?tenant=acme")["content"])


def late_agent_loads_the_rules_and_follows_updates(cluster: Cluster) -> None:
    cluster.rule("deny", "203.0.113.1")
    until("the record of the rule", lambda: cluster.status() == [NEXT])
    # The broker retains 5 MiB of a partition, so these records make the rule's proof expire.
    _publish(cluster.settings, [(COMMITS, bytes(900_000))] * 7)
    assert_equal(GAP in cluster.status(), True)
    denied = cluster.home / "denied.txt"
    with cluster.agent(denied) as agent:
        until("the agent's file", denied.exists)
        assert_equal(denied.read_text(), "203.0.113.1\n")
        cluster.rule("deny", "203.0.113.2")
        until("the second rule", lambda: denied.read_text() == "203.0.113.1\n203.0.113.2\n")
        # The lift record loses its proof while the agent is stopped, which creates a gap.
        os.killpg(agent.child.pid, signal.SIGSTOP)
        reads = follow(cluster.settings, *cluster.trust, [POLICY])
        next(reads)
        cluster.rule("lift", "203.0.113.1")
        until("the record of the lift", lambda: any(read.leaf for read in next(reads)))
        reads.close()
        _publish(cluster.settings, [(COMMITS, bytes(900_000))] * 7)
        cluster.rule("deny", "203.0.113.2")
        os.killpg(agent.child.pid, signal.SIGCONT)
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
    assert_equal(loaded(lambda answer: answer.update(old), cluster.urls[:2]), ["203.0.113.2"])
    assert_equal(loaded(lambda answer: answer.update(rules=[]), cluster.urls[:1]), ["203.0.113.2"])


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
    assert_equal(load_rules(records, cluster.urls, token="cmk_0_unknown"), None)
    assert_equal(bool(load_rules(records, cluster.urls)), True)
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
        until("the rules", lambda: loaded_through(cluster, [drip], cluster.urls))
    loaded.set()
    assert_equal(outlasted.is_set(), False)


def the_agent_enforces_prefixes_and_their_exceptions(cluster: Cluster) -> None:
    cluster.rule("deny", "192.0.2.0/30")
    cluster.rule("deny", "2001:db8::/64")
    cluster.rule("allow", "192.0.2.1", "--priority", "600")
    cluster.rule("allow", "192.0.2.2")  # Deny wins the tie.
    cluster.rule("allow", "203.0.113.0/24", "--priority", "600")
    denied = cluster.home / "prefixes.txt"
    with cluster.agent(denied):
        until("the agent's file", denied.exists)
        until("the prefixes", lambda: denied.read_text() == "192.0.2.0\n192.0.2.2/31\n2001:db8::/64\n")


def main() -> int:
    """Runs all checks in order on one cluster and returns the exit code."""
    checks = (
        the_detector_runs_as_shown_with_a_key_of_dev,
        late_agent_loads_the_rules_and_follows_updates,
        a_lying_node_neither_adds_nor_hides_a_rule,
        load_fails_if_only_a_malicious_node_answers,
        a_second_load_never_goes_behind_the_first,
        an_endless_answer_does_not_stop_the_load,
        the_agent_enforces_prefixes_and_their_exceptions,
    )
    with clusters.dev(f"{sys.argv[1]}/cybermesh", kind=Cluster) as cluster:
        return run_checks(checks, cluster)


if __name__ == "__main__":
    sys.exit(main())
