#!/usr/bin/env bash
# `make up-local` runs the cluster of compose.yaml without containers, until Ctrl-C. Services and published ports are
# the same, and the APIs need a token but no TLS. Kafka needs Java 17 and Maven, and Prometheus comes from Debian's
# package. Keys, homes and logs are in deploy/net.
#
# PROFILE=dev takes the demo's binary in place of the release binary.
. "$(dirname "$0")/steps.sh"
net=$PWD/deploy/net
kafka_version=$(sed -n 's|.* apache/kafka:||p' compose.yaml)

health() { "$binary" node doctor --ready --home "$net/$1"; }

bridge_metrics() { echo "127.0.0.1:$((7404 + 10 * ($1 - 1)))"; }

start() { # start <name> <command…>
    local log=$net/log/$1
    shift
    "$@" >"$log" 2>&1 &
}

# Creates keys, homes and genesis on the first run.
begin_chain() {
    [ -e "$net/endpoints.json" ] && return
    chmod 700 "$net"
    rm -rf "$net/new"
    (umask 077 && for file in passphrase admin-passphrase; do head -c 24 /dev/urandom | base64 >"$net/$file"; done)
    "$binary" cluster init --dir "$net/new" --partitions 4 --broker 127.0.0.1:9092 --producer detector:anomalies \
        --producer sensor:crowdsec,fail2ban,falco,ocsf,sshd,suricata,wazuh,zeek \
        --tenant acme --operator --policy all \
        --passphrase-file "$net/passphrase" --admin-passphrase-file "$net/admin-passphrase" &&
        mv "$net"/new/* "$net"/ && rmdir "$net/new"
}

kafka_java() {
    java=(java -Xmx512m -Dorg.slf4j.simpleLogger.defaultLogLevel=warn -cp "$(KAFKA_VERSION=$kafka_version bash scripts/kafka.sh fetch)/*")
}

# Starts the broker with the settings of its container, on loopback. KAFKA_LOG_DIRS stands for log.dirs, and so on.
broker() {
    local name value java
    sed -n 's/^ *KAFKA_\([A-Z_]*\): "*\([^"]*\)"*$/\1 \2/p' compose.yaml | while read -r name value; do
        name=${name//_/.}
        echo "${name,,}=$value"
    done | sed -E -e 's#://(kafka)?:#://127.0.0.1:#g' -e '/^(.*opts|log.dirs)=/d' >"$net/kafka.properties"
    echo "log.dirs=$net/kafka" >>"$net/kafka.properties"
    kafka_java
    "${java[@]}" kafka.tools.StorageTool format --ignore-formatted -t 5L6g3nShT-eMCtK--X86sw -c "$net/kafka.properties" &&
        exec "${java[@]}" kafka.Kafka "$net/kafka.properties"
}

# Creates the topics that keep their records for 7 days, as compose's service `topics` does. The tool waits for the broker.
create_topics() {
    local topic java
    kafka_java
    for topic in ai.{anomalies,evidence,policy}.v1{:4,.dlq:1}; do
        "${java[@]}" org.apache.kafka.tools.TopicCommand --bootstrap-server 127.0.0.1:9092 --create --if-not-exists \
            --topic "${topic%:*}" --partitions "${topic#*:}" --config compression.type=uncompressed --config retention.ms=604800000 || return
    done
}

# Starts Prometheus with the settings of its container, and with the ports of nodes and bridges on loopback.
monitor() { # monitor <binary>
    sed -e 's/node-1:7403/127.0.0.1:7403/; s/node-2:7403/127.0.0.1:7413/; s/node-3:7403/127.0.0.1:7423/; s/node-4:7403/127.0.0.1:7433/' \
        -e 's/bridge-1:7403/127.0.0.1:7404/; s/bridge-2:7403/127.0.0.1:7414/; s/bridge-3:7403/127.0.0.1:7424/; s/bridge-4:7403/127.0.0.1:7434/' \
        deploy/prometheus/prometheus.yml >"$net/prometheus.yml"
    cp deploy/prometheus/rules.yml "$net"
    exec "$1" --config.file="$net/prometheus.yml" --storage.tsdb.path="$net/prometheus" --web.listen-address=127.0.0.1:9090
}

# Waits until every node and every bridge is ready. The topics exist by then.
ready() {
    local until=$((SECONDS + 300)) number
    for number in 1 2 3 4; do
        until { health "node-$number" && "$binary" node doctor --ready --metrics "$(bridge_metrics "$number")"; } >/dev/null 2>&1; do
            [ "$SECONDS" -lt "$until" ] || { tail -n 5 "$net"/log/{node,bridge}-"$number"; return 1; }
            sleep 0.2
        done
    done
}

issue_ticket() {
    [ -e "$net/agent.ticket" ] || CYBERMESH_HOME=$net "$binary" agent ticket --scope acme --count 4096 --ttl 30d --out "$net/agent.ticket" \
        --key "$net/administrators/admin-1.key" --key "$net/administrators/admin-2.key" --passphrase-file "$net/admin-passphrase"
}

say_how() {
    cat <<WORDS

Four validators, their bridges, Apache Kafka and Prometheus run on this machine's loopback.
  export CYBERMESH_HOME=$net PATH=${binary%/*}:\$PATH
  cybermesh status
  cybermesh console                                           see attacks and unblock in a browser
  cybermesh gateway --suricata /var/log/suricata/eve.json --home-network 192.168.0.0/16
  sudo cybermesh agent --join $net/agent.ticket --nftables
  cybermesh rule deny 198.51.100.7 --reason test              block an address; \`rule lift\` ends that
  cybermesh event sign --help                                 shows an event
  cybermesh event sign <events.jsonl | kcat -b 127.0.0.1:9092 -P -k detector -t ai.anomalies.v1
  curl -N -H "authorization: Bearer \$(cat $net/client.token)" http://127.0.0.1:7402/v1/events/stream
  http://127.0.0.1:9090                                       Prometheus
  Ctrl-C stops the cluster; its data stays in deploy/net
WORDS
}

begin up-local install java
build_binary "${PROFILE:-release}" || finish
leave_copy
binary=$bin_dir/cybermesh
mkdir -p "$net"/{kafka,log}
step kafka env KAFKA_VERSION="$kafka_version" bash scripts/kafka.sh fetch || finish
step chain begin_chain || finish
! health node-1 >/dev/null 2>&1 || { echo "up-local: the cluster is already running" >&2; exit 1; }

trap 'kill $(jobs -p) 2>/dev/null; wait' EXIT
start kafka broker
step topics create_topics || finish
max_gib=$(sed -n 's/^ *CYBERMESH_STORAGE__MAX_GIB: //p' compose.yaml)
export CYBERMESH_STORAGE__MAX_GIB=$max_gib
for number in 1 2 3 4; do
    start "node-$number" "$binary" start --home "$net/node-$number"
    CYBERMESH_HOME=$net/bridge-$number start "bridge-$number" "$binary" bridge --node "node-$number" --metrics "$(bridge_metrics "$number")"
done
if prometheus=$(command -v prometheus || echo "$(bash scripts/unpack.sh prometheus)/usr/bin/prometheus") && [ -x "$prometheus" ]; then
    start prometheus monitor "$prometheus"
else
    not_run prometheus "Debian's package could not be downloaded"
fi
step ready ready || finish
step ticket issue_ticket || finish
say_how
trap finish INT TERM
wait
finish
