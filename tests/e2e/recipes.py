"""Follows the guides' recipes for log shippers and CrowdSec with the unmodified programs, up to a dropped packet.

    unshare --pid --fork --mount-proc --net python recipes.py BINARY [rsyslog|fluent_bit|crowdsec ...]

The servers switch between users, so this needs root. `fluent_bit` needs the program `fluent-bit` on the PATH, which no
package registry has, so it runs only if it is named.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from datetime import datetime
from pathlib import Path

from clusters import dev
from support import ROOT, Process, assert_equal, assert_in, listens, run, run_checks, until

KAFKA = ROOT / "scripts/kafka.sh"
SERVER, SSH_PORT, WEB_PORT = "10.78.0.1", 2222, 8000
VICTIM, PARTNER = "198.51.100.70", "198.51.100.80"
TOKEN = "0123456789abcdef"
MACHINE = """
    ip link set lo up
    ip link add outside type veth peer name eth0 netns "$1"; ip address add 10.78.0.1/24 dev outside
    ip link set outside up; ip route add 198.51.100.0/24 via 10.78.0.2
    nsenter -t "$1" -n sh -ec "ip link set lo up; ip address add 10.78.0.2/24 dev eth0; ip link set eth0 up
        ip route add local 198.51.100.0/24 dev lo"

    mkdir dev; mount --rbind /dev dev; mount -t tmpfs -o mode=755 none /dev
    for device in null urandom random zero; do touch /dev/$device; mount --bind dev/$device /dev/$device; done
    ln -s /proc/self/fd /dev/fd; ln -s /run/systemd/journal/dev-log /dev/log
    for directory in /run /var/log /var/lib; do mount -t tmpfs -o mode=755 none $directory; done
    mkdir /run/sshd /var/lib/fluent-bit etc work; touch /var/log/fail2ban.log
    mount -t overlay -o lowerdir=/etc,upperdir=etc,workdir=work none /etc
    openssl rand -hex 16 >/etc/machine-id
    for user in sshd alice; do id $user || useradd --system $user; done
    usermod --password "$(openssl passwd -6 secret)" alice
