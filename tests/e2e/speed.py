"""Measures latency, CPU time and the highest rates of four replicas on this machine.

    python speed.py [--runs 1] [--seconds 60] [--stored 1000000] [--bus none|kafka] [--round-trip MS] BINARY [BINARY ...]

Each run starts a new cluster without Kafka for each binary, and stores the subjects with `cybermesh bench`. The measured
events have hybrid signatures, come from four producers of one tenant, and follow Zipf's law over these subjects. The built-in
policies are on and block the subjects of critical events, and the nodes prune. The binaries take their rounds in turn, so that a change in the machine's load affects
all alike. The last binary generates all load. The table shows medians.
`make bench ONLY=speed` runs this script, with tests/support on PYTHONPATH.

The run then gives each binary an empty cluster with four bridges, a gateway and Apache Kafka, and measures with `bench --broker`.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections import defaultdict
from contextlib import ExitStack
from itertools import zip_longest
from pathlib import Path
from statistics import median

import slow_network
from clusters import Nodes
from support import Process, free_port, open_url, run

BUNDLE = 64
BUSES = ["none", "kafka"]
# The searches for the highest rate start at these rates, and end once they know the rate to 5 %.
SINGLE_FROM, BUNDLED_FROM, PRECISION = 2000, 5000, 0.05
KAFKA_SINGLE_FROM, KAFKA_BUNDLED_FROM = 300, 2000
PROBE_SECONDS = 6
# Java's optimizing compiler competes with the nodes for about a minute.
KAFKA_WARM_UP_SECONDS = 30
KAFKA_SCRIPT = Path(__file__).resolve().parents[2] / "scripts/kafka.sh"
# Compose's settings, up to the source of anomalies. The later sources need the keys of compose's volume.
GATEWAY_FILE = Path(__file__).resolve().parents[2] / "deploy/compose/gateway.toml"
GATEWAY_SETTINGS = "[[source]]".join(GATEWAY_FILE.read_text().split("[[source]]")[:2])
# This size of a bundle stands for plain JSON, which the gateway bundles. Its topic has 8 partitions.
JSON, JSON_TOPIC, JSON_PARTITIONS = "JSON", "ai.anomalies.json", 8
SYNCS = [f"cybermesh_engine_{store}_sync_seconds_count" for store in ("record", "payload", "state")]
HEIGHT = "cybermesh_engine_certified_height"
OLDEST = 'cybermesh_storage_oldest_height{window="blocks"}'
OPTIONS = ("--policy", "all", *(f"--producer=edge-{number}:anomalies" for number in range(1, 5)))
# A key's default quota would end a long round. This is 1 TiB.
QUOTA = f"key_bytes_per_hour={2**40}"
# A backlog has as many events as arrive at this rate during one round.
BACKLOG_RATE = 2000
COUNTING = """policy: {name: counting, version: 1, tenant: acme, rules: [
  {name: all, condition: 'event.type == "Anomaly.Load.v1"', count: 5, within: 10m, action: block, for: 10m}]}"""
# The subjects are stored in rounds of at most 30 s, at a rate that two cores sustain.
FILL_SECONDS = 30
# A node keeps at least 2,048 heights, so after a short fill it needs some more rounds of 10 s before it prunes.
PRUNE_ROUNDS_MAX = 60


class AnyNodes(Nodes):
    """The nodes of a release of any age, whose answers may differ."""

    bench_options = ()
    # The binary that generates the load, if it is not the nodes' own.
    generator = None
    # Whether the links between the nodes cross the slow network.
    is_far_apart = False

    def __init__(self, binary: str, home: Path, logs: Path, stack: ExitStack, start: bool, options: tuple):
        super().__init__(binary, home, logs, stack, False, options)
        if self.is_far_apart:
            slow_network.move_validators(home, self.names)
        if start:
            self.restart()

    def raise_quota(self) -> None:
        self.cli("gov", "set", QUOTA, *self.administrators)

    def wait_until_ready(self) -> None:
        for name, node in zip(self.names, self.nodes):
            self.wait_until_healthy(node, "--home", self.home / name)

    def wait_until_healthy(self, process: Process, *options) -> None:
        command = [self.binary, "node", "doctor", "--ready", *options]
        process.until(
            "it is ready", lambda: subprocess.run(command, capture_output=True, check=False).returncode == 0
        )


class KafkaNodes(AnyNodes):
    """Running nodes with a broker, and a bridge for each node as a process of its own."""

    def __init__(
        self,
        binary: str,
        directory: Path,
        stack: ExitStack,
        own_groups=False,
        json_partitions=JSON_PARTITIONS,
    ):
        # Linux shares the cores among sessions, so the broker gets its own, as each node does.
        run(
            [KAFKA_SCRIPT, "start", directory / "kafka"],
            start_new_session=True,
            env=os.environ | {"KAFKA_JIT": "4"},
        )
        stack.callback(run, [KAFKA_SCRIPT, "stop", directory / "kafka"])
        self.bench_options = ("--broker", (directory / "kafka/bootstrap").read_text().strip())
        self.broker_data = directory / "kafka/data"

        super().__init__(binary, directory / "cluster", directory, stack, False, OPTIONS)
        # A node that has this setting serves only the bridge that it names.
        names_bridge = "bridge_apart" in run([binary, "bridge", "--help"])
        self.restart(*(["kafka.bridge_apart=key:bridge"] if names_bridge else []))
        self.raise_quota()

        grant = ("--role", "bridge", "--tenant", "*", "--clearance", "any")
        self.cli("auth", "register", "bridge", *grant, "--out", directory / "bridge", *self.administrators)
        self.bridges = []
        for name in self.names:
            metrics = f"127.0.0.1:{free_port()}"
            command = [binary, "bridge", "--node", name, "--metrics", metrics, *self.bench_options]
            command += ["--group", name] if own_groups else []
            bridge = Process(
                directory / f"bridge-{name}.log", command, env={"CYBERMESH_HOME": str(directory / "bridge")}
            )
            self.bridges.append(stack.enter_context(bridge))
            self.wait_until_healthy(bridge, "--metrics", metrics)

        run([KAFKA_SCRIPT, "topic", directory / "kafka", JSON_TOPIC, json_partitions])
        metrics = f"127.0.0.1:{free_port()}"
        (directory / "gateway.toml").write_text(GATEWAY_SETTINGS)
        command = [
            binary,
            "gateway",
            "--config",
            directory / "gateway.toml",
            "--metrics",
            metrics,
            *self.bench_options,
        ]
        command += ["--key", self.home / "producers/edge-1.key"]
        self.gateway = stack.enter_context(Process(directory / "gateway.log", command, env=self.env))
        self.wait_until_healthy(self.gateway, "--metrics", metrics)


def read_metrics(cluster: AnyNodes, node: int = 0) -> dict[str, str]:
    """Returns the metrics of a node."""
    admin = cluster.endpoints["nodes"][node]["admin"]
    with open_url(f"http://{admin}/metrics") as answer:
        return dict(line.rsplit(" ", 1) for line in answer.read().decode().splitlines() if line)


def counters(cluster: AnyNodes) -> tuple[float, float]:
    """Returns the certified height and the number of syncs of the first node."""
    metrics = read_metrics(cluster)
    return float(metrics[HEIGHT]), sum(float(metrics[name]) for name in SYNCS)


def usage(cluster: AnyNodes) -> tuple[float, float]:
    """Returns the CPU time in µs and the written bytes of the average node."""
    ticks = written = 0
    for node in cluster.nodes:
        directory = Path(f"/proc/{node.child.pid}")
        ticks += sum(map(int, (directory / "stat").read_text().split()[13:15]))
        written += int(
            dict(line.split(": ") for line in (directory / "io").read_text().splitlines())["wchar"]
        )
    return ticks * 10_000 / len(cluster.nodes), written / len(cluster.nodes)


def bench(
    cluster: AnyNodes, rate: int, seconds: int, subjects: str, bundle: int | str | None, options=()
) -> dict:
    """Runs one round and returns its row, also if the cluster did not keep up. The entry `kept` tells which.
    With 0 seconds, `rate` is the size of a backlog."""
    pace = ["--rate", rate, "--seconds", seconds] if seconds else ["--backlog", rate]
    command = [
        cluster.generator or cluster.binary,
        "bench",
        "--output",
        "json",
        *pace,
        "--subjects",
        subjects,
    ]
    if bundle:
        command += ["--json-topic", JSON_TOPIC] if bundle == JSON else ["--bundle", bundle]
    command += [*cluster.bench_options, *options]
    before = usage(cluster)
    variables = {"CYBERMESH_HOME": str(cluster.home)}
    done = subprocess.run(list(map(str, command)), env=variables, capture_output=True, text=True, check=False)
    if '"rounds"' not in done.stdout:
        sys.exit(f"{cluster.binary} bench failed: {done.stdout}{done.stderr}")
    result = json.loads(done.stdout)
    (row,) = result["rounds"]
    row["us"], row["bytes"] = (
        round((new - old) / max(int(row["applied"]), 1)) for new, old in zip(usage(cluster), before)
    )
    others = {other["code"]: other["events"] for other in result["other_outcomes"]}
    shown = (
        f"{name} {row.get(name)}"
        for name in (
            "applied",
            "certified_p50_ms",
            "certified_p99",
            "events_per_block",
            "blocks_per_s",
            "us",
            "bytes",
        )
    )
    print(
        f"{cluster.binary}: {row['events_per_s']}/s, {subjects}, bundle {bundle}:",
        ", ".join(shown),
        others or "",
        flush=True,
    )
    return row | {"kept": done.returncode == 0}


def fill(cluster: AnyNodes, stored: int):
    """Stores at least `stored` subjects, and goes on until the first node has begun to prune."""
    rate = BUNDLED_FROM
    while stored > 0:
        result = bench(cluster, rate, min(FILL_SECONDS, -(-stored // rate)), "new", BUNDLE)
        if result["applied"] == "0":
            sys.exit(f"{cluster.binary} applied no event: {result}")
        stored -= int(result["applied"])
    for _ in range(PRUNE_ROUNDS_MAX):
        if float(read_metrics(cluster)[OLDEST]) > 0:
            return
        bench(cluster, 100, 10, "zipf:1", 1)
    sys.exit(f"{cluster.binary} does not prune")


def steady(
    cluster: AnyNodes, figures: dict, at: str, rate: int, seconds: int, subjects: str, bundle: int | None
):
    """Adds the figures of one round at a fixed rate."""
    before = counters(cluster)
    result = bench(cluster, rate, seconds, subjects, bundle)
    blocks, syncs = (new - old for new, old in zip(counters(cluster), before))
    figures[f"p50 to the certified decision {at}, ms"] = float(result["certified_p50_ms"])
    figures[f"p99 to the certified decision {at}, ms"] = float(result["certified_p99"])
    figures[f"blocks/s {at}"] = blocks / seconds
    figures[f"syncs per block and replica {at}"] = syncs / blocks
    figures[f"CPU per event and replica {at}, µs"] = result["us"]
    figures[f"written per event and replica {at}, B"] = result["bytes"]
    yield


def highest(cluster: AnyNodes, figures: dict, name: str, seconds: int, subjects: str, bundle, rate: int):
    """Adds the highest rate with a p99 below 1 s. Short rounds raise the rate by half until one fails, and then bisect.
    Only a round of full length counts, so the rate then falls until such a round is kept. The first failure of either
    kind gets a second round, because one round can be slow by chance."""
    kept, failed, may_repeat = 0, None, True
    while failed is None or failed - kept > max(failed * PRECISION, 50):
        is_kept = bench(cluster, rate, min(seconds, PROBE_SECONDS), subjects, bundle)["kept"]
        yield
        if is_kept:
            kept = rate
        elif may_repeat:
            may_repeat = False
            continue
        else:
            failed = rate
        rate = rate * 3 // 2 if failed is None else (kept + failed) // 2

    may_repeat = True
    while kept and not (result := bench(cluster, kept, seconds, subjects, bundle))["kept"]:
        if not may_repeat:
            kept = int(kept * (1 - 2 * PRECISION))
        may_repeat = False
        yield
    figures[f"highest rate {name}, events/s"] = kept
    figures[f"CPU per event and replica at the highest rate {name}, µs"] = result["us"] if kept else 0.0
    figures[f"events in a block at the highest rate {name}"] = int(result["events_per_block"]) if kept else 0
    figures[f"blocks/s at the highest rate {name}"] = float(result["blocks_per_s"]) if kept else 0.0


def from_backlog(cluster: KafkaNodes, figures: dict, name: str, seconds: int, subjects: str, bundle):
    """Adds the rate at which the cluster catches up."""
    result = bench(cluster, BACKLOG_RATE * seconds, 0, subjects, bundle)
    figures[f"rate from a backlog {name}, events/s"] = int(result["events_per_s"]) if result["kept"] else 0
    figures[f"CPU per event and replica from a backlog {name}, µs"] = result["us"]
    figures[f"blocks/s from a backlog {name}"] = float(result["blocks_per_s"])
    yield


def add_counting(cluster: AnyNodes):
    """Adds a clause that counts every event."""
    (file := cluster.home / "counting.yaml").write_text(COUNTING)
    cluster.cli("policy", "add", file, *cluster.administrators)
    yield


def measurements(cluster: AnyNodes, figures: dict, seconds: int, stored: int) -> list:
    """Returns generators that yield after each round. New subjects come last, because they evict the others."""
    zipf = f"zipf:{stored}"
    return [
        steady(cluster, figures, "at 100 single events/s", 100, seconds, zipf, 1),
        steady(cluster, figures, "at 1,000 events/s, bundled as they come", 1000, seconds, zipf, None),
        steady(cluster, figures, "at 4,000 events/s", 4000, seconds, zipf, BUNDLE),
        steady(
            cluster, figures, "at 4,000 events/s about 1,000 subjects", 4000, seconds, "uniform:1000", BUNDLE
        ),
        highest(cluster, figures, "of single events", seconds, zipf, 1, SINGLE_FROM),
        highest(cluster, figures, f"in bundles of {BUNDLE}", seconds, zipf, BUNDLE, BUNDLED_FROM),
        add_counting(cluster),
        highest(
            cluster, figures, "with a clause that counts every event", seconds, zipf, BUNDLE, BUNDLED_FROM
        ),
        highest(
            cluster, figures, "with that clause and only new subjects", seconds, "new", BUNDLE, BUNDLED_FROM
        ),
    ]


def kafka_measurements(cluster: KafkaNodes, figures: dict, seconds: int, stored: int) -> list:
    """Warms up the broker's JVM, and returns the generators of the rounds through Kafka."""
    zipf = f"zipf:{stored}"
    for rate, bundle in ((200, 1), (1000, BUNDLE), (500, JSON)):
        bench(cluster, rate, min(seconds, KAFKA_WARM_UP_SECONDS), zipf, bundle)
    return [
        steady(cluster, figures, "at 200 single events/s through Kafka", 200, seconds, zipf, 1),
        highest(cluster, figures, "of single events through Kafka", seconds, zipf, 1, KAFKA_SINGLE_FROM),
        highest(
            cluster,
            figures,
            f"in bundles of {BUNDLE} through Kafka",
            seconds,
            zipf,
            BUNDLE,
            KAFKA_BUNDLED_FROM,
        ),
        highest(cluster, figures, "of plain JSON through a gateway", seconds, zipf, JSON, KAFKA_BUNDLED_FROM),
        from_backlog(cluster, figures, f"of bundles of {BUNDLE}", seconds, zipf, BUNDLE),
        from_backlog(cluster, figures, "of plain JSON", seconds, zipf, JSON),
    ]


