"""Lets a fleet follow four nodes while a tenant-wide ban changes every 10 s, and checks what that costs them.

    python many_hosts.py BINARY [HOSTS [MINUTES]]

Each of the 500 hosts runs the real agent and gateway, which lie beside BINARY. Together they need about 6 GB.
"""

import json
import os
import sys
import tempfile
import time
from contextlib import ExitStack
from datetime import datetime, timezone
from pathlib import Path

from clusters import Nodes
from support import Process, assert_equal, run, until

SETTINGS = 'network = "cybermesh"\ntenant = "acme"\n[[source]]\npreset = "sshd"\nnumber = 1\nfile = "auth.log"\nbegin = "oldest"\n'
BAN_PERIOD_S = 10


def start_host(binary: Path, home: Path, stack: ExitStack) -> None:
    agent, gateway = (binary.with_name(f"cybermesh-{part}") for part in ("agent", "gateway"))
    enrol = [agent, "enrol", home.parent / "ticket", "--keep-ticket", "--name", home.name]
    run([*enrol, "--home", home / "agent", "--gateway-home", home])
    (home / "gateway.toml").write_text(SETTINGS)
    (home / "auth.log").touch()

    outputs = ["--home", home / "agent", "--file", home / "denied.txt", "--format", "plain"]
    stack.enter_context(Process(home / "agent.log", [agent, *outputs]))
    stack.enter_context(Process(home / "gateway.log", [gateway, "--host", home]))


def attack(home: Path, address: str) -> None:
    now = datetime.now(timezone.utc).isoformat()
    with (home / "auth.log").open("a") as log:
        for pid in range(100, 105):
            log.write(
                f"{now} {home.name} sshd[{pid}]: Failed password for root from {address} port 4711 ssh2\n"
            )


def blocks(home: Path, address: str) -> bool:
    return (home / "denied.txt").exists() and address in (home / "denied.txt").read_text().split()


def applied(cluster: Nodes) -> int:
    """Returns the number of acknowledgements and reports that the first node has applied."""
    page = run(
        ["curl", "--silent", "--noproxy", "*", f"http://{cluster.endpoints['nodes'][0]['admin']}/metrics"]
    )
    lines = [line for line in page.splitlines() if '"agent.applied"' in line]
    return int(sum(float(line.split()[-1]) for line in lines))


def peak_mib(process: Process) -> int:
    status = Path(f"/proc/{process.child.pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) // 1024


def main(binary: str, hosts: int = 500, minutes: int = 20) -> None:
    with ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = Nodes(binary, scratch / "cluster", scratch, stack, True, ())
        cluster.cli("policy", "add", "sshd", *cluster.administrators)
        ticket = (
            f"agent ticket --scope acme/web --count {hosts} --ttl 1h --detect sshd --out {scratch}/ticket"
        )
        cluster.cli(*ticket.split(), *cluster.administrators)

        homes = [scratch / f"web-{number}" for number in range(hosts)]
        for home in homes:
            start_host(Path(binary).resolve(), home, stack)
        until("each host has enrolled, acknowledged and reported", lambda: applied(cluster) >= 3 * hosts, 1)

        before, begin = applied(cluster), time.monotonic()
        for ban in range(minutes * 60 // BAN_PERIOD_S):
            address = f"198.18.{ban // 250}.{ban % 250 + 1}"
            for index in (2 * ban, 2 * ban + 1):
                attack(homes[index % hosts], address)
            until(f"all hosts block {address}", lambda: all(blocks(home, address) for home in homes), 0.5)
            time.sleep(max(0, begin + (ban + 1) * BAN_PERIOD_S - time.monotonic()))

        seconds = time.monotonic() - begin
        rate = (applied(cluster) - before) / seconds
        memory = max(map(peak_mib, cluster.nodes))
        doctor = [binary, "node", "doctor", "--home", cluster.home / "node-1"]
        print(
            json.dumps({"seconds": round(seconds), "bookkeeping_per_s": round(rate, 2), "node_mib": memory})
        )
        print(run(doctor, env=cluster.env))
        assert_equal(rate <= 2 * hosts / 500, True, "at most 2 acknowledgements and reports a second")
        assert_equal(memory <= 1536, True, "a node needs at most 1.5 GiB")


if __name__ == "__main__":
    main(os.path.abspath(sys.argv[1]), *map(int, sys.argv[2:]))
