#!/usr/bin/env bash
# Follows docs/operating/install.md and docs/operating/backup.md on nine machines under systemd. They have only the
# files of a release: those in DIST, or else packages of the binaries in BINARIES.
#
# Each `sh` block succeeds as it stands. No file that the owners exchange for a genesis or a motion has a private key.
# An emptied machine votes again within RETURN_MAX_S seconds. Each service does its work before and after a reboot.
# Prometheus reads every node and service, and the alerts about a stopped node and a fork reach the chat.
set -euo pipefail
. tests/e2e/release/machines.sh
read_pages "docs/operating/install.md" "docs/operating/backup.md"
nodes='node-1 node-2 node-3 node-4' administrators='ann bob eve'
RETURN_MAX_S=60

places() {
    case $1 in
        "# on each machine, and on each administrator's computer") echo "$nodes $administrators" ;;
        '# on each machine') echo "$nodes" ;;
        "# on each administrator's computer") echo "$administrators" ;;
        "# on Ann's computer") echo ann ;;
        "# on Bob's computer") echo bob ;;
        '# on the host') echo web-1 ;;
        '# on the monitoring machine') echo monitor ;;
        '# on the emptied machine' | "# on the node's machine") echo node-4 ;;
        *) fail "'$1' names no place" ;;
    esac
}

new_machine() { # new_machine <machine> <number>
    create "$1" "10.77.0.$2"
    cp "$release"/{SHA256SUMS,*.deb} "$site/$1/root"
    boot "$1"
    on "$1" "METRICS_IP=$(address_of "$1")"
}

# A node may also report a trouble that the scenario has caused, which changes the rest of the line.
await_ready() { eventually on ann 'cybermesh status | grep " 4 of 4 nodes ready"'; }

# Prints the commands of the first receipt, for the event with another number.
later_event() { sed "s/\"seq\": 1/\"seq\": $1/; s/ event\./ event-$1./g" "$(block 'event sign')"; }

# Moves a timer's next date to the present, and waits until its service has succeeded.
fire() {
    local directory=/run/systemd/system/$1.timer.d before
    before=$(on web-1 "systemctl show -P ExecMainStartTimestampMonotonic $1")
    on web-1 "systemctl is-active -q $1.timer; mkdir $directory
        printf '%s\n' [Timer] OnCalendar=*:*:0/2 RandomizedDelaySec=0 AccuracySec=1ms >$directory/soon.conf
        systemctl daemon-reload"
    eventually on web-1 "[ \$(systemctl show -P ExecMainStartTimestampMonotonic $1) -gt $before ]"
    on web-1 "rm -r $directory; systemctl daemon-reload"
    eventually on web-1 "systemctl is-active $1 | grep -xE 'inactive|failed'"
    ! on web-1 "systemctl is-failed -q $1" || fail "$1 has failed"
}

guess_passwords() { on web-1 "for port in 1 2 3 4 5; do logger -t sshd \"Failed password for root from $1 port \$port ssh2\"; done"; }

# Port 9100 belongs to the node exporter.
reaches_host() { ip address replace "$1/32" dev lo && curl -s --noproxy '*' --interface "$1" --connect-timeout 1 -o /dev/null 10.77.0.8:9100; }
is_dropped() { reaches_host 203.0.113.200 && { reaches_host "$1"; [ $? = 28 ]; }; }
guesses_are_blocked() { is_dropped "$1" || { guess_passwords "$1"; false; }; }
kafka() { "$PY" tests/e2e/release/topic.py "$site/kafka" "$@"; }
has_record() { kafka read "$1" | grep -ac "$2"; }

# Succeeds if a query of Prometheus has a result.
has_series() { on monitor "promtool query instant http://127.0.0.1:9090 '$1'" | grep ' => '; }

