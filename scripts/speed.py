"""Measures latency, blocks, syncs, CPU time and the highest rate of four replicas on this machine.

    python speed.py [--runs 5] [--seconds 10] [--stored 1000000] PROGRAM [PROGRAM ...]

Each run starts a new cluster without Kafka, and stores the subjects with `cybermesh bench`. The measured events then
follow Zipf's law over these subjects, while the nodes prune. All events have Ed25519 signatures. The runs of several
programs alternate, so that a change in the machine's load affects all programs alike. The table shows medians.
`make speed` runs this script, with tests/support on PYTHONPATH.
"""

import argparse
import json
import subprocess
import sys
from collections import defaultdict
from statistics import median

from clusters import Cluster, dev
from support import open_url

RATES = (100, 1000)
# The search for the highest rate starts here, because the lower rates have rounds of their own.
SEARCH_FROM = 2000
SYNCS = [f"cybermesh_engine_{store}_sync_seconds_count" for store in ("record", "payload", "state")]
HEIGHT = "cybermesh_engine_certified_height"
OLDEST = 'cybermesh_storage_oldest_height{window="blocks"}'
# Scores belong to a tenant, so only the two detectors of one tenant send events.
PRODUCERS = ("edge-1", "edge-2")
# The subjects are stored in rounds of at most 30 s, at a rate that two cores sustain.
FILL_RATE, FILL_SECONDS = 2000, 30
# A node keeps at least 2,048 heights, so after a short fill it needs some more rounds of 10 s before it prunes.
PRUNE_ROUNDS_MAX = 60


def read_metrics(cluster: Cluster) -> dict[str, str]:
    """Returns the metrics of the first node."""
    admin = cluster.endpoints["nodes"][0]["admin"]
    with open_url(f"http://{admin}/metrics") as answer:
        return dict(line.rsplit(" ", 1) for line in answer.read().decode().splitlines() if line)


def counters(cluster: Cluster) -> tuple[float, float]:
    """Returns the certified height and the number of syncs of the first node."""
    metrics = read_metrics(cluster)
    return float(metrics[HEIGHT]), sum(float(metrics[name]) for name in SYNCS)


def bench(cluster: Cluster, *arguments) -> dict:
    """Returns the answer of `cybermesh bench`, also if the cluster did not keep up."""
    command = [cluster.program, "bench", "--output", "json", "--signatures", "ed25519", *map(str, arguments)]
    command += ["--keys", *(cluster.home / f"producers/{name}.key" for name in PRODUCERS)]
    done = subprocess.run(command, env={"CYBERMESH_HOME": str(cluster.home)}, capture_output=True, text=True, check=False)
    if '"rounds"' not in done.stdout:
        sys.exit(f"{cluster.program} bench failed: {done.stdout}{done.stderr}")
    return json.loads(done.stdout)


def fill(cluster: Cluster, stored: int):
    """Stores at least `stored` subjects, and goes on until the first node has begun to prune."""
    while stored > 0:
        seconds = min(FILL_SECONDS, -(-stored // FILL_RATE))
        (result,) = bench(cluster, "--subjects", "new", "--rate", FILL_RATE, "--seconds", seconds)["rounds"]
        if result["applied"] == "0":
            sys.exit(f"{cluster.program} applied no event: {result}")
        stored -= int(result["applied"])
    for _ in range(PRUNE_ROUNDS_MAX):
        if float(read_metrics(cluster)[OLDEST]) > 0:
            return
        bench(cluster, "--subjects", "zipf:1", "--rate", 100, "--seconds", 10)
    sys.exit(f"{cluster.program} does not prune")


def measure(program: str, seconds: int, stored: int) -> dict[str, float]:
    """Returns the figures of one run, by their row in the table."""
    figures = {}
    load = "--subjects", f"zipf:{stored}", "--seconds", seconds
    with dev(program, "--bus", "none", "--signatures", "ed25519", CYBERMESH_STORAGE__KEEP_BLOCKS="10s") as cluster:
        fill(cluster, stored)
        for rate in RATES:
            before = counters(cluster)
            (result,) = bench(cluster, "--rate", rate, *load)["rounds"]
            blocks, syncs = (new - old for new, old in zip(counters(cluster), before))
            at = f"at {rate:,} events/s"
            figures[f"p50 to the certified decision {at}, ms"] = float(result["certified_p50_ms"])
            figures[f"p99 to the certified decision {at}, ms"] = float(result["certified_p99"])
            figures[f"blocks/s {at}"] = blocks / seconds
            figures[f"syncs per block and replica {at}"] = syncs / blocks
            figures[f"CPU per event and replica {at}, µs"] = float(result["us_per_event_and_node"])
        search = bench(cluster, "--highest", "--rate", SEARCH_FROM, *load)
        kept = [one for one in search["rounds"] if one["of_ceiling"].endswith("%")]
        best = max(kept, key=lambda one: int(one["events_per_s"]), default=defaultdict(int))
        figures["highest rate kept, events/s"] = int(best["events_per_s"])
        figures["CPU per event and replica at that rate, µs"] = float(best["us_per_event_and_node"])
    return figures


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("programs", nargs="+", metavar="PROGRAM")
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=10, help="the length of each round")
    parser.add_argument("--stored", type=int, default=1_000_000, help="the number of subjects in the state")
    options = parser.parse_args()
    table = defaultdict(lambda: defaultdict(list))
    for run in range(1, options.runs + 1):
        for column, program in enumerate(options.programs):
            figures = measure(program, options.seconds, options.stored)
            print(f"run {run} of {options.runs}, {program}:", *(f"{one:.1f}" for one in figures.values()), flush=True)
            for row, figure in figures.items():
                table[row][column].append(figure)
    print(f"\n| median of {options.runs} runs |", *(f"{program} |" for program in options.programs))
    print("|---|" + "---:|" * len(options.programs))
    for row, columns in table.items():
        print(f"| {row} |", *(f"{median(figures):,.1f} |" for figures in columns.values()))


if __name__ == "__main__":
    main()
