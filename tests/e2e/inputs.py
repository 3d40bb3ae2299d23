"""Breaks the inputs of a cluster in ordinary ways, and checks that `status` and the console name each cause.

    python inputs.py BINARY [--short-periods]

With the chain's default periods, a finding must appear within 90 s, and the run takes about ten minutes.
"""

import json
import os
import re
import shlex
import sys
import tempfile
import time
from contextlib import ExitStack
from datetime import datetime, timedelta, timezone
from pathlib import Path

from clusters import Nodes
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic
from support import ROOT, Process, assert_equal, assert_in, free_port, open_url, run, run_checks, until

KAFKA = ROOT / "scripts/kafka.sh"
LIMIT_S = 90
ANOMALY = {
    "type": "Anomaly.Detected.v1",
    "entity_kind": "ip",
    "entity_value": "203.0.113.5",
    "severity_id": 5,
    "confidence": 0.9,
}
JSON_SOURCE = 'format = "event"\ntypes = ["Anomaly.*"]\nbegin = "oldest"'


class Site:
    """Four nodes, Apache Kafka and one bridge."""

    def __init__(self, binary: str, has_short_periods: bool, stack: ExitStack):
        self.binary, self.stack, self.has_short_periods = os.path.abspath(binary), stack, has_short_periods
        self.scratch = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.kafka = self.scratch / "kafka"
        run([KAFKA, "start", self.kafka], start_new_session=True)
        stack.callback(run, [KAFKA, "stop", self.kafka])
        self.broker = (self.kafka / "bootstrap").read_text().strip()
        self.admin = AdminClient({"bootstrap.servers": self.broker, "log_level": 0})

        self.cluster = Nodes(self.binary, self.scratch / "cluster", self.scratch, stack, True, ())
        if has_short_periods:
            self.govern("gov set agent_ack_min_ms=1000")
        for preset in ("fail2ban", "sshd", "zeek", "anomalies"):
            self.govern(f"policy add {preset}")
        self.register("detector", "--role producer --tenant acme --signs --group fail2ban,zeek,anomalies")
        self.register("bridge", "--role bridge --tenant * --clearance any")
        self.bridge = self.start("bridge", "bridge", f"bridge --broker {self.broker}")
        self.gateways = {}

        console = self.start("console", "cluster", f"--output json console --listen 127.0.0.1:{free_port()}")
        printed = console.until("the console", lambda: re.search(r"http://[\d.:]+", console.log.read_text()))
        self.origin = printed[0]

    def govern(self, words: str) -> None:
        self.cluster.cli(*words.split(), *self.cluster.administrators)

    def register(self, name: str, grant: str) -> None:
        self.govern(f"auth register {name} {grant} --out {self.scratch / name}")

    def start(self, name: str, home: str, words: str) -> Process:
        env = os.environ | {"CYBERMESH_HOME": str(self.scratch / home), "TZ": "UTC"}
        process = Process(
            self.scratch / f"{name}.log", [self.binary, *words.split()], env=env, cwd=self.scratch
        )
        return self.stack.enter_context(process)

    def gateway(self, name: str, source: str) -> None:
        """Runs a gateway with one source."""
        settings = f'network = "cybermesh"\ntenant = "acme"\n[[source]]\nnumber = {len(self.gateways) + 1}\n'
        (self.scratch / f"{name}.toml").write_text(settings + source)
        words = f"gateway --config {name}.toml" + (f" --broker {self.broker}" if "topic" in source else "")
        self.gateways[name] = self.start(name, "detector", words)

    def follow(self, preset: str, more: str = "") -> None:
        (self.scratch / f"{preset}.in").touch()
        self.gateway(preset, f'file = "{preset}.in"\npreset = "{preset}"\n{more}')
        gateway = self.gateways[preset]
        gateway.until("the position", lambda: "gateway_following" in gateway.log.read_text())

    def write(self, preset: str, lines: list) -> None:
        with (self.scratch / f"{preset}.in").open("a") as log:
            log.writelines(f"{line}\n" for line in lines)

    def ban(self, hours_ahead: int) -> None:
        now = datetime.now(timezone.utc) + timedelta(hours=hours_ahead)
        line = f"{now:%F %T},000 fail2ban.actions [7]: NOTICE  [shop] Ban 203.0.113."
        self.write("fail2ban", [f"{line}{host}" for host in range(100, 120)])

    def create(self, topic: str, compression: str) -> None:
        self.admin.create_topics([NewTopic(topic, 1, config={"compression.type": compression})])[
            topic
        ].result()

    def produce(self, topic: str, records: list) -> None:
        producer = Producer({"bootstrap.servers": self.broker})
        for record in records:
            producer.produce(topic, json.dumps(record))
        assert_equal(producer.flush(60), 0, "unsent records")

    def consume(self, topic: str) -> list:
        consumer = Consumer({"bootstrap.servers": self.broker, "group.id": "test"})
        _, end = consumer.get_watermark_offsets(partition := TopicPartition(topic, 0, 0))
        consumer.assign([partition])
        records = consumer.consume(end, 60) if end else []
        consumer.close()
        return records

    def status(self) -> tuple[bool, dict]:
        """Returns the verdict, and what is wrong with the inputs."""
        answer = self.cluster.cli("status", codes=(0, 3))
        about_inputs = [row for row in answer["troubles"] if row["check"].startswith(("source", "bridges"))]
        return answer["can_block"], {row["check"]: row["seen"] for row in about_inputs}

    def expect(self, can_block: bool, causes: dict, since: float | None = None, limit_s=LIMIT_S) -> None:
        """Waits until `status` has exactly these findings, each with its text."""
        begin, found = since or time.monotonic(), []

        def has_causes() -> bool:
            found[:] = verdict, seen = self.status()
            named = seen.keys() == causes.keys() and all(text in seen[name] for name, text in causes.items())
            return named and verdict == can_block

        try:
            until(f"{can_block} with {causes}", has_causes, pause_s=1)
        except AssertionError as error:
            raise AssertionError(f"{error}, and found {found}") from None
        seconds = time.monotonic() - begin
        print(f"after {seconds:.0f} s: {found}", flush=True)
        assert_equal(self.has_short_periods or seconds <= limit_s, True, f"within {limit_s} s")

    def console_shows(self, route: str, texts) -> None:
        code = self.cluster.cli("console", "--code")["code"]
        variables = {"ORIGIN": self.origin, "CODE": code, "ROUTE": route, "TEXTS": json.dumps([*texts])}
        run(["node", ROOT / "tests/console/main.js", "^inputs: "], env=os.environ | variables)


