#!/usr/bin/env bash
# Grants the principal of a group of bridges, or of one consumer group, the minimal Kafka ACLs. The caller must be allowed to manage ACLs:
#
#   deploy/kafka-rights.sh GROUP User:bridge --bootstrap-server kafka-1:9093 --command-config admin.properties
#   deploy/kafka-rights.sh --consumer GROUP User:siem [--all-tenants] --bootstrap-server kafka-1:9093 …
#
# The GROUP of a bridge is its --group, by default cybermesh.
# A consumer reads control.commits.v1 and control.epochs.v1. The other topics of control.* mix all tenants and clearances, and need
# --all-tenants. The script only adds ACLs. MAKES_TOPICS=1 also lets a bridge create missing topics. KAFKA_ACLS names kafka-acls.sh
# if that tool is not on the PATH.
set -euo pipefail
usage() { sed -n '2,10s/^# \{0,1\}//p' "$0"; exit 2; }
consumer= all_tenants= words=()
for word in "$@"; do
    case $word in
        --consumer) consumer=1 ;;
        --all-tenants) all_tenants=1 ;;
        *) words+=("$word") ;;
    esac
done
[ ${#words[@]} -ge 4 ] || usage
# Without this check, a forgotten --consumer would let a consumer write to control.*.
[ -n "$consumer" ] || [ -z "$all_tenants" ] || usage
name=${words[0]} principal=${words[1]} way=("${words[@]:2}")
read -ra tool <<<"${KAFKA_ACLS:-kafka-acls.sh}"
in=() dead_letters=() mixed=() common=(--topic control.commits.v1 --topic control.epochs.v1)
for topic in anomalies evidence policy; do
    in+=(--topic "ai.$topic.v1")
    dead_letters+=(--topic "ai.$topic.v1.dlq")
done
for topic in events reputation policy evidence audit dlq agents; do
    mixed+=(--topic "control.$topic.v1")
done

grant() { "${tool[@]}" "${way[@]}" --add --allow-principal "$principal" "$@" >/dev/null; }
if [ -z "$consumer" ]; then
    out=("${common[@]}" "${mixed[@]}")
    grant --operation Read "${in[@]}" --topic control.commits.v1
    grant --operation DescribeConfigs ${MAKES_TOPICS:+--operation Create} "${in[@]}" "${dead_letters[@]}" "${out[@]}"
    grant --operation Write "${dead_letters[@]}" "${out[@]}"
    grant --operation Read --resource-pattern-type prefixed --group "$name."
    echo "$principal has the permissions that the bridges of the group $name need"
elif [ -n "$all_tenants" ]; then
    grant --operation Read --group "$name" "${common[@]}" "${mixed[@]}"
    echo "$principal reads all of control.*, with the records of every tenant"
else
    grant --operation Read --group "$name" "${common[@]}"
    echo "$principal reads control.commits.v1 and control.epochs.v1; a node serves a tenant's records at /v1/records/stream"
fi
