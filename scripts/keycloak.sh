#!/usr/bin/env bash
# `make keycloak` tests logins against Keycloak, which comes from its official Maven artifact and runs on loopback. The
# script needs Java 17 and Maven. BINARIES names a folder with a prebuilt `cybermesh`.
#
#   scripts/keycloak.sh fetch   only downloads the archive, and prints its path
. "$(dirname "$0")/steps.sh"
. "$(dirname "$0")/env.sh"
version=26.7.3
archive=$CYBERMESH_CACHE/keycloak-quarkus-dist-$version.zip

# The archive appears atomically, because clones share the cache.
fetch() (
    [ ! -f "$archive" ] || exit 0
    mkdir -p "$CYBERMESH_CACHE"
    staging=$(mktemp -d "$CYBERMESH_CACHE/keycloak.XXXXXX") || exit 1
    trap 'rm -rf "$staging"' EXIT
    mvn -q -B dependency:copy -Dartifact="org.keycloak:keycloak-quarkus-dist:$version:zip" \
        -DoutputDirectory="$staging" >&2 && mv "$staging"/*.zip "$archive"
)

if [ "${1:-}" = fetch ]; then
    fetch && echo "$archive"
    exit
fi
begin keycloak broker
step fetch fetch || finish
[ -n "${BINARIES:-}" ] || step program cargo build -q -p cybermesh $LOCKED || finish
# Keycloak builds itself at its first start, which takes minutes on a loaded machine.
step logins env TIMEOUT_S=600 "$PY" tests/e2e/keycloak.py "${BINARIES:-$CARGO_TARGET_DIR/debug}/cybermesh" "$archive"
finish "$(tail -n 1 "$log_dir/logins.log")"
