#!/usr/bin/env bash
# Runs Apache Kafka (KRaft, one broker) on the loopback interface, from the official Maven artifacts.
# The script needs Java 17 and Maven.
#
#   scripts/kafka.sh run <command…>   runs a command with a temporary broker, whose address is in KAFKA_BOOTSTRAP
#   scripts/kafka.sh fetch            downloads the jars and prints their directory
#   scripts/kafka.sh start [directory]   starts a broker and prints its directory; the file `bootstrap` there has its address
#   scripts/kafka.sh down <directory>    stops the broker and keeps its data
#   scripts/kafka.sh up <directory>      restarts the broker on the same port
#   scripts/kafka.sh stop <directory>    stops the broker and removes the directory
#   scripts/kafka.sh topic <directory> <name> <partitions>   creates an uncompressed topic
#   scripts/kafka.sh acls <directory> <arguments…>   runs kafka-acls.sh as the superuser
#   scripts/kafka.sh grant <directory> <arguments…>  runs deploy/kafka-rights.sh as the superuser
#
# KAFKA_VERSION defaults to 4.1.0, KAFKA_IP to 127.0.0.1 and KAFKA_HEAP to 320m. The jars are cached; all other files go to a temporary directory.
# KAFKA_JIT=4 turns on Java's optimising compiler, as in production.
# With KAFKA_SECURE=1 the broker requires TLS and a password (SCRAM). The user `cybermesh` is the superuser, and node-1 to node-4 have
# the ACLs of a bridge, for the group `cybermesh` and for the group of their own name.
# The user `consumer` has no ACL. All users share one password.
# The file `client` contains the superuser's settings in the format of
# `cybermesh dlq list --kafka-settings`; under `run`, KAFKA_CLIENT names that file.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. scripts/env.sh

version=${KAFKA_VERSION:-4.1.0}
address=${KAFKA_IP:-127.0.0.1}
jars=$CYBERMESH_CACHE/kafka-$version-tools
nodes=(node-1 node-2 node-3 node-4)

fail() { echo "kafka: $*" >&2; exit 1; }

# Downloads the broker and its dependencies. The cache directory appears atomically.
fetch() {
    [ -d "$jars" ] && return
    command -v java >/dev/null && command -v mvn >/dev/null || fail "Java 17 and Maven are needed"
    echo "kafka: fetching Apache Kafka $version" >&2
    mkdir -p "$CYBERMESH_CACHE"
    local staging
    staging=$(mktemp -d "$CYBERMESH_CACHE/kafka.XXXXXX")
    cat >"$staging/pom.xml" <<POM
<project xmlns="http://maven.apache.org/POM/4.0.0"><modelVersion>4.0.0</modelVersion>
  <groupId>local</groupId><artifactId>broker</artifactId><version>1</version><packaging>pom</packaging>
  <dependencies>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>$version</version></dependency>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>kafka-tools</artifactId><version>$version</version></dependency>
    <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-simple</artifactId><version>1.7.36</version></dependency>
  </dependencies></project>
POM
    mvn -q -B -f "$staging/pom.xml" dependency:copy-dependencies -DincludeScope=runtime \
        -DoutputDirectory="$staging/jars" >&2 || fail "the artifacts could not be fetched"
    mv -T "$staging/jars" "$jars" 2>/dev/null || [ -d "$jars" ] || fail "$jars cannot be written"
    rm -rf "$staging"
}

# Prints two free ports.
ports() {
    python3 -c 'import socket
both = [socket.socket() for _ in range(2)]
for one in both: one.bind(("127.0.0.1", 0))
print(*(one.getsockname()[1] for one in both))'
}

