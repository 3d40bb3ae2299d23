#!/usr/bin/env bash
# The demo's binary starts without the console's verifier, says that it is missing, and serves it once the file exists.
set -euo pipefail

prefix=$(mktemp -d)
mkdir -p "$prefix/bin" "$prefix/lib/cybermesh"
cp "$DEMO" "$prefix/bin/"
module=${DEMO%/*}/../lib/cybermesh/verifier.wasm

XDG_STATE_HOME=$prefix "$prefix/bin/cybermesh" dev --dir "$prefix/cluster" >"$prefix/output" 2>&1 &
trap "kill $!; wait; rm -r '$prefix'" EXIT
until console=$(grep -oP '^ +console +\Khttp://[^/ ]+' "$prefix/output"); do
    kill -0 $! || { cat "$prefix/output"; exit 1; }
    sleep 0.1
done

for path in console/verifier.wasm verify.html; do
    curl -s "$console/$path" | grep "the verifier hasn't been built"
done

copy=$prefix/lib/cybermesh/verifier.wasm
cp "$module" "$copy"
# Only root can give a file away.
if [ "$(id -u)" = 0 ]; then
    chown 12345 "$copy"
    curl -s "$console/console/verifier.wasm" | grep "the verifier hasn't been built"
    chown 0 "$copy"
fi
curl -sf "$console/console/verifier.wasm" | cmp - "$module"
curl -sf "$console/verify.html" | grep -cF "$(head -c 3000 "$module" | base64 -w 0)"