def five_mistakes_are_named_and_fail_the_verdict(site: Site) -> None:
    begin = time.monotonic()
    site.create("models", "uncompressed")
    site.create("models.dlq", "producer")
    site.create("packed", "producer")
    site.gateway("models", f'topic = "models"\n{JSON_SOURCE}')
    site.create("sound", "uncompressed")
    sound = f'[[source]]\nnumber = 9\ntopic = "sound"\n{JSON_SOURCE}'
    site.gateway("packed", f'topic = "packed"\n{JSON_SOURCE}\n{sound}')
    packed = site.gateways["packed"]
    packed.until("the gateway has left the group", lambda: "gateway_retry" in packed.log.read_text())
    site.produce("models", [ANOMALY | {"timestamp": 1}] * 200)
    site.follow("fail2ban", 'trust_jails = ["shop"]')
    site.follow("sshd")
    site.follow("zeek")
    site.ban(hours_ahead=1)
    site.write("zeek", ["1790000000.5\t-\t203.0.113.9\t-\tSSH::Password_Guessing"] * 20)

    causes = {
        "source input": "compression",
        "source policy": "the key is not in the group sshd",
        "source clock": "after its arrival",
        "source format": "the record is not JSON",
        "source refusals": "is unknown; put your own fields",
    }
    site.expect(False, causes | {"sources": "silent or failing"}, begin)
    site.console_shows("/fleet/sources", causes.values())


def dead_letters_of_a_topic_are_in_kafka(site: Site) -> None:
    options = ["--topic", "models", "--broker", site.broker]
    until("the letters", lambda: site.cluster.cli("dlq", "stats", *options)["result"] == "200 dead letters")
    assert_in("timestamp", json.dumps(site.cluster.cli("dlq", "list", *options)), "the reason")


