#!/usr/bin/env bash
# Tests Rust against Python. Each implementation must open the other's keys, accept its signatures, and refuse altered
# files. The argument is SoftHSM's library.
set -uo pipefail

python=$PY kit=$PWD/ingest/sdk binary=$BINARY
work=$(mktemp -d) || exit 1
trap 'rm -rf "$work"' EXIT
passed=0 failed=0

expect() { # expect <exit code> <description> <command…>
    local code=$1 what=$2 found
    shift 2
    "$@" >"$work/out" 2>&1
    found=$?
    if [ "$found" = "$code" ]; then
        passed=$((passed + 1)); echo "ok    $what"
    else
        failed=$((failed + 1)); echo "FAIL  $what: exit code $found, not $code"; cat "$work/out"
    fi
}

in_python() { PYTHONPATH=$kit "$python" -m cybermesh "$@"; }
in_rust() { CYBERMESH_PASSPHRASE_FILE=$work/passphrase "$binary" "$@"; }

cd "$work" || exit 1
echo 'four words that two implementations know' >passphrase
cat >event.json <<'JSON'
{"type": "Anomaly.Detected.v1", "schema_version": 1, "network": "lab", "tenant": "acme", "seq": 1, "confidence": 0.93,
 "created_at_ms": 1767225600000, "entity_kind": "ip", "entity_value": "203.0.113.9", "content_type": "text/plain",
 "title": "Failed login of Zoë", "labels": {"user": "Zoë", "service": "ssh"}}
JSON

for level in 44 65 87; do
    expect 0 "keys with ML-DSA-$level made by Rust" in_rust key create "$level.key" --ml-dsa $level
    expect 0 "an event signed by Python with them" in_python sign-event --key "$level.key" \
        --passphrase-file passphrase --event event.json --out "python-$level.bin"
    expect 0 'accepted by Rust' in_rust event show --offline "python-$level.bin" --key "$level.key.pub"
    expect 0 'an event signed by Rust with them' in_rust event sign event.json --key "$level.key" --out "rust-$level.bin"
    expect 0 'accepted by Python' in_python verify-event "rust-$level.bin" --key "$level.key.pub"
    expect 0 'open keys made by Rust' "$binary" key create "open-$level.key" --ml-dsa $level --open-keys
    expect 0 'used by Python without a passphrase' in_python sign-event --key "open-$level.key" \
        --event event.json --out "open-$level.bin"
    expect 0 'accepted by Rust' in_rust event show --offline "open-$level.bin" --key "open-$level.key.pub"
    for by in rust python; do
        sed 's/acme/acmf/' "$by-$level.bin" >"altered-$by.bin"
        expect 6 "altered, refused by Rust" in_rust event show --offline "altered-$by.bin" --key "$level.key.pub"
        expect 6 "altered, refused by Python" in_python verify-event "altered-$by.bin" --key "$level.key.pub"
    done
done

# The first vector is the valid receipt of an event that none of these keys has signed.
chain=$("$python" -c 'import json, sys
case = json.load(open(sys.argv[1]))["cases"][0]
open("event.cmr", "wb").write(bytes.fromhex(case["bytes"]))
print(case["chain"])' "$kit/../../proto/vectors/receipt.json")
expect 0 'a receipt, accepted by Python' in_python verify-receipt event.cmr --genesis "$chain"
expect 6 'but not for another producer' in_python verify-receipt event.cmr --genesis "$chain" --producer 44.key.pub
mkdir tokens && echo "directories.tokendir = $work/tokens" >softhsm2.conf
export SOFTHSM2_CONF=$work/softhsm2.conf
expect 0 'a token of SoftHSM' softhsm2-util --init-token --free --label test --pin "$(cat passphrase)" --so-pin officer
expect 0 'a key moved into it by Rust' in_rust key move 87.key \
    --pkcs11 "pkcs11:token=test;object=87?module-path=$1"
expect 0 'an event signed by Rust with the token' in_rust event sign event.json --key 87.key --out token.bin
expect 0 'accepted by Python' in_python verify-event token.bin --key 87.key.pub
in_python sign-event --key 87.key --passphrase-file passphrase --event event.json --out none.bin 2>refusal
expect 0 'the key in the token, refused by Python' grep -q key.token refusal
expect 6 'another producer, refused by Rust' in_rust event show --offline python-44.bin --key 65.key.pub
expect 6 'another producer, refused by Python' in_python verify-event rust-44.bin --key 65.key.pub

echo "$passed passed, $failed failed"
[ "$failed" = 0 ]
