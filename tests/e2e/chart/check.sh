#!/usr/bin/env bash
# Lints the Helm chart, validates its objects, and lets run.py follow its guide under real kubelets,
# with the binaries in BINARIES.
set -euo pipefail
PATH=$CYBERMESH_CACHE/venv-chart/bin:$PATH chart=deploy/helm/cybermesh scratch=$(mktemp -d) groups=()

clean_up() {
    local group
    # The processes of the namespace end a moment after its first one.
    for group in "${groups[@]}"; do
        for _ in {1..100}; do
            ! find "$group" -depth -type d -exec rmdir {} + 2>/dev/null || break
            sleep 0.2
        done
    done
    rm -rf "$scratch"
}
trap clean_up EXIT

validate() { # validate <options of helm…>
    helm lint --strict "$chart" "$@" && helm template mesh "$chart" "$@" >"$scratch/objects.yaml" &&
        kubernetes-validate --strict -k 1.29 "$scratch/objects.yaml" && kubernetes-validate --strict --quiet "$scratch/objects.yaml"
}

expect_refusal() { # expect_refusal <words of the error> <options of helm…>
    local output
    if output=$(helm template mesh "$chart" -f tests/e2e/chart/values.yaml "${@:2}" 2>&1) || [[ $output != *"$1"* ]]; then
        echo "the chart does not refuse ${*:2} with \"$1\": ${output:0:500}"
        return 1
    fi
}

# Makes a cgroup below this process's own in each hierarchy. The kubelets see it as their root.
make_cgroups() {
    local kind own group file
    while IFS=: read -r _ kind own; do
        kind=${kind#name=}
        [[ -n $kind || ! -d /sys/fs/cgroup/unified ]] || kind=unified
        # The kernel also lists hierarchies that are not mounted.
        [ -e "/sys/fs/cgroup/$kind$own/cgroup.procs" ] || continue
        group=/sys/fs/cgroup/$kind$own/kubelets-$$
        mkdir "$group" || { echo 'kubelets cannot start here: they need root and writable cgroups'; return 1; }
        groups+=("$group")
        [ "$kind" != cpuset ] || for file in cpus mems; do cat "$group/../cpuset.$file" >"$group/cpuset.$file"; done
    done </proc/self/cgroup
}

# A kubelet and kube-proxy would change these settings for the whole computer.
host_settings() {
    cat /proc/sys/{vm/{overcommit_memory,panic_on_oom},kernel/{panic,panic_on_oops,keys/root_max{keys,bytes}}}
    cat /proc/sys/net/nf_conntrack_max || { echo 'kubelets cannot start here; run: modprobe nf_conntrack' >&2; return 1; }
}

validate --set "image=cybermesh,genesis=$(printf 'a%.0s' {1..64})"
validate -f tests/e2e/chart/values.yaml --set rollback=mesh-0
expect_refusal 'only if each source has a `topic`' --set gateways.falco.replicas=2
expect_refusal 'several pseudonyms' --set-json 'gateways.logins.config="source = [{topic = \"a\", person = \"b\"}]"'
for mistake in 'agent.neverblock={192.0.2.0/24}' validators.count=seven validators.count=0 kafka.properties=flase \
    kafka.brokers=kafka-1:9092 gateways.falco.replica=1 validators.settings.storage.max_gib=50; do
    expect_refusal schema --set "$mistake"
done
expect_refusal 'could evict all validators' --set validators.priorityClassName=
expect_refusal 'cannot name a gateway' --set 'gateways.bridge.config=tenant = "acme"'

bash deploy/image/collect.sh "$BINARIES" "$scratch/image"
make_cgroups
before=$(host_settings)
(
    for group in "${groups[@]}"; do echo "$BASHPID" >"$group/cgroup.procs"; done
    # Bash stays as the first process, which has to collect orphans.
    exec unshare --mount --net --pid --cgroup --fork --kill-child --mount-proc \
        bash -c 'python tests/e2e/chart/run.py "$1"; exit' - "$scratch"
)
[ "$(host_settings)" = "$before" ] || { echo "the test has changed the host's settings"; exit 1; }
