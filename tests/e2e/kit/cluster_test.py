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
from hashlib import sha256
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from inspect import isgeneratorfunction
from pathlib import Path
from threading import Event, Thread
from unittest.mock import patch

import clusters
from cybermesh import cbor, winner
from cybermesh.home import FIRST_STREAM, Home
from cybermesh.kafka import follow
from cybermesh.messages import AGENT_RECORD
from cybermesh.protobuf import decode
from cybermesh.records import COMMITS, GAP, NEXT, RecordVerifier
from cybermesh.rules import POLICY, load_rules
from kafka_test import _publish
from support import KIT, TIMEOUT_S, Process, assert_equal, assert_in, run, run_checks, until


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
        path = os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]])
        self.env |= {"PATH": path}

    def report(self, address: str):
        producer = Home(str(self.home)).producer()
        finding = {"type": "Anomaly.Detected.v1", "severity_id": 4, "confidence_bp": 9000, "labels": {"service": "ssh"}}
        producer.send({**finding, "entity_kind": "ip", "entity_value": address, "title": "Port scan"})
        assert_equal(producer.flush(), 0)
        return producer

    def agent(self, denied: Path) -> Process:
        line = shown("agent.py").replace("denied.txt", str(denied))
        return Process(self.home / "agent.log", ["sh", "-c", line], cwd=KIT, env=self.env)

    def rule(self, verb: str, address: str, *options: str) -> None:
        self.cli("rule", verb, address, "--reason", "test", *options)

    def status(self) -> list:
        """Returns the record statuses that a new consumer of rules sees."""
        return [read.status for read in next(follow(self.settings, *self.trust, [POLICY]))]


def a_node_proves_the_highest_number_of_a_stream(cluster: Cluster) -> None:
    home = Home(str(cluster.home))
    home.nodes.insert(0, "http://127.0.0.1:1")
    for count in (1, 2):
        producer = cluster.report("198.51.100.7")
        streams = range(FIRST_STREAM, FIRST_STREAM + producer.partitions)
        until("the number", lambda: sum(home.highest(producer.kid, stream) for stream in streams) == count)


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


def loaded_through(cluster: Cluster, forgeries, honest=(), records=None, scope=None):
    """Loads rules from one malicious proxy for each forgery and from honest nodes, and returns the addresses.

    A forgery either modifies the answer or returns the pieces of a complete HTTP response.
    """

    class MaliciousProxy(BaseHTTPRequestHandler):
        def do_GET(self):
            _, number, path = self.path.split("/", 2)
            with suppress(OSError):
                forgery = forgeries[int(number)]
                # A generator writes the whole response, and the node may have pruned the height of its request.
                answer = ({} if isgeneratorfunction(forgery) else cluster.get("/" + path)) | {"asked": path}
                pieces = forgery(answer)
                self.wfile.writelines(pieces or [b"HTTP/1.0 200 OK\r\n\r\n" + json.dumps(answer).encode()])

    with ThreadingHTTPServer(("127.0.0.1", 0), MaliciousProxy) as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        proxies = [f"http://127.0.0.1:{server.server_port}/{number}" for number in range(len(forgeries))]
        rules = load_rules(records or RecordVerifier(*cluster.trust, [POLICY]), [*proxies, *honest], scope=scope)
        server.shutdown()
    return rules and sorted(rule.subject.value for rule in rules.values())


def at(word: str, forgery):
    """Limits a forgery to the requests that contain `word`."""
    return lambda answer: forgery(answer) if word in answer["asked"] else None


def one_row_a_page(answer) -> None:
    del answer.get("rows", [])[1:]


def recorded(cluster: Cluster) -> dict:
    """Returns the answers of one honest load by their paths, with which a proxy can replay that height."""
    answers = {}
    loaded_through(cluster, [lambda answer: answers.update({answer["asked"]: answer})])
    return answers


def a_list_with_one_rule_dropped_added_or_altered_is_refused(cluster: Cluster) -> None:
    def changed(row: dict, *fields: str) -> dict:
        return row | {name: b64encode(b64decode(row[name]).replace(b"113.", b"114.")).decode() for name in fields}

    def add(rows):
        rows.append(changed(rows[0], "key", "value"))
        rows.sort(key=lambda row: sha256(b64decode(row["key"])).digest())

    def alter(rows):
        rows[0] = changed(rows[0], "value")

    def loaded(change, honest=(), path="subtrees/rules/"):
        # The proxy changes each page that has rows.
        forgery = at(path, lambda answer: change(answer["rows"]) if answer["rows"] else None)
        return loaded_through(cluster, [forgery], honest)

    def drop(rows):
        del rows[0]

    both = ["203.0.113.2", "203.0.113.3"]
    cluster.rule("deny", "203.0.113.3")
    until("both rules", lambda: loaded(lambda rows: None) == both)
    assert_equal(loaded_through(cluster, [one_row_a_page]), both)
    assert_equal(loaded_through(cluster, [], cluster.urls, scope="misspelt"), None)
    for change in (drop, add, alter, list.clear):
        assert_equal(loaded(change), None)
        assert_equal(loaded(change, cluster.urls[:1]), both)
    assert_equal(loaded(drop, path="subtrees/tenants/"), None)


def a_tenant_gets_only_the_rules_that_bind_it(cluster: Cluster) -> None:
    def loaded(tenant):
        return loaded_through(cluster, [], cluster.urls, scope=tenant) or []

    cluster.rule("allow", "198.51.100.99", "--tenant", "acme")
    until("the tenant's rule", lambda: "198.51.100.99" in loaded("acme"))
    assert_equal(loaded(None), loaded("acme"))
    assert_equal("198.51.100.99" in loaded("globex"), False)
    denied = at("rules/acme", lambda answer: [b"HTTP/1.0 403 Forbidden\r\n\r\n"])
    assert_equal(loaded_through(cluster, [denied], scope="acme"), None)


