# Shared bash functions of `make up` and `make up-local`: build the program, create the chain in deploy/net, wait for
# the nodes, print instructions. The caller defines `health <node>` and `log <node>`.
#
# PROFILE (release) is the build profile. BINARIES names a folder that contains the prebuilt program.

. scripts/env.sh
deploy=$PWD/deploy net=$PWD/deploy/net
profile=${PROFILE:-release}
program=${BINARIES:-$CARGO_TARGET_DIR/${profile/#dev/debug}}/cybermesh

build_program() { # build_program [<options of cargo…>]
    [ -n "${BINARIES:-}" ] || cargo build -p cybermesh --profile "$profile" "$@" $LOCKED
}

# Creates keys, homes and genesis on the first run. The given command runs on the new folder before the nodes start.
begin_chain() { # begin_chain <command…>
    [ -e "$net/endpoints.json" ] && return
    mkdir -p "$net" && chmod 700 "$net"
    rm -rf "$net/new"
    (umask 077 && for file in passphrase admin-passphrase; do head -c 24 /dev/urandom | base64 >"$net/$file"; done)
    "$program" init --dir "$net/new" --bus kafka --partitions 4 --broker 127.0.0.1:9092 --producer det-1 --tenant acme --operator \
        --passphrase-file "$net/passphrase" --admin-passphrase-file "$net/admin-passphrase" &&
        "$@" && mv "$net"/new/* "$net"/ && rmdir "$net/new"
}

# Waits until every node is ready and reads from Kafka. The topics exist by then.
ready() {
    local until=$((SECONDS + 300)) node
    for node in node-1 node-2 node-3 node-4; do
        until { health "$node" && log "$node" | grep '"event":"inbound_started"'; } >/dev/null 2>&1; do
            [ "$SECONDS" -lt "$until" ] || { log "$node" | tail -n 5; return 1; }
            sleep 0.2
        done
    done
}

say_how() {
    local genesis
    genesis=$(sed -n 's/^ *"genesis": "\([0-9a-f]*\)".*/\1/p' "$net/endpoints.json")
    cat <<WORDS

Four validators, Apache Kafka and Prometheus run on this machine's loopback.
  console: http://127.0.0.1:7402/#genesis=$genesis
  export CYBERMESH_HOME=$net PATH=${program%/*}:\$PATH
  cybermesh status
  cybermesh rule deny 198.51.100.7 --reason test              block an address; \`rule lift\` ends that
  cybermesh event sign --help                                 shows an event.json
  cybermesh event sign event.json --key $net/producers/det-1.key --passphrase-file $net/passphrase --out event.bin
  kcat -b 127.0.0.1:9092 -P -t ai.anomalies.v1 event.bin      produce it
  curl -N http://127.0.0.1:7402/v1/events/stream              watch
  http://127.0.0.1:9090                                       Prometheus
WORDS
}
