"""`run.py DIRECTORY` follows docs/operating/kubernetes.md under real kubelets, and then disturbs the cluster under load.

DIRECTORY/image has the files of the image. check.sh provides the namespaces that kubernetes.py needs.
"""

import json
import os
import re
import subprocess
import sys
import time
import urllib.parse
from pathlib import Path

import confluent_kafka
import yaml
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource
from kubernetes import MACHINES, RESOLVER, Kubernetes, add_host, address_of, get, is_ready, sh, succeeds
from load import Load, Siem, anomaly
from support import ROOT, assert_equal, assert_in, open_url, run

GUIDE = (ROOT / "docs/operating/kubernetes.md").read_text()
VALIDATORS = [f"mesh-{index}" for index in range(4)]
PODS = [f"{name}-0" for name in VALIDATORS]
IMAGE, NEXT_IMAGE, MISTYPED_IMAGE = (
    f"registry.example/cybermesh:{tag}" for tag in ("0.1.0", "0.1.1", "0.l.1")
)
UPGRADE = "helm upgrade mesh deploy/helm/cybermesh -f values.yaml"


class Reader:
    """Types the guide's blocks into one shell, and keeps values.yaml."""

    def __init__(self, cluster: Kubernetes):
        self.cluster, self.values = cluster, {}
        Path("shell").touch()

    def blocks(self, heading: str) -> list[tuple]:
        """Returns the language, the text and the shown output of each block below a heading."""
        section = GUIDE.split(f"\n## {heading}\n")[1].split("\n## ")[0]
        return re.findall(r"```(sh|yaml)\n(.*?)```\n(?:```text\n(.*?)```)?", section, re.DOTALL)

    def follow(self, heading: str, part: slice = slice(None)) -> None:
        for language, text, shown in self.blocks(heading)[part]:
            if language == "yaml":
                genesis = json.loads(Path("chain/endpoints.json").read_text())["genesis"]
                text = text.replace("HASH", genesis).replace("kafka-1.example:9093", os.environ["BROKER"])
                values = yaml.safe_load(text)
                # The reader appends a block to the file, where a repeated key replaces the first one.
                assert_equal(values.keys() & self.values.keys(), set(), "keys that the guide repeats")
                self.add_values({"gateways": values} if text.startswith(" ") else values)
            elif shown:
                self.repeat_until_shown(text, shown)
            else:
                self.type(text)

    def type(self, commands: str, codes=(0,)) -> str:
        """Runs commands with the variables and functions of the earlier ones."""
        keep = "set +a; { export -p | grep -v '^declare -[a-z]*r'; declare -f; } >shell"
        return run(["bash", "-ec", f". ./shell; set -a -o pipefail\n{commands}\n{keep}"], codes=codes)

    def repeat_until_shown(self, commands: str, shown: str) -> None:
        pattern = ".*".join(map(re.escape, re.split("[…\n]", shown)))
        self.cluster.wait(shown, lambda: re.search(pattern, self.type(commands, range(8)), re.DOTALL))

    def add_values(self, values: dict) -> None:
        for key, value in values.items():
            self.values[key] = self.values.get(key, {}) | value if isinstance(value, dict) else value
        Path("values.yaml").write_text(yaml.safe_dump(self.values))


def pods(component: str) -> dict[str, dict]:
    listed = get(f"pods -l app.kubernetes.io/component={component}")["items"]
    return {pod["metadata"]["name"]: pod for pod in listed}


def ready_ids(component: str) -> dict[str, str]:
    """Returns the ID of each ready pod, which a replaced pod does not keep."""
    return {name: pod["metadata"]["uid"] for name, pod in pods(component).items() if is_ready(pod)}


def images(component: str) -> list[str]:
    return [pod["spec"]["containers"][0]["image"] for pod in pods(component).values() if is_ready(pod)]


def machine_of(pod: str) -> str:
    return get(f"pod {pod}")["spec"]["nodeName"]


def refusal_of(commands: str) -> str:
    """Returns the errors of commands that must fail."""
    done = subprocess.run(["bash", "-ec", commands], capture_output=True, text=True)
    assert done.returncode != 0, f"{commands} has passed"
    return done.stderr