def a_path_gets_the_rules_of_its_prefixes_and_no_path_can_be_hidden(cluster: Cluster) -> None:
    def has_rule(scope) -> bool:
        return "198.51.100.98" in loaded_through(cluster, [], cluster.urls, scope=scope)

    cluster.rule("allow", "198.51.100.98", "--scope", "acme/edge")
    until("the path's rule", lambda: "198.51.100.98" in (loaded_through(cluster, [], cluster.urls) or []))
    scopes = "acme/edge", "acme/edge/fra-7", "acme", "acme/edge-2"
    assert_equal([has_rule(scope) for scope in scopes], [True, True, False, False])
    hidden = at("subtrees/scopes/", lambda answer: answer["rows"].clear())
    assert_equal(loaded_through(cluster, [hidden]), None)


def an_enrolment_has_a_proven_record(cluster: Cluster) -> None:
    def leaves() -> list:
        reads = next(follow(cluster.settings, *cluster.trust, ["control.agents.v1"]))
        return [read.leaf for read in reads if read.status == NEXT]

    until("the record of the agent that `dev` enrols", leaves)
    leaf = leaves()[0]
    record = decode(AGENT_RECORD, leaf.value)
    assert_equal((leaf.key, record.from_, record.to), (b"acme\0" + record.agent.encode(), 0, 1))
    assert_equal(cbor.decode(record.row_value)[0], record.agent)


def an_old_height_is_refused(cluster: Cluster) -> None:
    old = recorded(cluster)
    first = next(iter(old.values()))

    def replay(answer):
        yield b"HTTP/1.0 200 OK\r\n\r\n" + json.dumps(old[answer["asked"]]).encode()

    def busy(_answer):
        yield b"HTTP/1.0 503 Busy\r\n\r\n"

    cluster.rule("deny", "203.0.113.4")
    until("the new rule", lambda: "203.0.113.4" in (loaded_through(cluster, [], cluster.urls) or []))
    assert_equal("203.0.113.4" in loaded_through(cluster, [replay]), False)
    assert_equal("203.0.113.4" in loaded_through(cluster, [replay], cluster.urls), True)
    assert_equal(loaded_through(cluster, [replay, busy]), None)
    assert_equal(loaded_through(cluster, [replay, at("subtrees", busy)]), None)
    certificate = first["proof"]["decision"]["certificate"]
    old_heads = at("state/heads", lambda answer: answer["proof"].update(rows=first["proof"]["rows"]))
    old_certificate = at("state/heads", lambda answer: answer["proof"]["decision"].update(certificate=certificate))
    assert_equal([loaded_through(cluster, [forgery]) for forgery in (old_heads, old_certificate)], [None, None])

    records = RecordVerifier(*cluster.trust, [POLICY])
    assert_equal(load_rules(records, cluster.urls, token="cmk_0_unknown"), None)
    assert_equal(bool(load_rules(records, cluster.urls)), True)
    assert_equal(loaded_through(cluster, [replay], records=records), None)
    ahead = RecordVerifier(*cluster.trust, [POLICY])
    ahead.heads = {(POLICY, 0): 1000}
    assert_equal(loaded_through(cluster, [], cluster.urls, ahead), None)


def an_endless_answer_does_not_stop_the_load(cluster: Cluster) -> None:
    loaded, outlasted = Event(), Event()

    def drip(_answer):
        yield b"HTTP/1.0 200 OK\r\nSlow: "
        for _ in range(5 * TIMEOUT_S):
            if loaded.wait(0.2):
                return
            yield b"."
        outlasted.set()

    with patch("cybermesh.nodes.WAIT_S", 2):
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


def a_label_of_the_detector_fires_a_policy_whose_rule_is_loaded(cluster: Cluster) -> None:
    file, address = cluster.home / "scans.yaml", "198.51.100.77"
    rule = {"name": "ssh", "condition": 'event.labels.service == "ssh"', "action": "block", "for": "1h"}
    file.write_text(json.dumps({"policy": {"name": "scans", "version": "1.0.0", "tenant": "acme", "rules": [rule]}}))
    keys = [f"--key={cluster.home}/administrators/admin-{number}.key" for number in (1, 2)]
    cluster.cli("policy", "add", file, *keys, cwd=cluster.home)
    cluster.report(address)

    def origins() -> list:
        rules = load_rules(RecordVerifier(*cluster.trust, [POLICY]), cluster.urls) or {}
        return [rule.origin for rule in rules.values() if rule.subject.value == address]

    until("the policy's rule", lambda: origins() == [winner.POLICY])


def main() -> int:
    """Runs all checks in order on one cluster and returns the exit code."""
    checks = (
        an_enrolment_has_a_proven_record,
        a_node_proves_the_highest_number_of_a_stream,
        late_agent_loads_the_rules_and_follows_updates,
        a_list_with_one_rule_dropped_added_or_altered_is_refused,
        a_tenant_gets_only_the_rules_that_bind_it,
        a_path_gets_the_rules_of_its_prefixes_and_no_path_can_be_hidden,
        an_old_height_is_refused,
        an_endless_answer_does_not_stop_the_load,
        the_agent_enforces_prefixes_and_their_exceptions,
        a_label_of_the_detector_fires_a_policy_whose_rule_is_loaded,
    )
    with clusters.dev(f"{sys.argv[1]}/cybermesh", kind=Cluster) as cluster:
        return run_checks(checks, cluster)


if __name__ == "__main__":
    sys.exit(main())
