# Bash functions that choose tests from nextest's list, provide their needs, and run them.
#
# $chosen has one line for each test, `<test program> <name>`. The suites of other languages and the scenarios are tests
# of the program `e2e`, and tests/e2e/tests/harness.rs explains the tags in their names.

E2E='^cybermesh-e2e::e2e '
TAG="$E2E(.*::)?"
SHARE_A_BROKER='^cybermesh-(kafka|gateway)::[a-z]+ broker::'
COMPOSE='::node documents::pages::compose_'
SECURE_KAFKA='::node documents::pages::operating::secure_kafka_'
# Each need of scripts/needs.sh, with the pattern of its tests.
declare -A NEEDS=(
    [python]="$TAG(conformance|kit|kafka|forward|console|api|deploy)::|^cybermesh(-forward)? .*ocsf| audit::queries_and_exports|$COMPOSE"
    [go]="${TAG}go::"
    [witnesses]="${TAG}witnesses::|::node documents::pages::.*witnesses"
    [age]="::node dev::backups::"
    [softhsm]="${TAG}softhsm::|::node (dev::)?tokens::|::operating::.*_token_"
    [wasm]="$TAG(console|deploy)::|::node access::console::"
    [kafka]="${TAG}install|$TAG(kafka|forward)::|$SHARE_A_BROKER|$SECURE_KAFKA|$COMPOSE"
    [clients]="$COMPOSE"
    [grpcurl]=$COMPOSE
    [browser]="$TAG(console|chromium)::"
    [forward]="${TAG}forward::"
    [aws]="${TAG}forward::release::"
    [journal]="${TAG}forward::.*journal"
    [namespaces]="${TAG}namespaces::|::node documents::pages::"
    [network]="$TAG(hosts|enforce|detectors|isolated|deploy)::|::node documents::pages::"
    [delay]="${TAG}hosts::.*delay"
    [guides]='::node documents::pages::'
    [prometheus]="${TAG}prometheus::"
    [enforcers]="${TAG}stock::"
    [detectors]="${TAG}detectors::"
    [keycloak]="${TAG}keycloak"
    [openapi]="${TAG}openapi"
    [root]="${TAG}root::"
    [install]="${TAG}release::"
    [release]="$TAG(packages|install|chart)"
    [packages]="${TAG}packages"
    [machines]="${TAG}install"
    [helm]="${TAG}chart"
    [etcd]="${TAG}chart"
    [kube-apiserver]="${TAG}chart"
    [kubectl]="${TAG}chart"
    [chart]="${TAG}chart"
)
# With one selection for all builds, every crate has one set of features.
selection=(--workspace --tests) with_programs=--bins
# The tests start their own brokers, and must not write to the user's.
unset KAFKA_BOOTSTRAP KAFKA_CLIENT

has() { grep -qE -e "$1" <<<"$chosen"; }
keep() { chosen=$(grep -E -e "$1" <<<"$chosen"); }
drop() { chosen=$(grep -vE -e "$1" <<<"$chosen"); }

# `choose <options of nextest…>` compiles the tests, and chooses those that the options and the patterns in ONLY select.
choose() {
    step compile cargo build "${selection[@]}" $with_programs $LOCKED || finish
    chosen=$(cargo nextest list --cargo-quiet "${selection[@]}" --color never --message-format oneline "$@") ||
        give_up 'nextest cannot list the tests'
    keep "$(patterns)" || give_up "no test matches ONLY=${ONLY:-}; \`make test ONLY=. LIST=1\` lists all"
}

# Installs and builds what the chosen tests need, and drops those that this machine cannot run.
provide_needs() {
    local need remedy needs=() unmet at=$SECONDS
    # At full size, each scenario gets the release program, and so the forwarder its AWS sink.
    [ "${FULL:-}" != 1 ] || NEEDS[install]=$E2E NEEDS[aws]=${NEEDS[forward]}
    for need in "${!NEEDS[@]}"; do
        ! has "${NEEDS[$need]}" || needs+=("$need")
    done
    unmet=$(sh scripts/setup.sh "${needs[@]}" 8>&-) || give_up 'the setup did not finish'
    row pass "$((SECONDS - at)) s" 'needs of the tests'
    while IFS=': ' read -r need remedy; do
        [ -n "$need" ] && has "${NEEDS[$need]}" || continue
        not_run "the tests that need $need" "$remedy"
        grep -E -e "${NEEDS[$need]}" <<<"$chosen" | sed 's/^/    /'
        drop "${NEEDS[$need]}"
    done <<<"$unmet"

    # Tests that begin together would each compile the dependencies, beside their waiting clusters.
    ! has "${NEEDS[go]}" || step 'Go kit' go build -C deploy/kits/go -buildvcs=false ./...
    ! has "${TAG}demo" || build_program dev || finish
    if has "${TAG}release::" || { [ "${FULL:-}" = 1 ] && has "$E2E(cluster|kafka|hosts|enforce|detectors|forward|console|kit|api|deploy)::"; }; then
        build_program release || finish
        export BINARIES=$programs
    fi
    if [ "${FULL:-}" = 1 ] && has "${TAG}sim::"; then
        step 'optimised simulator' optimised build --release -p cybermesh-sim -p cybermesh-checker $LOCKED || finish
    fi
}

run_nextest() ( # run_nextest <profile> [<options…>]
    if has "$SHARE_A_BROKER"; then
        broker=$(scripts/kafka.sh start) || exit
        trap 'scripts/kafka.sh stop "$broker"' EXIT
        SHARED_KAFKA=$(cat "$broker/bootstrap") && export SHARED_KAFKA
    fi
    mapfile -t filters < <(sed -E 's/^([^ ]+) (.*)/--filterset=test(=\2) \& binary_id(=\1)/' <<<"$chosen")
    cargo nextest run --cargo-quiet "${selection[@]}" --color never --ignore-default-filter \
        --profile "$@" "${filters[@]}"
)

# Turns the output of nextest into lines of the form `<status> <seconds> <test program> <name>`.
results() { sed -unE 's/^ *(PASS|LEAK|FAIL|FAIL \+ LEAK|TIMEOUT|SIG[A-Z]+) \[ *([0-9.]+)s\] \([^)]*\) /\1 \2 /p'; }

# Prints the slowest tests, the failed tests and the time of each step, and exits.
finish_tests() {
    printf '\n== the 20 slowest tests\n'
    results <"$LOGS/tests.log" | awk '{ printf "%7.1f s  %s %s\n", $(NF - 2), $(NF - 1), $NF }' | sort -u | sort -rn | sed -n 1,20p
    printf '\n'
    sed -n '/^ *Summary \[/,$p' "$LOGS/tests.log"
    ! grep -q '^error: test run failed' "$LOGS/tests.log" ||
        echo "The causes are in $LOGS/tests.log. \`make test ONLY=NAME\` repeats a test; NAME is the last word of its line."
    finish "$(sed -n 's/, [0-9]* skipped$//; s/^ *Summary \[[^]]*\] //p' "$LOGS/tests.log")${1:-}"
}
