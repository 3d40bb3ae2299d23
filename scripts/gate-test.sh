#!/usr/bin/env bash
# Tests the gate's result when a mirror is unreachable. The gate runs in a copy where setup, make, Java and Maven are stubs.
set -euo pipefail
cd "$(dirname "$0")/.."

copy=$(mktemp -d)
trap 'rm -rf "$copy"' EXIT
cp -R .ci scripts "$copy"
cd "$copy"
mkdir bin
stub() { printf '#!/usr/bin/env bash\n%s\n' "$2" >"$1" && chmod +x "$1"; }
stub scripts/setup.sh true
stub bin/java true
stub bin/make true

# expect <exit code> <pattern of the last line>
expect() {
    local output code=0
    output=$(PATH=$copy/bin:$PATH CYBERMESH_CACHE=$copy/cache CYBERMESH_TARGET= bash .ci/run 2>&1) || code=$?
    [[ $code = "$1" && ${output##*$'\n'} = $2 ]] && return
    printf 'expected exit code %s and "%s", but the gate ended with %s:\n%s\n' "$1" "$2" "$code" "$output"
    exit 1
}

stub bin/mvn false
expect 1 'result: fail gate: Apache Kafka could not be fetched*'

stub bin/mvn 'last=${!#}; mkdir "${last#-DoutputDirectory=}"'
expect 0 'result: pass gate'

stub bin/make '. scripts/steps.sh; [ "$1" != check ] || not_run advisories "database not reachable"'
expect 0 'result: pass gate; NOT RUN: advisories (database not reachable)'

stub bin/make '[ "$1" != kafka ]'
expect 1 ''
echo 'the gate fails without Apache Kafka, and names the steps that could not run'
