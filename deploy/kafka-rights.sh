#!/usr/bin/env bash
# Grants the principal of one node the minimal Kafka ACLs. The caller must be allowed to manage ACLs:
#
#   deploy/kafka-rights.sh node-1 User:node-1 --bootstrap-server kafka-1:9093 --command-config admin.properties
#
# MAKES_TOPICS=1 also lets the node create missing topics. KAFKA_ACLS names kafka-acls.sh if that tool is not on the
# PATH.
set -euo pipefail
[ $# -ge 4 ] || { sed -n '2,7s/^# \{0,1\}//p' "$0"; exit 2; }
node=$1 principal=$2
shift 2
read -ra tool <<<"${KAFKA_ACLS:-kafka-acls.sh}"
in=() dead_letters=() out=()
for name in anomalies evidence policy; do
    in+=(--topic "ai.$name.v1")
    dead_letters+=(--topic "ai.$name.v1.dlq")
done
for name in commits events reputation policy evidence audit dlq epochs; do
    out+=(--topic "control.$name.v1")
done

grant() { "${tool[@]}" "${way[@]}" --add --allow-principal "$principal" "$@" >/dev/null; }
way=("$@")
grant --operation Read --operation DescribeConfigs ${MAKES_TOPICS:+--operation Create} "${in[@]}" "${dead_letters[@]}" "${out[@]}"
grant --operation Write "${dead_letters[@]}" "${out[@]}"
grant --operation Read --group "cybermesh-$node"
echo "$principal has the permissions that $node needs"