def measure(
    binaries: list[str], bus: str, seconds: int, stored: int, round_trip_ms: int
) -> list[dict[str, float]]:
    """Returns the figures of one run for each binary, by their row in the table."""
    figures = [{} for _ in binaries]
    AnyNodes.generator = os.path.abspath(binaries[-1])
    with ExitStack() as stack:
        if round_trip_ms:
            logs = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            slow_network.start(stack, logs, round_trip_ms, validators=4)
        plans = []
        for binary, own in zip(binaries, figures):
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            if bus == "kafka":
                plans.append(
                    kafka_measurements(
                        KafkaNodes(os.path.abspath(binary), directory, stack), own, seconds, stored
                    )
                )
                continue
            cluster = AnyNodes(
                os.path.abspath(binary), directory / "cluster", directory, stack, False, OPTIONS
            )
            cluster.restart("storage.keep_blocks=10s")
            cluster.raise_quota()
            fill(cluster, stored)
            plans.append(measurements(cluster, own, seconds, stored))
        for same_measurement in zip(*plans):
            list(zip_longest(*same_measurement))
    return figures


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("binaries", nargs="+", metavar="BINARY")
    parser.add_argument("--runs", type=int, default=1)
    parser.add_argument("--seconds", type=int, default=60, help="the length of each round")
    parser.add_argument("--stored", type=int, default=1_000_000, help="the number of subjects in the state")
    parser.add_argument(
        "--bus", choices=BUSES, help="only the rounds without Kafka, or only those through it"
    )
    parser.add_argument(
        "--round-trip", type=int, default=0, metavar="MS", help="a delay between the validators"
    )
    options = parser.parse_args()
    if options.round_trip:
        slow_network.enter_namespace()
        AnyNodes.is_far_apart = True
    table = defaultdict(lambda: defaultdict(list))
    for bus in ([options.bus] if options.bus else BUSES) * options.runs:
        for column, figures in enumerate(
            measure(options.binaries, bus, options.seconds, options.stored, options.round_trip)
        ):
            for row, figure in figures.items():
                table[row][column].append(figure)
    print(
        f"\n| median of {options.runs} runs |",
        *(f"{binary} |" for binary in options.binaries),
        "last ÷ first |",
    )
    print("|---|" + "---:|" * (len(options.binaries) + 1))
    for row, columns in table.items():
        medians = [median(figures) for figures in columns.values()]
        ratio = f"{medians[-1] / medians[0]:.2f}" if medians[0] else "–"
        print(f"| {row} |", *(f"{figure:,.1f} |" for figure in medians), f"{ratio} |")


if __name__ == "__main__":
    main()