def connects(host: str, address: str, port: int) -> bool:
    return succeeds(f"ip netns exec {host} timeout 2 bash -c ': </dev/tcp/{address}/{port}'")


def dropped_packets(host: str) -> int:
    listed = json.loads(sh(f"ip netns exec {host} nft --json list counters table inet cybermesh"))
    return sum(item["counter"]["packets"] for item in listed["nftables"] if "counter" in item)


def query(expression: str) -> list[dict]:
    """Returns the labels of the series that Prometheus finds."""
    try:
        answer = open_url("http://127.0.0.1:9090/api/v1/query?query=" + urllib.parse.quote(expression))
    except OSError:
        return []
    return [series["metric"] for series in json.load(answer)["data"]["result"]]


class Scenario:
    """Each method of STEPS goes on where the one before has ended."""

    def __init__(self, cluster: Kubernetes):
        self.cluster, self.wait, self.reader = cluster, cluster.wait, Reader(cluster)
        self.siem, self.load = Siem(("10.9.0.1", 8080)), None
        add_host("office", "192.0.2.10")
        add_host("attacker", "203.0.113.7")
        add_host("resolver", RESOLVER)

        broker = Path("broker").resolve()
        sh(f"""echo 10.9.0.1 siem.example >>hosts; ln -s {ROOT}/deploy .
            KAFKA_SECURE=1 KAFKA_IP=10.9.0.1 {ROOT}/scripts/kafka.sh start {broker}
            ({ROOT}/scripts/kafka.sh topic {broker} ai.anomalies.json 4)
            cp broker/ca.pem kafka-ca.pem; sed 's|location=.*|location=kafka-ca.pem|' broker/client >kafka.properties""")
        os.environ["BROKER"] = (broker / "bootstrap").read_text().strip()
        # Kafka 4 refuses the SCRAM of Debian 12's librdkafka, so kcat gets that of the Python client.
        (library,) = Path(confluent_kafka.__file__).parents[1].glob("confluent_kafka.libs/librdkafka*")
        self.reader.type(f'kcat() {{ LD_PRELOAD={library} command kcat "$@"; }}')

    def wait_for_validators(self) -> None:
        self.wait("four validators are ready", lambda: len(ready_ids("validator")) == 4)

    def wait_for_events(self) -> None:
        """Waits until the SIEM has every event so far, and one of each kind that is sent from now on."""
        count = len(self.load.sent) + 2
        self.wait("further events are sent", lambda: len(self.load.sent) >= count)
        sent = set(self.load.sent)
        self.wait("the SIEM has all events", lambda: sent <= set(self.siem.arrivals))

    def install(self) -> None:
        self.reader.follow("1. Create the keys and the genesis file")
        self.reader.follow("2. Start the validators", slice(-1))
        self.cluster.serve_load_balancers()
        self.reader.follow("2. Start the validators", slice(-1, None))
        self.reader.follow("3. Add a policy, Kafka and agents")

        self.reader.type("cybermesh auth register detector --role producer --signs $CA $KEYS")
        login = dict(line.split("=", 1) for line in Path("kafka.properties").read_text().split())
        self.kafka = login | {"bootstrap.servers": os.environ["BROKER"]}
        self.load = Load(self.kafka, "detector")

    def every_machine_drops_the_attackers_packets_until_the_lift(self) -> None:
        def reached() -> list[str]:
            return [machine for machine in MACHINES if connects("attacker", address_of(machine), 10250)]

        assert_equal(reached(), MACHINES, "machines that the attacker reaches at first")

        self.reader.follow("4. Block an attacker", slice(-1))
        assert_equal(reached(), [], "machines that the blocked attacker reaches")
        assert all(dropped_packets(machine) > 0 for machine in MACHINES)

        self.reader.follow("4. Block an attacker", slice(-1, None))
        self.wait("the lift lets the attacker in", lambda: reached() == MACHINES)

    def no_machine_blocks_its_resolver(self) -> None:
        self.reader.type(f"""cybermesh rule deny {RESOLVER} --reason test --ttl 2h
            cybermesh rule deny 203.0.113.99 --reason test --ttl 2h""")
        for machine in MACHINES:
            self.wait_for_block(machine)
            assert connects("resolver", address_of(machine), 10250), machine

    def each_machine_stores_the_key_of_one_validator(self) -> None:
        for machine in MACHINES:
            # A secret's files are in memory, and only the machine sees that mount.
            kubelet = sh(f"pgrep -f '^kubelet .*{address_of(machine)}'").strip()
            keys = sh(
                f"find /proc/{kubelet}/root/var/lib/kubelet/pods -type f -name validator.key -exec md5sum {{}} +"
            )
            assert_equal(
                len({line.split()[0] for line in keys.splitlines()}), 1, f"different keys on {machine}"
            )

    def machine_cannot_invite_a_second_validator(self) -> None:
        assert_equal([machine_of(pod) for pod in PODS], MACHINES, "machines of the validators")
        selector = get("statefulset mesh-1")["spec"]["template"]["spec"]["nodeSelector"]
        labels = " ".join(f"{label}={value}" for label, value in selector.items())

        as_machine = "kubectl --token m1 label node m1 --overwrite"
        sh(f"{as_machine} example.com/own=label")
        assert_in("is not allowed to modify", refusal_of(f"{as_machine} {labels}"), "the machine's attempt")

    def agents_get_no_priority_above_running_validators(self) -> None:
        both = "--set={agent,validators}.priorityClassName=system-node-critical"
        assert_in("still runs without", refusal_of(f"{UPGRADE} {both}"), "the upgrade")

    def lower_count_deletes_no_validator(self) -> None:
        sh(f"{UPGRADE} --no-hooks --set validators.count=5")
        assert_in("would delete mesh-4", refusal_of(UPGRADE), "the upgrade")
        sh(f"kubectl delete statefulset mesh-4; {UPGRADE} --no-hooks")
        self.wait("mesh-4 is gone", lambda: sorted(pods("validator")) == PODS)

    def new_size_of_the_disks_restarts_no_validator(self) -> None:
        before = ready_ids("validator")
        self.reader.add_values({"validators": {"disk": "200Gi"}})
        sh(f"kubectl delete statefulset mesh-{{0..3}} --cascade=orphan; {UPGRADE} --no-hooks")
        self.wait(
            "the new StatefulSets own the pods",
            lambda: all("ownerReferences" in pod["metadata"] for pod in pods("validator").values()),
        )
        assert_equal(ready_ids("validator"), before, "validators after the change")

    def gateway_that_refuses_its_topic_is_not_ready(self) -> None:
        admin = AdminClient(self.kafka)

        def set_compression(value: str) -> None:
            change = ConfigEntry("compression.type", value, incremental_operation=AlterConfigOpType.SET)
            topic = ConfigResource("topic", "ai.anomalies.json", incremental_configs=[change])
            admin.incremental_alter_configs([topic])[topic].result()

        # The new member makes the group assign all partitions again.
        set_compression("producer")
        sh("kubectl delete pod mesh-json-1")
        self.wait("no gateway of the topic is ready", lambda: not ready_ids("json"))
        self.wait("the alert has begun", lambda: query('ALERTS{alertname="GatewayNotReady"}'))

        set_compression("uncompressed")
        self.wait("both gateways are ready", lambda: len(ready_ids("json")) == 2)

    def clients_outside_reach_each_validator(self) -> None:
        for name in VALIDATORS:
            assert connects("office", f"{name}.example.com", 7401), name
            assert not connects("attacker", f"{name}.example.com", 7401), f"{name} admits any address"
        assert_in("4 of 4 nodes ready", self.reader.type("ip netns exec office cybermesh status"), "status")

        self.reader.type("""cybermesh agent ticket --scope acme/office --count 1 --ttl 1h --out office.ticket $KEYS
            cybermesh auth register office --role producer --signs $CA $KEYS""")
        Path("office.events").write_text(anomaly("from-the-office"))
        Path("office.toml").write_text("""network = "cybermesh"
            tenant = "acme"
            source = [{file = "office.events", number = 1, begin = "oldest", format = "event", types = ["Anomaly.*"]}]""")
        office = "ip netns exec office env CYBERMESH_HOME=office"
        self.cluster.start("office-gateway", f"{office} cybermesh gateway --config office.toml")
        self.cluster.start(
            "office-agent", f"{office} cybermesh-agent --home agent --join office.ticket --nftables"
        )

        self.wait("the SIEM has the office's event", lambda: "from-the-office" in self.siem.arrivals)
        self.wait_for_block("office")

    def wait_for_block(self, host: str) -> None:
        command = f"ip netns exec {host} nft list table inet cybermesh | grep 203.0.113.99"
        self.wait(f"{host} blocks the address", lambda: succeeds(command))

    def falcos_alert_is_applied(self) -> None:
        self.reader.follow("Receive alerts from Falco")
        alert = {
            "time": time.strftime("%FT%TZ", time.gmtime()),
            "rule": "Terminal shell in container",
            "priority": "Notice",
            "output": "A shell was spawned in a container",
            "hostname": "m1",
            "source": "syscall",
            "output_fields": {"container.id": "0123456789ab"},
        }
        answer = sh(f"""curl -sS --retry 30 --retry-all-errors --retry-delay 1 --cacert chain/public/ca.crt \
            -H "Authorization: Bearer $(<falco.token)" --json '{json.dumps(alert)}' \
            https://mesh-falco.security.svc:8443/falco""")
        assert_equal(json.loads(answer)["outcomes"], {"event.applied": 1}, answer)

    def prometheus_finds_all_pods_and_the_tenants_metrics(self) -> None:
        self.reader.follow("5. Set up monitoring")
        settings = {
            "global": {"evaluation_interval": "5s"},
            "rule_files": [str(ROOT / "deploy/prometheus/rules.yml")],
            "scrape_configs": yaml.safe_load(Path("jobs.yml").read_text()),
        }
        Path("prometheus.yml").write_text(yaml.safe_dump(settings))
        binary = run([ROOT / "scripts/unpack.sh", "prometheus"]).strip() + "/usr/bin/prometheus"
        self.cluster.start("prometheus", f"{binary} --config.file prometheus.yml --storage.tsdb.path series")

        expected = (
            4 * ["cybermesh"] + 3 * ["cybermesh-bridge"] + ["cybermesh-forward"] + 3 * ["cybermesh-gateway"]
        )
        self.wait("all pods are up", lambda: sorted(series["job"] for series in query("up == 1")) == expected)
        nodes = sorted(
            series["node"] for series in query('count by (node) ({job="cybermesh", tenant="acme"})')
        )
        assert_equal(nodes, VALIDATORS, "nodes with metrics of the tenant")
        self.wait(
            "one bridge of the group writes", lambda: query('cybermesh_bridge_writer{group="cybermesh"} == 1')
        )

    def deleted_pod_returns(self) -> None:
        before = ready_ids("validator")["mesh-1-0"]
        sh("kubectl delete pod mesh-1-0")
        self.wait("mesh-1 is ready again", lambda: ready_ids("validator").get("mesh-1-0", before) != before)

    def drained_machine_keeps_a_second_validator_from_leaving(self) -> None:
        self.drained = machine_of("mesh-0-0")
        sh(f"kubectl drain {self.drained} --ignore-daemonsets")
        assert_equal(sorted(ready_ids("validator")), PODS[1:], "ready validators")

        # The guide's block defines `evict`, and evicts mesh-3.
        ((_, evict_mesh_3, _),) = self.reader.blocks("Upgrade")
        assert_in("disruption budget", refusal_of(evict_mesh_3), "the eviction of a second validator")
        self.wait(
            "NodeDown fires",
            lambda: query('ALERTS{alertname="NodeDown", alertstate="firing", node="mesh-0"}'),
        )

    def mistyped_image_stops_no_validator(self) -> None:
        parts = ("validator", "json", "falco", "forward", "agent")
        self.wait(
            "the evicted clients are ready",
            lambda: [len(ready_ids(part)) for part in parts] == [3, 2, 1, 1, 4],
        )
        before = [ready_ids(part) for part in parts]

        assert_in("pre-upgrade", refusal_of(f"{UPGRADE} --set image={MISTYPED_IMAGE} --timeout 20s"), "Helm")
        self.wait(
            "the hook cannot pull", lambda: succeeds("kubectl get events | grep 'image-check.*ErrImagePull'")
        )
        assert_equal([ready_ids(part) for part in parts], before, "pods after the failed upgrade")

        # An image may also be missing on only some machines, or a setting may be wrong.
        sh(f"{UPGRADE} --set image={MISTYPED_IMAGE} --no-hooks")

        def has_been_seen() -> bool:
            sets = get("statefulsets")["items"]
            return all(
                item["status"]["observedGeneration"] == item["metadata"]["generation"] for item in sets
            )

        self.wait("Kubernetes has seen the mistyped image", has_been_seen)
        self.wait(
            "a bridge has failed to pull it", lambda: succeeds("kubectl get pods | grep 'bridge.*Image'")
        )
        assert_equal(ready_ids("validator"), before[0], "validators after the forced upgrade")
        self.wait(
            "the chain goes on",
            lambda: succeeds("CYBERMESH_HOME=chain cybermesh rule deny 203.0.113.98 --reason test --ttl 1h"),
        )

    def upgrade_replaces_one_validator_after_another(self) -> None:
        self.reader.add_values({"validators": {"image": NEXT_IMAGE}})
        sh(f"{UPGRADE}; kubectl uncordon {self.drained}")
        self.wait_for_validators()
        assert_equal(images("validator"), 4 * [IMAGE], "images before the first eviction")

        self.reader.follow("Upgrade")
        for name in PODS[:3]:
            self.wait(f"{name} may leave", lambda name=name: self.reader.type(f"evict {name}", (0, 1)))

        self.wait("each validator has the image", lambda: images("validator") == 4 * [NEXT_IMAGE])
        assert_equal(set(images("bridge") + images("agent")), {IMAGE}, "images of the clients")

        self.reader.add_values({"image": NEXT_IMAGE, "validators": {"image": ""}})
        sh(UPGRADE)
        parts = {"validator": 4, "bridge": 3, "json": 2, "falco": 1, "forward": 1, "agent": 4}
        for part, count in parts.items():
            self.wait(
                f"each {part} has the image",
                lambda part=part, count=count: images(part) == count * [NEXT_IMAGE],
            )

    def scale(self, bridges: int, gateways: int) -> None:
        self.reader.values["gateways"]["json"]["replicas"] = gateways
        self.reader.add_values({"kafka": {"bridges": bridges}})
        sh(f"{UPGRADE} --wait")
        for part, count in (("bridge", bridges), ("json", gateways)):
            self.wait(f"{count} of {part} run", lambda part=part, count=count: len(pods(part)) == count)

    def wait_for_a_bridge_to_publish(self) -> None:
        # Without `-e`, kcat waits for one record behind the present end.
        self.reader.type(
            "kcat -b $BROKER -F kafka.properties -C -t control.commits.v1 -o end -c 1 >/dev/null"
        )

    def one_bridge_and_one_gateway_do_all_the_work(self) -> None:
        self.scale(bridges=1, gateways=1)
        self.wait_for_a_bridge_to_publish()

    def three_bridges_and_two_gateways_share_it_again(self) -> None:
        self.scale(bridges=3, gateways=2)
        self.wait_for_a_bridge_to_publish()

    def reinstalled_machine_gets_its_agent_and_its_validator_back(self) -> None:
        machine = machine_of("mesh-2-0")
        self.wait_for_block(machine)

        self.cluster.reinstall(machine)

        assert not succeeds(f"ip netns exec {machine} nft list table inet cybermesh")
        self.wait_for_block(machine)
        agents = re.findall(rf"acme/cluster/{machine}-\w+", self.reader.type("cybermesh agent list"))
        assert_equal(len(set(agents)), 2, f"the former and the new agent among {agents}")
        self.reader.repeat_until_shown("cybermesh status", "4 of 4 nodes ready")
        self.wait_for_validators()
        # With `--first-start`, the validator would vote at once, and might sign twice.
        assert_in("store_lost", sh("kubectl logs mesh-2-0"), "the log of the validator with an empty disk")

    def rollback_pod_runs_on_the_disk_of_a_failing_validator(self) -> None:
        # An unknown setting makes the node fail at its start, as `build.rollback_needed` does.
        sh(f"{UPGRADE} --no-hooks --set validators.settings.unknown=1; kubectl delete pod mesh-3-0")
        self.wait(
            "mesh-3 fails", lambda: succeeds("kubectl get pod mesh-3-0 | grep -E ' (Error|CrashLoopBackOff)'")
        )
        sh(f"{UPGRADE} --no-hooks")

        self.reader.follow("Recover from a bad build")

        self.wait_for_validators()

    STEPS = (
        install,
        every_machine_drops_the_attackers_packets_until_the_lift,
        no_machine_blocks_its_resolver,
        each_machine_stores_the_key_of_one_validator,
        machine_cannot_invite_a_second_validator,
        agents_get_no_priority_above_running_validators,
        clients_outside_reach_each_validator,
        falcos_alert_is_applied,
        prometheus_finds_all_pods_and_the_tenants_metrics,
        gateway_that_refuses_its_topic_is_not_ready,
        lower_count_deletes_no_validator,
        new_size_of_the_disks_restarts_no_validator,
        deleted_pod_returns,
        drained_machine_keeps_a_second_validator_from_leaving,
        mistyped_image_stops_no_validator,
        upgrade_replaces_one_validator_after_another,
        one_bridge_and_one_gateway_do_all_the_work,
        three_bridges_and_two_gateways_share_it_again,
        reinstalled_machine_gets_its_agent_and_its_validator_back,
        rollback_pod_runs_on_the_disk_of_a_failing_validator,
    )

    def run(self) -> None:
        for step in self.STEPS:
            began = time.monotonic()
            step(self)
            # The mistyped image has also replaced the only forwarder, until the next step corrects it.
            if step is not Scenario.mistyped_image_stops_no_validator:
                self.wait_for_events()
            delays = [
                self.siem.arrivals[subject] - at
                for subject, at in list(self.load.sent.items())
                if self.siem.arrivals.get(subject, 0) > began
            ]
            name = step.__name__.replace("_", " ")
            print(
                f"ok: {name}, {time.monotonic() - began:.0f} s; slowest event {max(delays):.1f} s", flush=True
            )

        self.load.stop()
        self.wait("the SIEM has all events", lambda: set(self.load.sent) <= set(self.siem.arrivals))
        repeated = [subject for subject in self.load.sent if len(self.siem.record_ids[subject]) > 1]
        assert_equal(repeated, [], "events that were applied twice")
        print(f"{len(self.load.sent)} events, none lost and none applied twice")


def write_images() -> None:
    """Both images have the same binaries. The scenario `real-upgrade` compares two builds."""
    sh(f"""mkdir images; tar -cf layer.tar -C image .
        for name in {IMAGE} {NEXT_IMAGE}; do
            SOURCE_DATE_EPOCH=1 python3 {ROOT}/deploy/image/archive.py layer.tar $name "$(dpkg --print-architecture)" 0 >images/${{name##*:}}.tar
        done""")


def main() -> None:
    os.chdir(sys.argv[1])
    Path("passphrase").write_text("four words of a test\n")
    os.environ |= {
        "HOME": os.getcwd(),
        "PATH": f"{os.environ['BINARIES']}:{os.environ['PATH']}",
        "CYBERMESH_PASSPHRASE_FILE": os.path.abspath("passphrase"),
    }
    for proxy in ("http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY"):
        os.environ.pop(proxy, None)
    write_images()

    cluster = Kubernetes()
    try:
        Scenario(cluster).run()
    except Exception:
        print(cluster.describe(), flush=True)
        raise


main()