def retry_copies_the_original_record_once(site: Site) -> None:
    options = ["--topic", "models", "--broker", site.broker]
    letter = site.consume("models.dlq")[0]
    forger = Producer({"bootstrap.servers": site.broker})
    for offset in ("0", "777"):
        headers = [(name, offset if name.endswith(".offset") else value) for name, value in letter.headers()]
        forger.produce("models.dlq", json.dumps(ANOMALY), headers=headers)
    forger.flush(60)

    site.gateways["models"].stop()
    for _ in range(2):
        site.cluster.cli("dlq", "retry", "--all", *options, codes=range(8))
    site.gateways["models"].start()
    values = [record.value() for record in site.consume("models")]
    assert_equal((len(values), set(values)), (400, {letter.value()}), "the topic's records")


def each_finding_clears_with_its_cause(site: Site) -> None:
    plain = ConfigEntry("compression.type", "uncompressed", incremental_operation=AlterConfigOpType.SET)
    topic = ConfigResource("topic", "packed", incremental_configs=[plain])
    site.admin.incremental_alter_configs([topic])[topic].result()
    remedy = re.search("`cybermesh (key register .*?)`", site.gateways["sshd"].log.read_text())[1]
    site.cluster.cli(*shlex.split(remedy), *site.cluster.administrators)
    site.produce("models", [ANOMALY] * 500)
    site.ban(hours_ahead=0)
    notice = {"ts": time.time(), "note": "SSH::Password_Guessing", "src": "203.0.113.9", "msg": "guessing"}
    site.write("zeek", [json.dumps(notice)] * 30)
    site.expect(True, {})
    site.console_shows("/fleet/sources", ["6 healthy"])

    answer = site.cluster.cli("status")
    ages_ms = [time.time() * 1000 - answer[name] for name in ("newest_finding_ms", "newest_ban_ms")]
    assert_equal([0 < age_ms < 600_000 for age_ms in ages_ms], [True, True], "the newest finding and ban")


def old_times_and_refusals_only_degrade_a_source_that_has_worked(site: Site) -> None:
    site.ban(hours_ahead=-5)
    site.produce("models", [ANOMALY | {"timestamp": 1}] * 2000)
    causes = {"source clock": "before its arrival", "source refusals": "is unknown; put your own fields"}
    site.expect(True, causes)
    site.console_shows("/fleet/sources", [*causes.values(), "degraded"])
    site.ban(hours_ahead=0)
    site.produce("models", [ANOMALY] * 2500)
    site.expect(True, {})


def findings_that_narrowly_miss_are_named(site: Site) -> None:
    now = datetime.now(timezone.utc)
    ban = f"{now:%F %T},000 fail2ban.actions [7]: NOTICE  [Shop] Ban 203.0.113.99"
    site.write("fail2ban", [ban] * 100)
    site.expect(True, {"source format": "the log has the jail Shop, but the source trusts shop"})

    site.write("fail2ban", [ban.replace("Shop", "shop")] * 200)
    failure = "Failed password for root from 203.0.113.98 port 1 ssh2"
    site.write("sshd", [f"{now.isoformat()} web-1 3f2a9c1b7d44[7]: {failure}"] * 5)
    site.expect(True, {"source format": "only the end of the line"})
    site.write("sshd", [f"{now.isoformat()} web-1 sshd[7]: {failure}"] * 5)
    site.expect(True, {})


def stopped_broker_fails_the_verdict(site: Site) -> None:
    run([KAFKA, "down", site.kafka])
    site.expect(False, {"bridges": "one says", "source input": "can't read its input"})
    site.console_shows("/", ["bridge has reached Kafka"])
    run([KAFKA, "up", site.kafka], start_new_session=True)
    site.expect(True, {})


