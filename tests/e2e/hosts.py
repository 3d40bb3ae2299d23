"""Protects three hosts with one ticket, each in its own network namespace with Debian's sshd, and attacks them.

    unshare --pid --fork --mount-proc --net python hosts.py BINARY

`cybermesh-agent` and `cybermesh-gateway` lie beside BINARY. The cluster and the attackers share this namespace.
"""

import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from datetime import datetime, timezone
from pathlib import Path
from threading import Thread

from clusters import dev
from support import ROOT, Process, assert_equal, assert_in, run, run_checks, until

SSH_PORT = 2222
NETWORK = (
    "ip link set lo up; for net in 198.51.100.0/24 203.0.113.0/24; do ip route add local $net dev lo; done"
)
LINK = """
    ip link add host$1 type veth peer name eth0 netns $2; ip address add 10.78.$1.1/24 dev host$1; ip link set host$1 up
    nsenter -t $2 -n sh -ec "ip link set lo up; ip address add 10.78.$1.2/24 dev eth0; ip link set eth0 up
        ip route add default via 10.78.$1.1"
"""
RSYSLOG = r"""
    printf 'module(load="imuxsock" SysSock.Name="%s/syslog")\nauth,authpriv.* %s/auth.log\n' "$PWD" "$PWD" >rsyslog.conf
    exec "$1/usr/sbin/rsyslogd" -n -i NONE -f rsyslog.conf -M "$(echo "$1"/usr/lib/*/rsyslog)"
"""
# sshd gets its own /dev/log and accounts. It runs as `alice`, because as root it would need a second user.
SSHD = f"""
    "$1/usr/bin/ssh-keygen" -q -t ed25519 -N '' -f ssh.key
    echo "alice:$(echo secret | openssl passwd -6 -stdin):1000:1000::/:/bin/sh" >passwd
    mkdir dev; mount --rbind /dev dev; mount -t tmpfs none /dev; mount --bind passwd /etc/passwd
    ln -s "$PWD/dev/null" "$PWD/dev/urandom" /dev; ln -s "$PWD/syslog" /dev/log
    exec unshare --map-user=1000 --map-group=1000 "$1/usr/sbin/sshd" -D -f /dev/null -h "$PWD/ssh.key" -p {SSH_PORT} -o PidFile=none
"""


def forward(listener: socket.socket, port: int) -> None:
    """Passes a host's connections to a node, which listens only on this namespace's loopback."""

    def pump(source: socket.socket, target: socket.socket) -> None:
        try:
            while data := source.recv(65536):
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)
        except OSError:
            target.close()

    while True:
        client, _ = listener.accept()
        node = socket.create_connection(("127.0.0.1", port))
        for ends in ((client, node), (node, client)):
            Thread(target=pump, args=ends, daemon=True).start()


def listen_in(pid: int, port: int) -> socket.socket:
    """Opens a port on the loopback of another process's namespace."""
    ours, theirs = socket.socketpair()
    script = f"import socket as s; l = s.create_server(('127.0.0.1', {port})); s.send_fds(s.socket(fileno=0), [b'x'], [l.fileno()])"
    with ours, theirs:
        run(["nsenter", "-t", pid, "-n", sys.executable, "-c", script], stdin=theirs)
        return socket.socket(fileno=socket.recv_fds(ours, 1, 1)[1][0])


