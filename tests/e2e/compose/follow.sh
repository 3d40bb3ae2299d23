#!/usr/bin/env bash
# Follows the README's first section and the compose guide with a real engine, in a directory that has compose.yaml.
# The guide's agent for the real host runs only with OWN_FIREWALL=1, because it changes that host's firewall.
set -euo pipefail
root=$(realpath "$(dirname "$0")/../../..")
scratch=$(mktemp -d)
exec </dev/null

clean_up() {
    [ $? = 0 ] || docker compose logs --tail 5
    docker compose --profile '*' down --volumes --remove-orphans --timeout 1 2>/dev/null
    rm -rf "$scratch"
}
trap clean_up EXIT

follow() { # follow <page> [<heading of a section>…]
    python3 "$root/tests/e2e/compose/page.py" "$@" >"$scratch/page"
    DOCKER_CONFIG=${DOCKER_CONFIG:-$HOME/.docker} HOME=$scratch bash -e -o pipefail "$scratch/page"
}

fail() { echo "follow.sh: $*" >&2; exit 1; }

await() { # await <text> <command…>
    local end=$((SECONDS + 120)) printed
    until printed=$("${@:2}" 2>&1 || true) && [[ $printed = *"$1"* ]]; do
        ((SECONDS < end)) || fail "\`${*:2}\` does not print \"$1\": $printed"
        sleep 1
    done
}

follow "$root/README.md" --only 'Quick start'
await 'packets' docker compose exec agent nft list counter inet cybermesh source
! docker compose exec agent nft list counter inet cybermesh source | grep 'packets 0 ' || fail 'the agent has dropped no packet'
[ -z "${OWN_FIREWALL:-}" ] || ! nft list tables | grep cybermesh || fail "the demo has changed the host's firewall"

echo '== a second `up` recreates no container and no topic'
before=$(docker compose ps --quiet | sort) created=$(docker compose logs topics | grep -c 'Created topic')
time docker compose --progress quiet up --wait
[ "$(docker compose ps --quiet | sort)" = "$before" ] || fail 'a container was recreated'
[ "$(docker compose logs topics | grep -c 'Created topic')" = "$created" ] || fail 'a topic was created again'

echo '== the agent follows a restart of the web server'
docker compose --progress quiet restart web
docker compose --progress quiet run --rm cli rule deny 203.0.113.7 --reason test
await 'download timed out' docker compose run --rm client wget -qO- -T 3 http://web

if [ -n "${OWN_FIREWALL:-}" ]; then
    follow "$root/docs/start/compose.md"
    ! nft list tables | grep cybermesh || fail "the guide leaves a table in the host's firewall"
else
    follow "$root/docs/start/compose.md" --without 'Enforce rules on the Docker host'
fi
left=$(docker volume ls --quiet --filter "label=com.docker.compose.project=${COMPOSE_PROJECT_NAME:-cybermesh}")
[ -z "$left" ] || fail "the guide leaves volumes: $left"

echo '== without nftables, everything starts and the agent says why it cannot enforce'
# Such a kernel refuses netfilter's netlink protocol, which has the number 12, with EPROTONOSUPPORT.
cat >"$scratch/seccomp.json" <<'END'
{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["socket"], "action": "SCMP_ACT_ERRNO", "errnoRet": 93,
  "args": [{"index": 0, "value": 16, "op": "SCMP_CMP_EQ"}, {"index": 2, "value": 12, "op": "SCMP_CMP_EQ"}]}]}
END
echo "services: {agent: {security_opt: ['seccomp=$scratch/seccomp.json']}}" >"$scratch/override.yaml"
docker compose --progress quiet -f compose.yaml -f "$scratch/override.yaml" up --wait
await 'the kernel has no nftables' docker compose logs agent
await 'the kernel has no nftables' docker compose run --rm cli agent list acme/web
docker compose --progress quiet run --rm cli status || true
echo 'follow.sh: passed'
