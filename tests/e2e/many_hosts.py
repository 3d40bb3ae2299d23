"""Lets a fleet follow four nodes while a tenant-wide ban changes every 10 s, and checks what that costs them.

    python many_hosts.py BINARY [HOSTS [MINUTES]]

Each of the 500 hosts runs the real agent and gateway, which lie beside BINARY. Together they need about 8 GB,
and on two cores they must be release builds.
The gateways get their lines by HTTP, because 500 that poll a file would keep two cores busy.
"""

import json
import os
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import datetime, timezone
from pathlib import Path
from statistics import median
from urllib.error import HTTPError
from urllib.request import Request

from clusters import Nodes
from support import TIMEOUT_S, Process, assert_equal, open_url, run, until

SETTINGS = 'network = "cybermesh"\ntenant = "acme"\nlisten = "{}"\n[[source]]\npreset = "sshd"\nnumber = 1\nhttp = "/sshd"\n'
BAN_PERIOD_S = 10
# Linux shares the cores among sessions. With one for each host, a node would get a thousandth of them when all hosts wake up.
ONE_SESSION = {"start_new_session": False, "process_group": 0}


def listener(home: Path) -> str:
    number = int(home.name.removeprefix("web-"))
    return f"127.78.{number // 250}.{number % 250 + 1}:7480"


def enrol(agent: Path, home: Path) -> None:
    command = [agent, "enrol", home.parent / "ticket", "--keep-ticket", "--name", home.name]
    run([*command, "--home", home / "agent", "--gateway-home", home])
    (home / "gateway.toml").write_text(SETTINGS.format(listener(home)))


def attack(home: Path, address: str) -> None:
    now = datetime.now(timezone.utc).isoformat()
    line = f"{now} {home.name} sshd[7]: Failed password for root from {address} port 4711 ssh2\n"
    request = Request(f"http://{listener(home)}/sshd", line.encode() * 5, {"Content-Type": "text/plain"})

    def is_accepted() -> bool:
        """A sender repeats its request after 503, which means that the outcome took too long."""
        try:
            open_url(request, timeout=TIMEOUT_S).close()
        except HTTPError as error:
            if error.code != 503:
                raise
            return False
        return True

    until(f"{home.name} has reported {address}", is_accepted)


def blocks(home: Path, address: str) -> bool:
    return (home / "denied.txt").exists() and address in (home / "denied.txt").read_text().split()


def applied(cluster: Nodes) -> int:
    """Returns the number of acknowledgements and reports that the first node has applied."""
    with open_url(f"http://{cluster.endpoints['nodes'][0]['admin']}/metrics", timeout=TIMEOUT_S) as answer:
        page = answer.read().decode()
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
        agent, gateway = (
            Path(binary).resolve().with_name(f"cybermesh-{part}") for part in ("agent", "gateway")
        )
        with ThreadPoolExecutor(16) as pool:
            list(pool.map(lambda home: enrol(agent, home), homes))
        for count, home in enumerate(homes, 1):
            outputs = ["--home", home / "agent", "--file", home / "denied.txt", "--format", "plain"]
            stack.enter_context(Process(home / "agent.log", [agent, *outputs], **ONE_SESSION))
            stack.enter_context(Process(home / "gateway.log", [gateway, "--host", home], **ONE_SESSION))
            if count % 20 == 0 or count == hosts:
                until(
                    f"{count} hosts have acknowledged and reported",
                    lambda: applied(cluster) >= hosts + 2 * count,
                    0.5,
                )
        print("all hosts run", flush=True)

        before, begin, delays = applied(cluster), time.monotonic(), []
        for ban in range(minutes * 60 // BAN_PERIOD_S):
            address = f"198.18.{ban // 250}.{ban % 250 + 1}"
            attacked_at = time.monotonic()
            for index in (2 * ban, 2 * ban + 1):
                attack(homes[index % hosts], address)
            until(f"all hosts block {address}", lambda: all(blocks(home, address) for home in homes), 0.5)
            delays.append(time.monotonic() - attacked_at)
            time.sleep(max(0, begin + (ban + 1) * BAN_PERIOD_S - time.monotonic()))

        seconds = time.monotonic() - begin
        rate = (applied(cluster) - before) / seconds
        memory = max(map(peak_mib, cluster.nodes))
        doctor = [binary, "node", "doctor", "--home", cluster.home / "node-1"]
        print(
            json.dumps({"seconds": round(seconds), "bookkeeping_per_s": round(rate, 2), "node_mib": memory})
        )
        print(f"a ban reached all hosts in {median(delays):.0f} s, and the slowest in {max(delays):.0f} s")
        print(run(doctor, env=cluster.env))
        assert_equal(rate <= 2 * hosts / 500, True, "at most 2 acknowledgements and reports a second")
        assert_equal(memory <= 1536, True, "a node needs at most 1.5 GiB")


if __name__ == "__main__":
    main(os.path.abspath(sys.argv[1]), *map(int, sys.argv[2:]))
