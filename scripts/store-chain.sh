#!/usr/bin/env bash
# `make stored-chain` runs a small cluster, and stores its data as tests/fixtures/releases/VERSION.txt, which
# node/tests/stored_chains.rs reads. The file is a tar.xz archive in URL-safe Base64, and its keys protect nothing.
# BINARIES names a folder with the program of the release.
set -euo pipefail
cd "$(dirname "$0")/.."
if [ -z "${BINARIES:-}" ]; then
    scripts/cargo.sh build -q -p cybermesh
    . scripts/env.sh
fi
PATH=${BINARIES:-$CARGO_TARGET_DIR/debug}:$PATH
file=$PWD/tests/fixtures/releases/$(cybermesh --version | awk 'NR == 1 { print $2 }').txt
if [ -e "$file" ]; then
    echo "result: fail stored-chain: $file exists, and the chain of a release never changes"
    exit 1
fi

folder=$(mktemp -d)
cd "$folder"
export XDG_STATE_HOME=$folder CYBERMESH_HOME=$folder/cluster
exec {printed}< <(exec cybermesh dev --nodes 5 --dir cluster)
cluster=$!
trap 'kill $cluster 2>/dev/null || true; rm -rf "$folder"' EXIT
until [[ ${line:-} == *'cybermesh bench'* ]]; do
    read -r -u "$printed" line
    [[ $line != 'genesis '* ]] || export CYBERMESH_GENESIS=${line##* }
done
mkdir -p chain/receipts
echo "$CYBERMESH_GENESIS" >chain/genesis

send() {
    echo '{"type": "Anomaly.Detected.v1", "network": "cybermesh", "tenant": "acme", "seq": '"$1"', "entity_kind": "ip",
        "entity_value": "203.0.113.7", "severity_id": 5, "confidence_bp": 9000, "payload_text": "port scan"}' |
        cybermesh event sign - --key cluster/producers/edge-1.key --out "$1.bin"
    cybermesh event send "$1.bin" --receipt "chain/receipts/$1.cmr"
}
send 1
cybermesh rule deny 198.51.100.7 --reason 'stored chain'
cybermesh gov propose change-validators --remove node-5 --reason 'stored chain' --until-height 1000 --out change.gov
for administrator in admin-1 admin-2; do
    cybermesh gov sign change.gov --key "cluster/administrators/$administrator.key"
done
cybermesh gov submit change.gov
send 2
cybermesh snapshot save chain/snapshot
# The records reach the broker a moment after their outcome.
for round in {1..100}; do
    cybermesh records save chain/records
    ! cybermesh verify records chain/records --event 2.bin || break
    [ "$round" -lt 100 ]
done
kill "$cluster"
cat <&"$printed" >/dev/null

mv cluster/node-1 chain/home
rm -f chain/home/node.log chain/home/data/program chain/home/data/*/LOG*
tar -C chain --owner=0 --group=0 --numeric-owner -cJf - . | base64 | tr '/+' '_-' >chain.txt
mkdir -p "${file%/*}"
cp chain.txt "$file"
echo "result: pass stored-chain: $file has $(wc -c <"$file") bytes"
