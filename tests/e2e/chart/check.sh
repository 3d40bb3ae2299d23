#!/usr/bin/env bash
# Lints the Helm chart, validates its objects, and lets run.py follow its guide under real kubelets,
# with the binaries in BINARIES.
set -euo pipefail
PATH=$CYBERMESH_CACHE/venv-chart/bin:$PATH chart=deploy/helm/cybermesh scratch=$(mktemp -d)

. tests/e2e/cgroups.sh
trap 'remove_cgroups; rm -rf "$scratch"' EXIT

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
    enter_cgroups
    # Bash stays as the first process, which has to collect orphans.
    exec unshare --mount --net --pid --cgroup --fork --kill-child --mount-proc \
        bash -c 'python tests/e2e/chart/run.py "$1"; exit' - "$scratch"
)
[ "$(host_settings)" = "$before" ] || { echo "the test has changed the host's settings"; exit 1; }
