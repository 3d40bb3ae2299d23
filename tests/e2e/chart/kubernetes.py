"""A real Kubernetes of four machines, in the namespaces of one computer.

The caller is root in new namespaces for mounts, the network, processes and cgroups, and works in an empty directory.

    this process, 10.9.0.1 ── lan ── m1 to m4, 10.9.0.11 to 10.9.0.14 ── their pods, 10.244.N.0/24
        │ routes between all
        └── further hosts, from `add_host`

This process also runs the control plane and the DNS server. The network plugin enforces no network policy.
"""

import hashlib
import json
import os
import shutil
import subprocess
from pathlib import Path

from support import ROOT, Process, run, until

MACHINES = [f"m{number}" for number in range(1, 5)]
# The second resolver of each machine. Its address is public, so a rule could block it.
RESOLVER = "203.0.114.53"


def sh(script: str) -> str:
    return run(["bash", "-ec", script])


def succeeds(script: str) -> bool:
    return subprocess.run(["bash", "-ec", script], capture_output=True).returncode == 0


def get(objects: str) -> dict:
    return json.loads(sh(f"kubectl get {objects} -o json"))


def create(item: dict) -> None:
    run(["kubectl", "create", "-f", "-"], input=json.dumps({"apiVersion": "v1", **item}))


def is_ready(item: dict) -> bool:
    conditions = item["status"].get("conditions", [])
    is_up = any(one["type"] == "Ready" and one["status"] == "True" for one in conditions)
    return is_up and "deletionTimestamp" not in item["metadata"]


def address_of(machine: str) -> str:
    return f"10.9.0.1{machine[1:]}"


def add_host(name: str, address: str) -> None:
    """Makes a network namespace outside the cluster, in a /24 of its own."""
    router = address.rsplit(".", 1)[0] + ".1"
    sh(f"""ip netns add {name}; ip link add {name} up type veth peer name eth0 netns {name}
        ip address add {router}/24 dev {name}; ip -n {name} address add {address}/24 dev eth0
        ip -n {name} link set lo up; ip -n {name} link set eth0 up; ip -n {name} route add default via {router}""")


def write_busybox_image() -> None:
    """The image serves the chart's init containers, and as the process that holds the namespaces of a pod."""
    sh("""install -D "$(command -v busybox)" busybox/bin/busybox
        for name in sh cp rm find chmod sleep; do ln -s busybox busybox/bin/$name; done
        tar -cf layer.tar -C busybox .""")
    layer = "sha256:" + hashlib.sha256(Path("layer.tar").read_bytes()).hexdigest()
    config = {
        "architecture": sh("dpkg --print-architecture").strip(),
        "os": "linux",
        "config": {"Cmd": ["sleep", "inf"], "Env": ["PATH=/bin"]},
        "rootfs": {"type": "layers", "diff_ids": [layer]},
    }
    Path("config.json").write_text(json.dumps(config))
    manifest = {"Config": "config.json", "RepoTags": ["busybox:1.37"], "Layers": ["layer.tar"]}
    Path("manifest.json").write_text(json.dumps([manifest]))
    sh("tar -cf images/busybox.tar manifest.json config.json layer.tar")