"""
NGINX = f"""daemon off; pid nginx.pid; error_log stderr; events {{}}
http {{ access_log /var/log/access.log; server {{ listen {WEB_PORT}; return 404; }} }}"""
# The file has no `online_client`, so CrowdSec doesn't call its vendor.
CROWDSEC = r"""
    hub=$1/usr/share/crowdsec/hub
    for item in parsers/s00-raw/syslog-logs parsers/s01-parse/nginx-logs parsers/s02-enrich/http-logs scenarios/http-probing; do
        mkdir -p "crowdsec/${item%/*}"; ln -s "$hub/${item%/*}/crowdsecurity/${item##*/}.yaml" "crowdsec/$item.yaml"
    done
    cp -r "$1/etc/crowdsec/patterns" "$1/etc/crowdsec/simulation.yaml" crowdsec
    mkdir /run/plugins; cp "$1"/usr/lib/crowdsec/plugins/*http /run/plugins/notification-http
    echo '{filename: /var/log/access.log, labels: {type: nginx}}' >acquis.yaml
    cat >crowdsec.yaml <<END
common: {log_media: stdout, log_level: info}
config_paths: {config_dir: crowdsec, data_dir: ., hub_dir: "$hub", index_path: "$hub/.index.json",
  notification_dir: notifications, plugin_dir: /run/plugins}
crowdsec_service: {acquisition_path: acquis.yaml}
db_config: {type: sqlite, db_path: crowdsec.db}
plugin_config: {user: nobody, group: nogroup}
api:
  client: {credentials_path: credentials.yaml}
  server: {listen_uri: "127.0.0.1:8080", profiles_path: profiles.yaml}
END
    touch credentials.yaml; cscli -c crowdsec.yaml machines add test --auto --force -f credentials.yaml
    exec crowdsec -c crowdsec.yaml
"""


def example(guide: str, part: str) -> str:
    """Returns the guide's first code block that contains a text."""
    blocks = re.findall(r"```\w+\n(.*?)```", (ROOT / f"docs/guides/{guide}.md").read_text(), re.S)
    return next(block for block in blocks if part in block)


class Site:
    """A server with journald, sshd and an agent, and the attackers' namespace."""

    def __init__(self, binary: str, stack: ExitStack):
        self.binary, self.stack = os.path.abspath(binary), stack
        trees = [Path(run([ROOT / "scripts/unpack.sh", name]).strip()) for name in ("detectors", "enforcers")]
        self.tree = trees[0]
        programs = [str(tree / "usr" / kind) for tree in trees for kind in ("bin", "sbin")]
        libraries = [str(path) for tree in trees for path in tree.glob("**/lib/*-linux-gnu")]
        self.env = os.environ | {
            "PATH": ":".join([*programs, os.environ["PATH"]]),
            "LD_LIBRARY_PATH": ":".join(libraries),
        }

        holder = self.start("namespace", ["unshare", "--net", "sleep", "infinity"]).child.pid
        until(
            "the namespace", lambda: os.readlink(f"/proc/{holder}/ns/net") != os.readlink("/proc/self/ns/net")
        )
        run(["sh", "-ec", MACHINE, "sh", holder])
        stack.callback(run, ["umount", "--lazy", "/etc", "dev"])
        self.outside = ["nsenter", "-t", holder, "-n"]

        self.start("journald", ["/lib/systemd/systemd-journald"]).until("/dev/log", Path("/dev/log").exists)
        run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "ssh.key"], env=self.env)
        options = ["-D", "-f", "/dev/null", "-h", Path("ssh.key").resolve(), "-p", SSH_PORT]
        self.start("sshd", [self.tree / "usr/sbin/sshd", *options]).until("sshd", lambda: listens(SSH_PORT))

        self.cluster = stack.enter_context(dev(binary, "--bus", "none"))
        self.env["CYBERMESH_HOME"] = str(self.cluster.home)
        agent = self.start("agent", [self.binary, "agent", "--nftables"])
        agent.until("the agent", lambda: "agent_enforces" in agent.log.read_text())
        self.broker = None

    def start(self, name: str, command: list, stack: ExitStack | None = None) -> Process:
        return (stack or self.stack).enter_context(Process(Path(f"{name}.log"), command, env=self.env))

    def gateway(self, settings: str, ready: str, stack: ExitStack, *options: str) -> None:
        Path("gateway.toml").write_text(settings)
        Path("gateway.log").unlink(missing_ok=True)
        gateway = self.start("gateway", [self.binary, "gateway", "--config", "gateway.toml", *options], stack)
        gateway.until(ready, lambda: ready in gateway.log.read_text())

    def read_topics(self, stack: ExitStack) -> None:
        """Runs the guide's gateway, with both of its sources."""
        if self.broker is None:
            run([KAFKA, "start", Path("kafka").resolve()], start_new_session=True)
            self.stack.callback(run, [KAFKA, "stop", Path("kafka").resolve()])
            self.broker = Path("kafka/bootstrap").read_text().strip()
            for topic in ("logs.sshd", "logs.fail2ban"):
                run([KAFKA, "topic", Path("kafka").resolve(), topic, 1])
        settings = example("shippers", "home_networks") + example("shippers", 'unwrap = "log"')
        settings = settings.replace("[[source]]", '[[source]]\nbegin = "oldest"')
        self.gateway(settings, "", stack, "--broker", self.broker)

    def passes(self, source: str) -> bool:
        connect = f"import socket; socket.create_connection(('{SERVER}', {SSH_PORT}), 2, ('{source}', 0))"
        command = [*map(str, self.outside), sys.executable, "-c", connect]
        return subprocess.run(command, capture_output=True).returncode == 0

    def guess(self, source: str) -> None:
        options = "StrictHostKeyChecking=no UserKnownHostsFile=/dev/null ConnectTimeout=3 ServerAliveInterval=2 NumberOfPasswordPrompts=1"
        ssh = ["ssh", "-F", "none", *(f"-o{option}" for option in options.split()), "-p", SSH_PORT]
        askpass = {"SSH_ASKPASS": ROOT / "tests/e2e/fixtures/askpass.sh", "SSH_ASKPASS_REQUIRE": "force"}
        env = self.env | askpass | {"PASSWORD": "guess"}
        run([*self.outside, *ssh, "-b", source, f"alice@{SERVER}", "true"], codes=(255,), env=env)

    def forge(self) -> None:
        """Blames the victim as a local user, as a container's output in a service, and as Docker's journal driver."""
        line = f"Failed password for root from {VICTIM} port 4711 ssh2"
        for _ in range(6):
            run(["logger", "-t", "sshd", "-i", "-p", "auth.info", line], user="alice")
            run(["systemd-cat", "-t", "sshd", "echo", line])
            run(["logger", "--journald"], input=f"SYSLOG_IDENTIFIER=sshd\nMESSAGE={line}\n")

    def expect_only_real_guesses_to_block(self, attacker: str) -> None:
        """The forged lines precede each guess in the only partition, so the ban shows that they are past."""

        def is_dropped() -> bool:
            self.forge()
            self.guess(attacker)
            return not self.passes(attacker)

        assert_equal(self.passes(attacker), True, "the attacker passes at first")
        until("the attacker's packets are dropped", is_dropped)
        assert_in("policy */sshd", json.dumps(self.cluster.cli("rule", "explain", attacker)), "the cause")
        assert_in(VICTIM, run(["journalctl", "-t", "sshd"]), "the journal")
        assert_equal(self.passes(VICTIM), True, "the victim passes")


