"""Stands in for `docker compose` on a machine without an engine, for the commands that the documents use.

Each service of compose.yaml runs its own command line, variables and health check, in a network and with mounts of its
own. The caller is root in new namespaces, whose end stops all services. Images, users, Prometheus and Grafana are left
out; engine.sh has them.
"""

import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from graphlib import TopologicalSorter
from pathlib import Path

import yaml

STATE = Path.home() / "engine"
SERVICES = yaml.safe_load(Path("compose.yaml").read_text().replace("$$", "$"))["services"]
del SERVICES["prometheus"], SERVICES["grafana"]
ADDRESSES = {name: f"172.30.0.{number}" for number, name in enumerate(SERVICES, 2)}
# These services also have an address in the demo's network, by which they know each other.
IN_DEMO = {
    name: service["networks"]["demo"]["ipv4_address"]
    for name, service in SERVICES.items()
    if "networks" in service
}
JARS = f"{os.environ['CYBERMESH_CACHE']}/kafka-{SERVICES['kafka']['image'].split(':')[1]}-tools/*"
JAVA = f"java -Xmx320m -XX:TieredStopAtLevel=1 -Dorg.slf4j.simpleLogger.defaultLogLevel=warn -cp '{JARS}'"
START_S = 240
# An engine chooses a free port where compose.yaml names none. This one is below the ports of outgoing connections.
CHOSEN_PORT = "32000"


def sh(script: str) -> None:
    subprocess.run(["sh", "-ec", script], check=True)


def ports(name: str) -> list:
    """Returns the host's address, the host's port and the inner port of each published port."""
    return [port.replace("::", f":{CHOSEN_PORT}:").split(":") for port in SERVICES[name].get("ports", [])]


def create_network() -> None:
    STATE.mkdir()
    (STATE / "hosts").write_text(
        "127.0.0.1 localhost\n" + "".join(f"{ip} {name}\n" for name, ip in (ADDRESSES | IN_DEMO).items())
    )
    sh(f"""mount --bind {STATE}/hosts /etc/hosts
        mkdir {STATE}/busybox; busybox --install -s {STATE}/busybox
        ip link add name engine up type bridge; ip address add 172.30.0.1/24 dev engine
        echo 1 >/proc/sys/net/ipv4/conf/engine/route_localnet
        nft 'table ip engine {{ chain ports {{ type nat hook output priority -100; }};
            chain back {{ type nat hook postrouting priority 100; oifname engine ip saddr 127.0.0.1 masquerade; }}; }}'""")
    for name, ip in ADDRESSES.items():
        net = STATE / f"{name}.net"
        sh(f"""touch {net}; unshare --net={net} ip link set lo up
            ip link add name {name} master engine up type veth peer name eth0 netns {net}
            nsenter --net={net} sh -ec 'ip link set eth0 up; ip address add {ip}/24 dev eth0'""")
        if name in IN_DEMO:
            sh(f"nsenter --net={net} ip address add {IN_DEMO[name]}/28 dev eth0")
        for host, published, inner in ports(name):
            sh(f"nft add rule ip engine ports ip daddr {host} tcp dport {published} dnat to {ip}:{inner}")


def inside(name: str, command: list) -> list:
    """Returns the command line that runs `command` in a container of the service."""
    service, script = SERVICES[name], ["mount -t tmpfs srv /srv"]
    for source, target, *mode in (
        volume.split(":") for volume in service.get("volumes", []) if ":/srv/" in volume
    ):
        directory = Path(source).resolve() if source.startswith(".") else STATE / "volumes" / source
        access = "ro" if mode in (["ro"], ["ro,z"]) else "rw"
        script.append(f"mkdir -p '{directory}' {target}; mount --bind -o {access} '{directory}' {target}")
    script += [
        f"mkdir {path.partition(':')[0]}" for path in service.get("tmpfs", []) if path.startswith("/srv/")
    ]
    variables = {
        "PATH": f"{STATE}/busybox" if "busybox" in service["image"] else os.environ["PATH"],
        "CYBERMESH_NODE_HOME": "/srv/node",
        **service.get("environment", {}),
    }
    if "/tmp" in service.get("tmpfs", []):
        # A mount on /tmp could hide the binary.
        variables["TMPDIR"] = STATE / f"{name}.tmp"
        variables["TMPDIR"].mkdir(exist_ok=True)
    alone = [
        "env",
        "-i",
        "-C",
        service.get("working_dir", "/"),
        *(f"{key}={value}" for key, value in variables.items()),
    ]
    script.append("exec " + shlex.join(alone + command))
    network = service.get("network_mode", "").partition("service:")[2] or name
    return ["nsenter", f"--net={STATE}/{network}.net", "unshare", "--mount", "sh", "-ec", "\n".join(script)]