class Host:
    """A server with sshd, which is enrolled as the guide says."""

    def __init__(self, site, number: int):
        self.site, self.name, self.address = site, f"web-{number}", f"10.78.{number}.2"
        self.home = site.scratch / self.name
        self.home.mkdir()
        self.log = self.home / "auth.log"
        self.log.touch()

        holder = self.start("namespace", ["unshare", "--net", "sleep", "infinity"]).child.pid
        until(
            "the namespace", lambda: os.readlink(f"/proc/{holder}/ns/net") != os.readlink("/proc/self/ns/net")
        )
        run(["sh", "-ec", LINK, "sh", number, holder])
        self.inside = ["nsenter", "-t", holder, "-n"]
        for node in site.cluster.endpoints["nodes"]:
            for port in (int(node[api].rsplit(":")[1]) for api in ("grpc", "http")):
                Thread(target=forward, args=(listen_in(holder, port), port), daemon=True).start()

        self.start("rsyslog", ["sh", "-ec", RSYSLOG, "sh", site.tree]).until(
            "syslog", (self.home / "syslog").exists
        )
        sshd = self.start("sshd", [*self.inside, "unshare", "--mount", "sh", "-ec", SSHD, "sh", site.tree])
        sshd.until("sshd listens", lambda: "Server listening" in self.log.read_text())

        self.enrol("agent")
        settings = 'network = "cybermesh"\ntenant = "acme"\nlinger_ms = 1000\n'
        source = f'[[source]]\npreset = "sshd"\nnumber = 1\nfile = "{self.log}"\nbegin = "oldest"\n'
        (self.home / "gateway/gateway.toml").write_text(settings + source)
        self.start("agent", [*self.inside, site.agent, "--home", "agent", "--nftables"])
        self.start("gateway", [*self.inside, site.gateway, "--host", "gateway"])

    def start(self, name: str, command: list) -> Process:
        process = Process(self.home / f"{name}.log", command, cwd=self.home, env=self.site.env)
        return self.site.stack.enter_context(process)

    def enrol(self, home: str) -> str:
        (self.home / "ticket").write_text((self.site.scratch / "ticket").read_text())
        command = [
            self.site.agent,
            "enrol",
            "ticket",
            "--name",
            self.name,
            "--home",
            home,
            "--gateway-home",
            "gateway",
        ]
        done = subprocess.run(
            [*map(str, self.inside + command)], cwd=self.home, capture_output=True, text=True
        )
        return done.stdout + done.stderr

    def answers(self, source: str) -> bool:
        try:
            socket.create_connection((self.address, SSH_PORT), 1, (source, 0)).close()
        except TimeoutError:
            return False
        return True

    def guess(self, source: str) -> None:
        options = "StrictHostKeyChecking=no UserKnownHostsFile=/dev/null ConnectTimeout=3 ServerAliveInterval=1 NumberOfPasswordPrompts=1"
        command = [
            self.site.tree / "usr/bin/ssh",
            "-F",
            "none",
            *(f"-o{option}" for option in options.split()),
        ]
        askpass = {"SSH_ASKPASS": ROOT / "tests/e2e/fixtures/askpass.sh", "SSH_ASKPASS_REQUIRE": "force"}
        env = self.site.env | askpass | {"PASSWORD": "guess"}
        run([*command, "-p", SSH_PORT, "-b", source, f"alice@{self.address}", "true"], codes=(255,), env=env)

    def forge(self, addresses: list) -> None:
        now = datetime.now(timezone.utc).isoformat()
        line = "{} {} sshd[{}]: Failed password for root from {} port 4711 ssh2\n"
        with self.log.open("a") as log:
            log.writelines(
                line.format(now, self.name, pid, address) for pid, address in enumerate(addresses, 100)
            )


class Site:
    def __init__(self, binary: str, stack: ExitStack):
        run(["sh", "-ec", NETWORK])
        self.stack, self.scratch = stack, Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.tree = Path(run([ROOT / "scripts/unpack.sh", "detectors"]).strip())
        libraries = ":".join(str(path) for path in self.tree.glob("**/lib/*-linux-gnu"))
        self.env = os.environ | {"LD_LIBRARY_PATH": libraries}
        self.agent, self.gateway = (
            Path(binary).resolve().with_name(f"cybermesh-{part}") for part in ("agent", "gateway")
        )

        self.cluster = stack.enter_context(dev(binary, "--bus", "none"))
        ticket = (
            f"agent ticket --scope acme/web --count 99 --ttl 1h --detect sshd --out {self.scratch}/ticket"
        )
        self.cluster.cli(*ticket.split(), *self.cluster.administrators)
        self.hosts = [Host(self, number) for number in (1, 2, 3)]

    def summary(self, address: str) -> str:
        return self.cluster.cli("rule", "explain", address)["summary"].removeprefix(f"ip {address} ")

    def await_answers(self, address: str, expected: list) -> None:
        until(
            f"{address} gets {expected}", lambda: [host.answers(address) for host in self.hosts] == expected
        )


def forged_lines_block_only_on_their_host(site: Site) -> None:
    customer, marker = "203.0.113.7", "203.0.113.8"
    site.hosts[0].forge([customer] * 200 + [marker] * 5)
    site.await_answers(marker, [False, True, True])
    assert_equal(site.summary(customer), "is blocked on 1 of 3 hosts")

    # An agent that enforces a later rule has seen all that the forged lines have caused.
    site.cluster.cli("rule", "deny", marker, "--reason", "test")
    site.await_answers(marker, [False, False, False])
    assert_equal([host.answers(customer) for host in site.hosts], [False, True, True], "hosts that answer")

    site.cluster.cli("rule", "lift", customer, "--reason", "forged")
    site.await_answers(customer, [True, True, True])


def attacker_on_two_hosts_is_dropped_on_the_third(site: Site) -> None:
    attacker = "198.51.100.9"
    for host, summary in zip(site.hosts, ["is blocked on 1 of 3 hosts", "is blocked"]):
        for _ in range(5):
            host.guess(attacker)
        until(summary, lambda: site.summary(attacker) == summary)
    site.await_answers(attacker, [False, False, False])

    site.cluster.cli("rule", "lift", attacker, "--false-positive")
    site.await_answers(attacker, [True, True, True])