# Replaces the calling subshell by Java, so that the subshell's process ID is the broker's.
java_in() { # java_in <directory> <class> <arguments…>
    local directory=$1
    shift
    # A test's broker lives for minutes, in which Java's optimising compiler costs more CPU time than it saves.
    exec java -Xmx"${KAFKA_HEAP:-320m}" -XX:TieredStopAtLevel="${KAFKA_JIT:-1}" -Dorg.slf4j.simpleLogger.defaultLogLevel=warn \
        -cp "$jars/*" "$@" >>"$directory/log" 2>&1
}

# Creates the broker's certificate, the password and the client settings, and fills the array `users`.
secure() {
    command -v openssl >/dev/null || fail "openssl is needed"
    local directory=$1 password login=org.apache.kafka.common.security.scram.ScramLoginModule
    password=$(openssl rand -hex 16)
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 30 -subj /CN=kafka \
        -addext subjectAltName="IP:$address" -keyout "$directory/key.pem" -out "$directory/ca.pem" 2>>"$directory/log" ||
        fail "no certificate could be made: $(tail -n 3 "$directory/log")"
    cat "$directory/key.pem" "$directory/ca.pem" >"$directory/broker.pem"
    cat >>"$directory/broker.properties" <<PROPERTIES
sasl.enabled.mechanisms=SCRAM-SHA-512
sasl.mechanism.inter.broker.protocol=SCRAM-SHA-512
listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config=$login required username="cybermesh" password="$password";
ssl.keystore.type=PEM
ssl.keystore.location=$directory/broker.pem
ssl.truststore.type=PEM
ssl.truststore.location=$directory/ca.pem
authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
super.users=User:cybermesh;User:ANONYMOUS
PROPERTIES
    cat >"$directory/client" <<SETTINGS
security.protocol=SASL_SSL
ssl.ca.location=$directory/ca.pem
sasl.mechanism=SCRAM-SHA-512
sasl.username=cybermesh
sasl.password=$password
SETTINGS
    cat >"$directory/admin.properties" <<PROPERTIES
security.protocol=SASL_SSL
ssl.truststore.type=PEM
ssl.truststore.location=$directory/ca.pem
sasl.mechanism=SCRAM-SHA-512
sasl.jaas.config=$login required username="cybermesh" password="$password";
PROPERTIES
    local name
    for name in cybermesh consumer "${nodes[@]}"; do
        users+=(--add-scram "SCRAM-SHA-512=[name=$name,password=$password]")
    done
}

grant() {
    KAFKA_ACLS="java -Dorg.slf4j.simpleLogger.defaultLogLevel=warn -cp $jars/* org.apache.kafka.tools.AclCommand" \
        deploy/kafka-rights.sh "${@:2}" --bootstrap-server "$(cat "$1/bootstrap")" --command-config "$1/admin.properties"
}

# Grants the bridges their ACLs with the script that operators use.
rights() {
    local name all=()
    for name in "${nodes[@]}"; do
        MAKES_TOPICS=1 grant "$1" "$name" "User:$name" >>"$1/log" 2>&1 &
        all+=($!)
    done
    wait "${all[@]}"
    acls "$1" --add "${nodes[@]/#/--allow-principal=User:}" --operation Read --resource-pattern-type prefixed --group cybermesh. >>"$1/log" 2>&1
}

acls() {
    java -Dorg.slf4j.simpleLogger.defaultLogLevel=warn -cp "$jars/*" org.apache.kafka.tools.AclCommand \
        --bootstrap-server "$(cat "$1/bootstrap")" --command-config "$1/admin.properties" "${@:2}"
}