def entry_point(name: str, arguments: list | None = None) -> list:
    service, file = SERVICES[name], STATE / "kafka.properties"
    arguments = arguments or service.get("command", [])
    if "cybermesh" in service["image"]:
        return ["cybermesh", *(arguments or ["start"])]
    match service.get("entrypoint", []) + arguments:
        case ["/opt/kafka/bin/kafka-console-producer.sh", *options]:
            return [*shlex.split(JAVA), "org.apache.kafka.tools.ConsoleProducer", *options]
        case ["wget", flags, "-T", seconds, url]:
            # Debian 12's busybox crashes on -T, so the timeout comes from outside. engine.sh uses the real option.
            fetch = f"{shutil.which('timeout')} {seconds} wget {flags} {url}"
            return ["sh", "-c", f"{fetch} || {{ [ $? = 124 ] && echo 'wget: download timed out'; exit 1; }}"]
        case [_, *_] as words:
            tool = f"{JAVA} org.apache.kafka.tools.TopicCommand"
            return [word.replace("/opt/kafka/bin/kafka-topics.sh", tool) for word in words]
    settings = {
        key.removeprefix("KAFKA_").lower().replace("_", "."): value
        for key, value in service["environment"].items()
    }
    file.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
    prepare = f"{JAVA} kafka.tools.StorageTool format --ignore-formatted -t AAAAAAAAAAAAAAAAAAAAAQ -c {file}"
    return ["sh", "-ec", f"{prepare}; exec {JAVA} kafka.Kafka {file}"]


def wait(name: str) -> None:
    """Waits until a running service is healthy. Like an engine, the function fails if the service ends."""
    check, deadline = (
        SERVICES[name].get("healthcheck", {"test": ["CMD", "cybermesh", "node", "doctor", "--ready"]}),
        time.monotonic() + START_S,
    )
    if check.get("disable"):
        sys.exit(f"container {name} has no healthcheck configured, so Compose 2 cannot wait for it")
    while (
        done := subprocess.run(inside(name, check["test"][1:]), capture_output=True, text=True)
    ).returncode:
        if (
            time.monotonic() > deadline
            or ") Z " in Path("/proc", (STATE / f"{name}.pid").read_text(), "stat").read_text()
        ):
            sys.exit(
                f"{name} is not healthy: {done.stdout}{done.stderr}\n{(STATE / f'{name}.log').read_text()[-4000:]}"
            )
        time.sleep(0.5)


def up() -> None:
    if not STATE.exists():
        create_network()
    needs = {
        name: service.get("depends_on", {}) for name, service in SERVICES.items() if "profiles" not in service
    }
    # A dropped process would be reaped, and `wait` could not see that it has ended.
    started = []
    for name in TopologicalSorter(needs).static_order():
        for other in (other for other, need in needs[name].items() if need["condition"] == "service_healthy"):
            wait(other)
        if "restart" not in SERVICES[name]:
            subprocess.run(inside(name, entry_point(name)), check=True)
        elif not (STATE / f"{name}.pid").exists():
            with open(STATE / f"{name}.log", "ab") as log:
                started.append(subprocess.Popen(inside(name, entry_point(name)), stdout=log, stderr=log))
            (STATE / f"{name}.pid").write_text(str(started[-1].pid))
    for name in needs:
        if "restart" in SERVICES[name]:
            wait(name)


def kill(pattern: str) -> None:
    for file in STATE.glob(f"{pattern}.pid"):
        os.kill(int(file.read_text()), signal.SIGKILL)
        file.unlink()


# Compose's own options come before the name of the service. A later `-T` belongs to the command.
match [word for word in sys.argv[1:5] if word not in ("--rm", "-T")] + sys.argv[5:]:
    case ["compose", "up", "--wait"]:
        up()
    case ["compose", "run", name, *arguments]:
        os.execvp("nsenter", inside(name, entry_point(name, arguments)))
    case ["compose", "exec", name, *command]:
        os.execvp("nsenter", inside(name, command))
    case ["compose", "cp", source, target]:
        shutil.copytree(
            STATE / "volumes/cli" / source.removeprefix("init:/srv/cluster/"), target, dirs_exist_ok=True
        )
    case ["compose", "port", name, wanted]:
        print(*(f"{host}:{published}" for host, published, inner in ports(name) if inner == wanted))
    case ["compose", "logs", name]:
        print((STATE / f"{name}.log").read_text())
    case ["compose", "kill", name]:
        kill(name)
    case ["compose", "--profile", "monitoring", "down", *_]:
        kill("*")
    case other:
        sys.exit(f"the stand-in lacks `docker {shlex.join(other)}`")