def rsyslog(site: Site) -> None:
    with ExitStack() as stack:
        site.read_topics(stack)
        Path("rsyslog.conf").write_text(example("shippers", "omkafka").replace("kafka:9092", site.broker))
        modules = next(site.tree.glob("usr/lib/*/rsyslog"))
        site.start("rsyslog", ["rsyslogd", "-n", "-i", "NONE", "-f", "rsyslog.conf", "-M", modules], stack)
        site.expect_only_real_guesses_to_block("198.51.100.1")

    answer = site.cluster.cli("gateway", "check", "--sshd", "journal")
    assert_equal([row["subject"] for row in answer["subjects"]], ["ip 198.51.100.1"], "the journal's check")


def fluent_bit(site: Site) -> None:
    with ExitStack() as stack:
        site.read_topics(stack)
        settings = example("shippers", "Systemd_Filter") + example("shippers", "Name  tail")
        Path("fluent-bit.conf").write_text(settings.replace("kafka:9092", site.broker))
        site.start("fluent-bit", ["fluent-bit", "-c", "fluent-bit.conf"], stack)
        site.expect_only_real_guesses_to_block("198.51.100.2")

        with open("/var/log/fail2ban.log", "a") as log:
            log.write(
                f"{datetime.now():%F %T},000 fail2ban.actions [7]: NOTICE  [nginx-login] Ban 198.51.100.3\n"
            )
        until("the ban in a wrapped line", lambda: not site.passes("198.51.100.3"))


def crowdsec(site: Site) -> None:
    scanner = "198.51.100.4"
    Path("crowdsec.token").write_text(TOKEN)
    Path("notifications").mkdir()
    Path("notifications/cybermesh.yaml").write_text(example("web-and-mail", "toJson").replace("TOKEN", TOKEN))
    Path("profiles.yaml").write_text(example("web-and-mail", "on_success"))
    Path("nginx.conf").write_text(NGINX)

    with ExitStack() as stack:
        settings = example("web-and-mail", 'preset = "crowdsec"').replace("number = 1", "number = 3")
        site.gateway(settings, "gateway_listening", stack)
        os.mkdir("/var/lib/nginx")
        nginx = site.start("nginx", ["nginx", "-e", "stderr", "-p", Path.cwd(), "-c", "nginx.conf"], stack)
        nginx.until("nginx", lambda: listens(WEB_PORT))
        engine = site.start("crowdsec", ["sh", "-ec", CROWDSEC, "sh", site.tree], stack)
        engine.until("CrowdSec", lambda: "Starting processing data" in engine.log.read_text())

        def scan(source: str) -> bool:
            curl = [
                "curl",
                "--silent",
                "--noproxy",
                "*",
                "--max-time",
                "2",
                "--fail-early",
                "--interface",
                source,
            ]
            run([*site.outside, *curl, f"http://{SERVER}:{WEB_PORT}/secret-[1-20]"], codes=(0, 28))
            return f"Ip {source} performed" in engine.log.read_text()

        engine.until("the partner's alert", lambda: scan(PARTNER))
        engine.until("the scanner's alert", lambda: scan(scanner))
        until("the scanner's packets are dropped", lambda: not site.passes(scanner))
        assert_in("http-probing", json.dumps(site.cluster.cli("rule", "explain", scanner)), "the cause")
        assert_equal(site.passes(PARTNER), True, "the partner passes")


if __name__ == "__main__":
    checks = [globals()[name] for name in sys.argv[2:]] or [rsyslog, crowdsec]
    program = os.path.abspath(sys.argv[1])
    with ExitStack() as resources:
        os.chdir(resources.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        sys.exit(run_checks(checks, Site(program, resources)))