def flood_delays_no_ban_by_more_than_a_minute(site: Site) -> None:
    """Web-1 logs ten times its quota, from addresses that stay below the count. Attackers guess every 2 s."""
    attackers = {"198.51.100.21": site.hosts[0], "198.51.100.22": site.hosts[1]}
    delays = {}
    for second in range(150):
        begin = time.monotonic()
        site.hosts[0].forge([f"2001:db8:{second:x}:{number // 4:x}::1" for number in range(300)])
        for address, host in attackers.items():
            if second >= 40 and second % 2 == 0 and address not in delays:
                host.forge([address])
                if site.summary(address) != "is not blocked":
                    delays[address] = second - 48
        if len(delays) == 2:
            break
        time.sleep(max(0, begin + 1 - time.monotonic()))

    print("seconds from the fifth guess to the ban:", delays)
    assert_in("quota.exceeded", (site.hosts[0].home / "gateway.log").read_text(), "the flood fills the quota")
    assert_equal(delays.get("198.51.100.21", 99) <= 60, True, "the flooded host bans in time")
    assert_equal(delays.get("198.51.100.22", 99) <= 10, True, "the other host bans in time")


def flood_does_not_delay_the_kill_switch(site: Site) -> None:
    attacker = "198.51.100.31"
    for host in site.hosts[1:]:
        host.forge([attacker] * 5)
    site.await_answers(attacker, [False, False, False])

    log = site.hosts[0].home / "gateway.log"
    refusals = log.read_text().count("quota.exceeded")
    site.hosts[0].forge([f"2001:db8:ffff:{number // 4:x}::1" for number in range(20_000)])
    until("the flood fills the quota", lambda: log.read_text().count("quota.exceeded") > refusals)

    begin = time.monotonic()
    site.cluster.cli("rule", "suspend")
    site.await_answers(attacker, [True, True, True])
    assert_equal(time.monotonic() - begin <= 5, True, "the kill switch acts within 5 s")
    site.cluster.cli("rule", "resume")


def killed_enrolment_can_be_repeated(site: Site) -> None:
    """Kills each enrolment a little later than the one before, until one ends in time."""
    for attempt in range(90):
        home = site.scratch / f"killed-{attempt}"
        home.mkdir()
        (home / "ticket").write_text((site.scratch / "ticket").read_text())
        command = [site.agent, "enrol", "ticket", "--name", home.name, "--home", "a", "--gateway-home", "g"]
        try:
            subprocess.run(command, cwd=home, capture_output=True, timeout=0.005 * 1.3**attempt, check=True)
            break
        except subprocess.TimeoutExpired:
            if (home / "ticket").exists():
                assert_in("is enrolled", run(command, cwd=home), f"the enrolment after kill {attempt}")
            assert_equal((home / "g/host.key").exists(), True, "the host has its key")
    assert_equal(attempt > 2, True, "some enrolments were killed")


def ticket_warns_about_a_group_without_a_policy(site: Site) -> None:
    ticket = "agent ticket --scope acme/db --count 1 --ttl 1h --detect sshd,fail2bna"
    warning = site.cluster.cli(*ticket.split(), *site.cluster.administrators)["warning"]
    assert_in("names the group fail2bna;", warning, "the warning")


def enrolment_can_be_repeated_and_a_new_machine_is_told_the_way_back(site: Site) -> None:
    host = site.hosts[2]
    key = (host.home / "gateway/host.key").read_text()
    assert_in("acme/web/web-3 is enrolled", host.enrol("agent"), "the second enrolment")
    assert_equal(
        ((host.home / "gateway/host.key").read_text(), (host.home / "ticket").exists()), (key, False)
    )

    assert_in("cybermesh agent remove", host.enrol("reinstalled"), "the refusal of a taken name")
    site.cluster.cli("agent", "remove", "acme/web/web-3", *site.cluster.administrators)
    until(
        "the removed host's source is gone",
        lambda: (
            [
                len(key["sources"])
                for key in site.cluster.cli("gateway", "list")["detectors"]
                if key["name"] == "acme/web/web-3"
            ]
            == [0]
        ),
    )
    assert_in("was removed", host.enrol("agent"), "the enrolment of a removed agent's home")
    assert_in("acme/web/web-3 is enrolled", host.enrol("reinstalled"), "the enrolment after the removal")
    assert_equal(
        json.loads((host.home / "gateway/host.key").read_text()) == json.loads(key), False, "same key"
    )


def main(binary: str) -> int:
    checks = [
        forged_lines_block_only_on_their_host,
        attacker_on_two_hosts_is_dropped_on_the_third,
        flood_delays_no_ban_by_more_than_a_minute,
        flood_does_not_delay_the_kill_switch,
        enrolment_can_be_repeated_and_a_new_machine_is_told_the_way_back,
        killed_enrolment_can_be_repeated,
        ticket_warns_about_a_group_without_a_policy,
    ]
    with ExitStack() as stack:
        site = Site(binary, stack)
        code = run_checks(checks, site)
        if code:
            subprocess.run(["tail", "-n", "15", *site.scratch.glob("*/gateway.log")], check=False)
        return code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
