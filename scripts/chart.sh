#!/usr/bin/env bash
# `make chart` lints the Helm chart, validates its objects, and runs its pods without Kubernetes.
# BINARIES names a folder with prebuilt programs. The script builds Helm with Go, unless the PATH has Helm.
. "$(dirname "$0")/steps.sh"
begin chart chart
PATH=$CHART_VENV/bin:$PATH chart=deploy/helm/cybermesh scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

validate() { # validate <options of helm…>
    helm lint --strict "$chart" "$@" && helm template mesh "$chart" "$@" >"$scratch/objects.yaml" &&
        kubernetes-validate --strict -k 1.29 "$scratch/objects.yaml" && kubernetes-validate --strict --quiet "$scratch/objects.yaml"
}

if ! command -v helm >/dev/null; then
    command -v go >/dev/null || { not_run chart 'neither Helm nor Go is installed'; finish; }
    step helm env GOBIN="$CYBERMESH_CACHE/tools/bin" go install helm.sh/helm/v4/cmd/helm@v4.3.2 || finish
fi
step 'fewest values' validate --set "image=cybermesh,genesis=$(printf 'a%.0s' {1..64})"
step 'all values' validate -f tests/chart/values.yaml --set rollback=mesh-0
isolated=(unshare --pid --fork --kill-child --mount-proc --net)
"${isolated[@]}" true 2>/dev/null || { not_run pods 'they need root, with the right to make namespaces'; finish; }
[ -n "${BINARIES:-}" ] || step programs cargo build -q -p cybermesh -p cybermesh-agent $LOCKED || finish
step image bash deploy/image/collect.sh "${BINARIES:-$CARGO_TARGET_DIR/debug}" "$scratch/image" || finish
step pods "${isolated[@]}" python tests/chart/run.py "$scratch/image"
finish