class Kubernetes:
    """Each machine loads the archives in the directory `images`."""

    def __init__(self):
        self.processes: dict[str, Process] = {}
        os.environ["CONTAINERS"] = run([ROOT / "scripts/unpack.sh", "containers"]).strip()
        os.environ["KUBECONFIG"] = str(Path("kubeconfig").resolve())
        write_busybox_image()
        self._mount()
        sh("""ip link set lo up; ip link add lan up type bridge; ip address add 10.9.0.1/24 dev lan
            ip route add default dev lan; echo 1 >/proc/sys/net/ipv4/ip_forward""")
        self._start_control_plane()
        for machine in MACHINES:
            self._boot(machine)
        self._add_volumes()
        self.wait("four machines are ready", lambda: sum(map(is_ready, get("nodes")["items"])) == 4)

    def start(self, name: str, command: str) -> None:
        """Runs a process, whose end fails the test."""
        self.processes[name] = Process(Path(f"{name}.log"), ["bash", "-c", f"exec {command}"]).start()

    def wait(self, goal: str, condition):
        """Waits for a condition. The pause is long, because a call of kubectl is expensive."""

        def checked():
            for name, process in self.processes.items():
                if process.child.poll() is not None:
                    raise AssertionError(f"{name} ended before {goal}: {process.log.read_text()[-2000:]}")
            return condition()

        return until(goal, checked, pause_s=1)

    def reinstall(self, machine: str) -> None:
        """Cuts the power of a machine, and boots it with an empty disk."""
        self.processes.pop(machine).stop()
        sh(f"ip link delete {machine}; ip netns delete {machine}")
        self.wait(f"the disk of {machine} is empty", lambda: succeeds(f"rm -rf {machine}"))
        self._boot(machine)

    def serve_load_balancers(self) -> None:
        """Does the work of a cloud: each service gets an address, whose packets go to the machine of its pod."""
        for index, service in enumerate(get("services")["items"]):
            if service["spec"]["type"] != "LoadBalancer":
                continue
            name, address = service["metadata"]["name"], f"198.51.100.{10 + index}"
            selector = ",".join(f"{label}={value}" for label, value in service["spec"]["selector"].items())
            (pod,) = get(f"pods -l {selector}")["items"]
            status = json.dumps({"status": {"loadBalancer": {"ingress": [{"ip": address}]}}})
            sh(f"""kubectl patch service {name} --subresource status -p '{status}'
                ip route add {address} via {pod["status"]["hostIP"]} src 192.0.2.1
                echo {address} {name.removesuffix("-outside")}.example.com >>hosts""")

    def describe(self) -> str:
        """Returns what explains a failure."""
        script = """kubectl get nodes,pods -o wide; kubectl get events --field-selector type=Warning | tail -n 20
            for pod in $(kubectl get pods -o name); do kubectl logs $pod --all-containers --prefix --tail 4; done
            tail -n 4 *.log"""
        done = subprocess.run(["bash", "-c", script], stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        return done.stdout.decode(errors="replace")

    def _mount(self) -> None:
        """Shows the cgroups of this namespace in /sys, and lets this process use the cluster's DNS."""
        kinds = [line.split(":")[1] for line in Path("/proc/self/cgroup").read_text().splitlines()]
        sh("umount -R /sys; mount -t sysfs none /sys")
        if any(kinds):
            sh("mount -t tmpfs none /sys/fs/cgroup")
            for kind in filter(None, kinds):
                directory = "/sys/fs/cgroup/" + kind.removeprefix("name=")
                options = kind.replace("name=", "none,name=")
                sh(f"mkdir {directory}; mount -t cgroup -o {options} none {directory}")
        else:
            # A cgroup of version 2 passes its controllers on only while it has no process itself.
            sh("""mount -t cgroup2 none /sys/fs/cgroup; cd /sys/fs/cgroup; mkdir test
                for process in $(<cgroup.procs); do echo $process >test/cgroup.procs || true; done
                for name in $(<cgroup.controllers); do echo +$name >cgroup.subtree_control; done
                grep -qw memory cgroup.subtree_control ||
                    { echo 'kubelets cannot start here: the cgroup of this test lacks the memory controller'; exit 1; }""")
        Path("hosts").write_text("127.0.0.1 localhost\n")
        Path("resolv.conf").write_text(
            f"nameserver 10.9.0.1\nnameserver {RESOLVER}\nsearch cluster.local\noptions ndots:5\n"
        )
        # resolv.conf may be a link into /run.
        sh("""mount -t tmpfs none /run; resolver=$(realpath -m /etc/resolv.conf)
            [ -e $resolver ] || install -D /dev/null $resolver
            mount --bind resolv.conf $resolver; mount --bind hosts /etc/hosts""")

    def _start_control_plane(self) -> None:
        sh("""openssl genrsa -out accounts.pem; printf '%s\\n' token,admin,1,system:masters m1,system:node:m1,2,system:nodes >tokens.csv
            kubectl config set-cluster test --server https://10.9.0.1:6443 --insecure-skip-tls-verify
            kubectl config set-credentials admin --token token
            kubectl config set-context test --cluster test --user admin; kubectl config use-context test
            cp kubeconfig system.conf""")
        self.start("etcd", "etcd --data-dir /run/etcd")
        self.start(
            "api",
            "kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address 10.9.0.1 --cert-dir certificates"
            " --token-auth-file tokens.csv --service-cluster-ip-range 10.96.0.0/24 --service-account-issuer test"
            " --service-account-{key,signing-key}-file=accounts.pem --kubelet-preferred-address-types InternalIP"
            " --enable-admission-plugins NodeRestriction",
        )
        self.wait("the API server is ready", lambda: succeeds("kubectl get --raw /readyz"))
        for name in ("kube-controller-manager", "kube-scheduler"):
            self.start(name, f"{name} --kubeconfig system.conf --leader-elect=false --secure-port 0")
        Path("Corefile").write_text(""".:53 {
            bind 10.9.0.1
            hosts hosts example example.com {
                reload 1s
            }
            kubernetes cluster.local {
                kubeconfig system.conf test
                ttl 5
            }
        }""")
        self.start("dns", "coredns")

    def _boot(self, machine: str) -> None:
        number, address = machine[1:], address_of(machine)
        sh(f"""ip netns add {machine}; ip link add {machine} master lan up type veth peer name eth0 netns {machine}
            ip -n {machine} link set eth0 address 02:00:00:00:00:0{number} up; ip -n {machine} link set lo up
            ip -n {machine} address add {address}/24 dev eth0; ip -n {machine} route add default via 10.9.0.1
            ip route replace 10.244.{number}.0/24 via {address}
            mkdir -p {machine}/lib/disk {machine}/log""")
        for other in MACHINES:
            if other != machine:
                sh(f"ip -n {machine} route add 10.244.{other[1:]}.0/24 via {address_of(other)}")
        self.start(
            machine,
            f"nsenter --net=/run/netns/{machine} unshare --mount --pid --uts --fork --kill-child --mount-proc"
            f" {shutil.which('bash')} {Path(__file__).with_name('machine.sh')} {number}",
        )

    def _add_volumes(self) -> None:
        """Each machine has one large disk. The small ones are reachable from all machines, like network volumes."""
        storage_class = {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {
                "name": "disks",
                "annotations": {"storageclass.kubernetes.io/is-default-class": "true"},
            },
            "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer",
        }
        create(storage_class)

        volumes = [(machine, "100Gi", "/var/lib/disk", [machine]) for machine in MACHINES]
        for number in range(6):
            directory = Path(f"volumes/{number}").resolve()
            directory.mkdir(parents=True)
            volumes.append((f"network-{number}", "1Gi", str(directory), MACHINES))

        for name, size, path, machines in volumes:
            hosts = {"key": "kubernetes.io/hostname", "operator": "In", "values": machines}
            spec = {
                "storageClassName": "disks",
                "capacity": {"storage": size},
                "accessModes": ["ReadWriteOnce"],
                # With `hostPath`, the kubelet would not apply `fsGroup`.
                "local": {"path": path},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [hosts]}]}},
            }
            create({"kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec})