start() {
    fetch
    local directory=${1:-$(mktemp -d "${TMPDIR:-/tmp}/cybermesh-kafka.XXXXXX")} port controller protocol=PLAINTEXT users=()
    mkdir -p "$directory"
    read -r port controller < <(ports)
    [ -z "${KAFKA_SECURE:-}" ] || protocol=SASL_SSL
    # Transactions time out after a minute, because an open one delays readers. Auto-creation is off, because it would give topics the wrong
    # partition count. After a kill, the broker checks each open segment, so small segments keep late restarts short.
    cat >"$directory/broker.properties" <<PROPERTIES
process.roles=broker,controller
node.id=1
controller.quorum.voters=1@127.0.0.1:$controller
listeners=$protocol://$address:$port,CONTROLLER://127.0.0.1:$controller
advertised.listeners=$protocol://$address:$port
inter.broker.listener.name=$protocol
controller.listener.names=CONTROLLER
listener.security.protocol.map=$protocol:$protocol,CONTROLLER:PLAINTEXT
log.dirs=$directory/data
log.segment.bytes=33554432
auto.create.topics.enable=false
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
transaction.state.log.num.partitions=1
transaction.max.timeout.ms=60000
group.initial.rebalance.delay.ms=0
PROPERTIES
    [ "$protocol" = PLAINTEXT ] || secure "$directory"
    (java_in "$directory" kafka.tools.StorageTool format -t AAAAAAAAAAAAAAAAAAAAAQ -c "$directory/broker.properties" \
        "${users[@]}") ||
        fail "the storage could not be made: $(tail -n 3 "$directory/log")"
    echo "$address:$port" >"$directory/bootstrap"
    up "$directory"
    [ "$protocol" = PLAINTEXT ] || rights "$directory"
    echo "$directory"
}

up() {
    local directory=$1 port
    port=$(sed 's/.*://' "$directory/bootstrap")
    (java_in "$directory" kafka.Kafka "$directory/broker.properties") &
    local pid=$! tries=0
    echo "$pid" >"$directory/pid"
    until (exec 3<>"/dev/tcp/$address/$port") 2>/dev/null; do
        kill -0 "$pid" 2>/dev/null || fail "the broker exited: $(tail -n 3 "$directory/log")"
        tries=$((tries + 1))
        [ "$tries" -lt 600 ] || { stop "$directory"; fail "the broker is not listening after two minutes"; }
        sleep 0.2
    done
}

down() {
    local pid
    pid=$(cat "$1/pid" 2>/dev/null) || fail "no broker was started in $1"
    kill "$pid" 2>/dev/null || true
    for _ in $(seq 100); do
        kill -0 "$pid" 2>/dev/null || break
        sleep 0.1
    done
    kill -9 "$pid" 2>/dev/null || true
}

stop() {
    down "$1"
    rm -rf "$1"
}

case "${1:-}" in
    fetch) fetch && echo "$jars" ;;
    start) start "${2:-}" ;;
    up) up "${2:?which directory}" ;;
    down) down "${2:?which directory}" ;;
    topic)
        login=()
        [ ! -e "${2:?which directory}/admin.properties" ] || login=(--command-config "$2/admin.properties")
        java_in "$2" org.apache.kafka.tools.TopicCommand --bootstrap-server "$(cat "$2/bootstrap")" "${login[@]}" \
            --create --topic "${3:?which topic}" --partitions "${4:?how many partitions}" --config compression.type=uncompressed
        ;;
    acls) acls "${2:?which directory}" "${@:3}" ;;
    grant) grant "${2:?which directory}" "${@:3}" ;;
    stop) stop "${2:?which directory}" ;;
    run)
        shift
        directory=$(mktemp -d "${TMPDIR:-/tmp}/cybermesh-kafka.XXXXXX")
        trap 'stop "$directory"' EXIT
        start "$directory" >/dev/null
        [ -z "${KAFKA_SECURE:-}" ] || export KAFKA_CLIENT=$directory/client
        # Scenarios use the Python client to verify records.
        export KAFKA_PYTHON=$PY PYTHONPATH=$PWD/ingest/sdk:$PWD/tests/support
        KAFKA_BOOTSTRAP=$(cat "$directory/bootstrap") KAFKA_DIRECTORY=$directory KAFKA_SCRIPT=$PWD/scripts/kafka.sh "$@"
        ;;
    *) fail "run <command…> | start [directory] | down, up, stop <directory>" ;;
esac