install_cluster() {
    local number=0 machine hash commands
    # An indented line continues a command.
    commands=$(sed '/^cybermesh proof verify/q' "$site"/blocks/*.sh | grep -c '^[^# ]')
    ((commands <= 15)) || fail "the first receipt needs $commands commands"

    for machine in $nodes $administrators web-1 monitor; do new_machine "$machine" $((++number)); done
    # A file stands in for the person who types a passphrase.
    for machine in $administrators; do on "$machine" 'echo four words for administrators >typed; export CYBERMESH_PASSPHRASE_FILE=~/typed'; done
    follow SHA256SUMS
    follow 'cluster card'
    follow '--role administrator'

    for machine in $nodes; do send "$machine" ann "$machine.card"; done
    for machine in bob eve; do send $machine ann $machine.key.pub; done
    follow 'cluster init'
    grep chain/operator.key "$site/printed"
    hash=$(awk '$1 == "genesis" { print $2; exit }' "$site/printed")
    for machine in $nodes; do send ann "$machine" chain/public; done
    for machine in $nodes $administrators; do on "$machine" "HASH=$hash"; done

    follow 'cluster install'
    eventually follow 'cybermesh status'
    follow 'event sign'
}

start_monitoring() {
    local machine
    for machine in $nodes; do
        on "$machine" "MONITOR_IP=$(address_of monitor)"
        follow allowed_ips "$machine"
        await_ready
    done

    follow SHA256SUMS monitor
    # The installation of these two packages would start them.
    on monitor 'systemctl enable --now prometheus prometheus-alertmanager'
    follow alertmanager.yml
    eventually follow 'promtool query'
    eventually has_series 'count(count by (node) (cybermesh_rules{tenant="acme"})) == 4'

    # Another host gets neither the nodes' metrics nor Prometheus's copy, and cannot silence an alert.
    on monitor 'curl -fsS -o /dev/null node-1:7403/metrics'
    for address in node-1:7403 monitor:9090 monitor:9093; do
        ! on web-1 "curl -fs -o /dev/null $address/metrics" || fail "web-1 can read $address"
    done
}

try_an_alert() {
    local message
    # The page prints the message, whose lines are two strings of the webhook's JSON.
    message=$(sed -n '/^NodeDown is firing/,/^See /p' docs/operating/install.md)
    ! grep NodeDown "$site/chat" || fail 'the alert has come before its cause'
    follow 'systemctl stop cybermesh'
    eventually grep NodeDown "$site/chat"
    [ "$(grep -m 1 NodeDown "$site/chat" | "$PY" -c 'import json, sys
attachment = json.load(sys.stdin)["attachments"][0]
print(attachment["title"], attachment["text"], sep="\n")')" = "$message" ] ||
        fail "the page shows another message than: $(grep NodeDown "$site/chat")"

    follow 'systemctl start cybermesh'
    await_ready
    eventually has_series 'absent(ALERTS{alertname="NodeDown"})'
}

empty_a_machine() {
    follow 'tar -czf'
    cp "$site"/node-4/{root/home.tar.gz,etc/cybermesh/passphrase} "$site"
    shut_down node-4
    erase node-4
    new_machine node-4 4

    local began=$SECONDS
    cp "$site"/{home.tar.gz,passphrase} "$site/node-4/root"
    follow SHA256SUMS node-4
    follow 'tar -xzf'
    await_ready
    # Without node-1, each quorum needs the restored machine.
    on node-1 'systemctl stop cybermesh'
    on ann "$(later_event 2)" | grep '^verified: .*event.applied'
    echo "from an empty machine to a receipt that needs its vote: $((SECONDS - began)) s (limit: $RETURN_MAX_S)"
    ((SECONDS - began <= RETURN_MAX_S)) || fail 'the emptied machine came back too late'

    on node-1 'systemctl start cybermesh'
    await_ready
}

# One server is the chat and the list's publisher. The hosts resolve both names to it, and trust its certificate.
start_web_server() {
    local publisher path machine
    IFS=/ read -r _ _ publisher path < <(. deploy/lists/drop.env && echo "$URLS")
    feed=$site/web/$path
    install -D <(echo 198.51.100.1) "$feed"
    echo "$OUTSIDE $publisher chat.example" >>"$site/hosts"
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=web -keyout - -addext basicConstraints=CA:false \
        -addext "subjectAltName=DNS:$publisher,DNS:chat.example" >"$site/web.pem" 2>/dev/null
    env -C "$site/web" "$PY" "$PWD/tests/e2e/release/web.py" "$site/web.pem" >"$site/chat" 2>&1 &
    for machine in web-1 monitor; do
        openssl x509 -in "$site/web.pem" >>"$site/$machine/etc/ssl/certs/ca-certificates.crt"
        on $machine 'echo https://chat.example/hook >webhook.url'
        eventually on $machine 'curl -f https://chat.example'
    done
}

set_up() { # set_up <client> <unit> [<machine>]
    follow "auth register $1"
    carry ann "${3:-web-1}" "$1"
    follow "enable --now $2"
}

start_services() {
    follow SHA256SUMS web-1
    carry bob ann bob.key
    follow KEYS=
    follow 'agent ticket'
    carry ann web-1 edge.ticket
    follow 'cybermesh-agent enrol'
    on web-1 '[ ! -e edge.ticket ]'
    eventually guesses_are_blocked 203.0.113.65
    set_up detector cybermesh@gateway
    set_up chat cybermesh@forward
    set_up carol cybermesh-audit.timer
    set_up drop cybermesh-list@drop.timer
    eventually is_dropped 198.51.100.1
}

block_an_attacker() {
    reaches_host 203.0.113.66
    guess_passwords 203.0.113.66
    eventually is_dropped 203.0.113.66
    eventually grep 'deny ip .203.0.113.66' "$site/chat"
}

give_kafka_settings() { # give_kafka_settings <machine> <principal>
    cp "$site/kafka/ca.pem" "$site/$1/etc/ssl/kafka.pem"
    sed "s|location=.*|location=/etc/ssl/kafka.pem|; s|username=.*|username=$2|" "$site/kafka/client" >"$site/$1/root/kafka.properties"
    on "$1" "BROKER=$(cat "$site/kafka/bootstrap")"
}

cross_bridge() { # cross_bridge <number of the event>
    eventually on node-4 "cybermesh node doctor --ready --metrics $(address_of node-4):7404"
    on ann "$(later_event "$1" | sed "s/113.7/113.10$1/; /event send/,\$d")" >/dev/null
    kafka write ai.anomalies.v1 <"$site/ann/root/event-$1.bin"
    eventually has_record control.events.v1 "203.0.113.10$1"
}

add_kafka() {
    KAFKA_SECURE=1 KAFKA_IP=$OUTSIDE scripts/kafka.sh start "$site/kafka"
    give_kafka_settings node-4 node-4
    set_up bridge-1 cybermesh@bridge node-4
    cross_bridge 3

    give_kafka_settings web-1 cybermesh
    set_up dlq cybermesh-dlq.timer
    echo nonsense | kafka write ai.anomalies.v1
    eventually has_record ai.anomalies.v1.dlq nonsense
}

schedule_backups() {
    follow age-keygen
    follow 'auth register backup'
    send ann bob backup.gov
    follow 'gov sign'
    send bob ann backup.gov
    follow 'gov submit'
    carry ann web-1 backup backup.recipients
    follow 'enable --now cybermesh-backup.timer'
    follow backup.prom
}

# Every target answers, and Prometheus has what the alerts ask for. The page may lack no job that an alert names.
check_metrics() {
    local job query
    for job in $(grep -oP 'job="\K[^"]+' deploy/prometheus/rules.yml | sort -u); do
        eventually has_series "up{job=\"$job\"} == 1"
    done
    for query in 'min(up) == 1' 'count(cybermesh_rules{tenant="acme"} > 0) >= 4' 'cybermesh_agents_enforcing == 1' \
        'cybermesh_bridge_writer{group="node-4"} == 1' 'cybermesh_forward_stopped{sink="blocks"} == 0' \
        'cybermesh_gateway_records_total > 0' cybermesh_backup_timestamp_seconds; do
        eventually has_series "$query"
    done
}

watch_services() {
    follow prometheus-node-exporter
    follow 'job_name: cybermesh-bridge'
    check_metrics
}

# The host boots first, so its services meet no node. Its gateway has not read the last lines of the earlier boot.
reboot_all() {
    local machine
    on web-1 'systemctl stop cybermesh@gateway cybermesh-gateway'
    guess_passwords 203.0.113.67
    for machine in monitor web-1 $nodes; do shut_down "$machine"; done
    boot web-1
    eventually is_dropped 203.0.113.66
    reaches_host 203.0.113.67

    for machine in $nodes; do boot "$machine"; done
    await_ready
    eventually is_dropped 203.0.113.67
    guess_passwords 203.0.113.68
    eventually is_dropped 203.0.113.68
    eventually grep 'deny ip .203.0.113.68' "$site/chat"
    cross_bridge 4
    on ann "$(later_event 5)" >/dev/null

    boot monitor
    eventually has_series "min(timestamp(up)) > $EPOCHSECONDS"
    check_metrics
}

fire_timers() {
    echo 198.51.100.9 >>"$feed"
    fire cybermesh-list@drop
    eventually is_dropped 198.51.100.9
    touch "$feed.empty"
    on web-1 'list=/etc/cybermesh/lists/drop.env; . $list; echo "URLS=\"$URLS $URLS.empty\"" >>$list'
    ! on web-1 'systemctl start cybermesh-list@drop' || fail 'the list has accepted an empty download'
    eventually has_series 'ALERTS{alertname="TimerFailed", name="cybermesh-list@drop.service"}'
    on web-1 "sed -i '\$d' /etc/cybermesh/lists/drop.env; systemctl start cybermesh-list@drop"

    fire cybermesh-dlq
    has_record ai.anomalies.v1.dlq nonsense || fail 'the timer has purged a young dead letter'
    ! on web-1 'echo KEEP=nonsense >>/etc/cybermesh/dlq.env; systemctl start cybermesh-dlq' || fail 'a failed purge went unnoticed'
    on web-1 'systemctl show -P ExecMainStatus cybermesh-dlq | grep -qx 0' || fail 'a failed purge has prevented the retry'
    on web-1 'systemctl reset-failed cybermesh-dlq'
    on web-1 'echo KEEP=1s >>/etc/cybermesh/dlq.env'
    fire cybermesh-dlq
    kafka read ai.anomalies.v1.dlq >"$site/dead"
    [ ! -s "$site/dead" ] || fail 'the timer has kept an old dead letter'

    on web-1 'rm /var/lib/cybermesh-backup/*.age'
    fire cybermesh-backup
}

restore_timers_backup() {
    local backups=("$site"/web-1/var/lib/cybermesh-backup/*.age)
    cp "${backups[-1]}" "$site/node-4/root/backup.snapshot.age"
    carry ann node-4 backup.key
    follow 'node restore'
    await_ready
}

check_auditor() {
    local history=/var/lib/cybermesh-audit/history
    carry ann web-1 event-5.cmr
    fire cybermesh-audit
    eventually on web-1 "CYBERMESH_HOME=carol cybermesh proof verify event-5.cmr --log $history"
    ! grep AuditorFailed "$site/chat" || fail 'the alert has come before its cause'
    ! on web-1 "touch $history/fork.cmf; systemctl start cybermesh-audit" || fail 'a fork has not failed the unit'
    eventually grep 'AuditorFailed is firing (critical)' "$site/chat"
    on web-1 'systemctl stop cybermesh-audit.timer; systemctl reset-failed cybermesh-audit'
}

# The journal also shows the crashes that a restart has hidden.
purge_packages() {
    local machine
    on web-1 'apt-get purge -y cybermesh-agent' >/dev/null
    for machine in web-1 $nodes; do
        on "$machine" 'apt-get purge -y cybermesh' >/dev/null
        ! on "$machine" "systemctl list-units --state=active,activating -t service,timer | grep cybermesh" || fail "$machine still runs a unit"
        ! on "$machine" "journalctl -t systemd | grep -E 'cybermesh.*code=(killed|dumped)|cybermesh.service: Failed'" || fail "a service of $machine has crashed"
    done
}

release=$(cd "${CLONE:-.}" && realpath -m "${DIST:-$site/release}")
[ -n "${DIST:-}" ] || DIST=$release bash deploy/release/package.sh cybermesh cybermesh-agent
for step in install_cluster start_web_server start_monitoring try_an_alert empty_a_machine \
    start_services add_kafka schedule_backups block_an_attacker watch_services reboot_all \
    fire_timers restore_timers_backup check_auditor purge_packages check_all_blocks_ran; do
    echo "== $SECONDS s: $step"
    $step
done
