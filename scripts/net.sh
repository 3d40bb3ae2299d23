# What `make up` and `make up-local` have in common: the program, its chain in deploy/net, when it is ready, what one does then; sourced
# in the clone (bash). Both say how a node is asked, `health <node>`, and what it said, `log <node>`.
#
# PROFILE (release): how the program is built · BINARIES: a folder that has it already

. scripts/env.sh
deploy=$PWD/deploy net=$PWD/deploy/net
profile=${PROFILE:-release}
program=${BINARIES:-$CARGO_TARGET_DIR/${profile/#dev/debug}}/cybermesh

build_program() {
    [ -n "${BINARIES:-}" ] || cargo build -p cybermesh --profile "$profile" $LOCKED
}

# Keys, homes and a genesis, once. The command sees the new folder before anybody uses it.
begin_chain() { # begin_chain <command…>
    [ -e "$net/endpoints.json" ] && return
    mkdir -p "$net" && chmod 700 "$net"
    rm -rf "$net/new"
    (umask 077 && for file in passphrase admin-passphrase; do head -c 24 /dev/urandom | base64 >"$net/$file"; done)
    "$program" init --dir "$net/new" --bus kafka --partitions 4 --broker 127.0.0.1:9092 --producer det-1 --tenant acme --operator \
        --passphrase-file "$net/passphrase" --admin-passphrase-file "$net/admin-passphrase" &&
        "$@" && mv "$net"/new/* "$net"/ && rmdir "$net/new"
}

# Each node takes part, and reads events from Kafka: by then it has made the topics.
ready() {
    local until=$((SECONDS + 300)) node
    for node in node-1 node-2 node-3 node-4; do
        until { health "$node" && log "$node" | grep '"event":"reads"'; } >/dev/null 2>&1; do
            [ "$SECONDS" -lt "$until" ] || { log "$node" | tail -n 5; return 1; }
            sleep 0.2
        done
    done
}

say_how() {
    cat <<WORDS

Four validators, Apache Kafka and Prometheus run on this machine's loopback.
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