def dead_bridge_and_dead_gateways_fail_the_verdict(site: Site) -> None:
    """Two default periods would take 20 minutes. Each source reads the shorter one with its first report."""
    site.govern("gov set agent_ack_min_ms=1000 agent_ack_quiet_ms=10000")
    processes = [site.bridge, *site.gateways.values()]
    for gateway in site.gateways.values():
        gateway.stop()
        gateway.start()
    restarted = datetime.now(timezone.utc).isoformat()

    def have_reported() -> bool:
        detectors = site.cluster.get("/v1/detectors")["detectors"]
        return all(source["reported_at"] > restarted for row in detectors for source in row["sources"])

    until("the reports", have_reported)
    for process in processes:
        process.stop()
    begin = time.monotonic()
    site.expect(False, {"sources": "silent or failing"}, limit_s=2 * 10 + 10)
    site.expect(False, {"bridges": "none of them runs", "sources": "silent or failing"}, begin)
    # The sources are stale only until the sixth period, which ends at about the same time as the bridge's minute.
    site.console_shows("/", ["bridge has reached Kafka", "sources are unreachable"])
    for process in processes:
        process.start()
    site.expect(True, {})


def letter_of_a_source_that_encrypts_has_only_the_position(site: Site) -> None:
    (passphrase := site.scratch / "passphrase").touch(0o600)
    passphrase.write_text("a passphrase for the test")
    key = [site.scratch / "soc.key", "--role", "reader", "--passphrase-file", passphrase]
    site.cluster.cli("key", "create", *key)
    site.govern(f"key register --reader soc {site.scratch}/soc.key.pub --tenant acme")
    site.create("secrets", "uncompressed")
    site.create("secrets.dlq", "producer")
    site.produce("secrets", [ANOMALY | {"severity_id": "SECRET", "title": "SECRET"}, ANOMALY | {"SECRET": 1}])
    site.gateway("secrets", f'topic = "secrets"\nencrypt_for = "soc"\n{JSON_SOURCE}')

    letters = until("the letters", lambda: len(found := site.consume("secrets.dlq")) == 2 and found)
    assert_equal([letter.value() for letter in letters], [None, None], "the values")
    assert_equal("SECRET" in repr([letter.headers() for letter in letters]), False, "a part of a record")
    site.gateways["secrets"].stop()
    site.cluster.cli("dlq", "retry", "--all", "--topic", "secrets", "--broker", site.broker)
    assert_equal(len(site.consume("secrets")), 4, "the records after a retry")


def unused_ticket_is_one_warning(site: Site) -> None:
    site.govern(f"agent ticket --scope acme/web --count 1 --ttl 1h --out {site.scratch}/ticket")

    def about_agents() -> list:
        return [row["seen"] for row in site.cluster.cli("status")["troubles"] if row["check"] == "agents"]

    [seen] = until("the warning", about_agents, pause_s=1)
    assert_in("no agent has ever reported", seen, "the warning")


def metrics_name_the_leader_that_hangs(site: Site) -> None:
    def leaders(metric: str) -> set:
        page = open_url(f"http://{site.cluster.endpoints['nodes'][0]['admin']}/metrics").read().decode()
        return set(re.findall(rf'leader_{metric}_total{{leader="(.*?)"}} (?!0$)', page, re.M))

    assert_equal([leaders("views"), leaders("seconds")], [set(site.cluster.names)] * 2, "the leaders")
    site.cluster.nodes[3].stop()
    until("a timeout of node-4", lambda: "node-4" in leaders("timeouts"), pause_s=1)


if __name__ == "__main__":
    checks = [
        five_mistakes_are_named_and_fail_the_verdict,
        dead_letters_of_a_topic_are_in_kafka,
        retry_copies_the_original_record_once,
        each_finding_clears_with_its_cause,
        old_times_and_refusals_only_degrade_a_source_that_has_worked,
        findings_that_narrowly_miss_are_named,
        stopped_broker_fails_the_verdict,
        dead_bridge_and_dead_gateways_fail_the_verdict,
        letter_of_a_source_that_encrypts_has_only_the_position,
        unused_ticket_is_one_warning,
        metrics_name_the_leader_that_hangs,
    ]
    with ExitStack() as resources:
        sys.exit(run_checks(checks, Site(sys.argv[1], "--short-periods" in sys.argv, resources)))
