# Bash functions that choose tests from nextest's list, provide their needs, and run them.
#
# $chosen has one line for each test, `<test binary> <name>`. The scenarios and the suites of other languages are tests
# of the binary `e2e`. Each test declares its own needs: see tests/support/src/needs.rs.

# The options of cargo for `make test`. These crates have the same features as in a plain `cargo test`.
EVERYDAY=(--workspace --exclude cybermesh-e2e --exclude cybermesh-checker)
# The options for all tests.
EVERYTHING=(--workspace --features gate)

# The crates and the targets that `choose` compiles. Scenarios run the binaries of the test crates too.
crates=("${EVERYTHING[@]}") targets=(--tests) binaries=--bins
# The tests start their own brokers, and must not write to the user's.
unset KAFKA_BOOTSTRAP KAFKA_CLIENT
export PROVIDED_NEEDS=''

has() { grep -qE -e "$1" <<<"$chosen"; }

# `choose <options of nextest…>` compiles the tests, and chooses those that the options and the patterns in ONLY select.
choose() {
    step compile cargo build --profile test "${crates[@]}" "${targets[@]}" $binaries $LOCKED || finish
    chosen=$(nextest list --message-format oneline "$@") || give_up 'nextest cannot list the tests'
    chosen=$(grep -E -e "$(patterns)" <<<"$chosen") ||
        give_up "no test matches ONLY=${ONLY:-}; \`make test ONLY=. LIST=1\` lists all"
}

nextest() { cargo nextest "$1" --cargo-quiet --color never "${crates[@]}" "${targets[@]}" "${@:2}"; }

# Prints `<function> <need>` for each `Need::…` in the Rust files of a directory.
needs_in_sources() {
    grep -rlZ --include '*.rs' --exclude-dir target --exclude-dir e2e 'Need::' "$1" | xargs -0r awk '
        match($0, /fn [a-z0-9_]+/) { name = substr($0, RSTART + 3, RLENGTH - 3) }
        {
            for (rest = $0; match(rest, /Need::[A-Za-z]+/); rest = substr(rest, RSTART + RLENGTH))
                print name, tolower(substr(rest, RSTART + 6, RLENGTH - 6))
        }'
}

# Reads the lines `<name> <need>`, and prints `<need> <test binary> <name>` for the chosen tests. The name of a function
# stands for the test whose name ends with it.
needs_of_chosen() {
    awk 'FILENAME == "-" { needs[$1] = needs[$1] " " $2; next }
        {
            name = $2
            if ($1 != "cybermesh-e2e::e2e") sub(/.*::/, "", name)
            for (at = split(needs[name], own, " "); at > 0; at--) print own[at], $1, $2
        }' - <(echo "$chosen") | sort -u
}

declared_needs() {
    needs_in_sources . || return
    ! has '^cybermesh-e2e::e2e ' || cargo test --quiet "${crates[@]}" --test e2e -- --needs
}

needs_in() { cut -d ' ' -f 1 <<<"$1" | uniq | xargs; }
is_provided() { [[ " $PROVIDED_NEEDS " = *" $1 "* ]]; }

# Installs and builds what the chosen tests need, and drops those that this machine cannot run.
provide_needs() {
    local wanted unmet need remedy blocked at=$SECONDS
    wanted=$(declared_needs | needs_of_chosen) || give_up 'the needs of the tests cannot be read'
    [ -n "$wanted" ] || return 0

    # shellcheck disable=SC2046 # a list of words
    unmet=$(sh scripts/setup.sh $(needs_in "$wanted") 8>&-) || give_up 'the setup did not finish'
    row pass "$((SECONDS - at)) s" 'needs of the tests'
    while IFS=': ' read -r need remedy; do
        [ -n "$need" ] || continue
        blocked=$(sed -n "s/^$need //p" <<<"$wanted")
        [ -n "$blocked" ] || continue
        not_run "the tests that need $need" "$remedy"
        sed 's/^/    /' <<<"$blocked"
        chosen=$(grep -vxF -e "$blocked" <<<"$chosen")
        wanted=$(awk 'FILENAME == "-" { is_blocked[$0]; next } !(($2 " " $3) in is_blocked)' - <(echo "$wanted") <<<"$blocked")
    done <<<"$unmet"
    PROVIDED_NEEDS=$(needs_in "$wanted")

    # Otherwise the model guide's test would compile the Kafka client beside its waiting cluster.
    ! is_provided go || step 'Go producer' go build -C deploy/model/go -buildvcs=false -o /dev/null
    ! is_provided demo || build_binary dev || finish
    if is_provided optimised; then
        build_binary release || finish
        export BINARIES=$bin_dir
    fi
    # If this build fails, the other tests still run.
    if is_provided earlier && step 'earlier binary' bash scripts/earlier.sh; then
        EARLIER_BINARIES=$(tail -n 1 "$LOGS/earlier binary.log") && export EARLIER_BINARIES
    fi
    if is_provided planted && step 'planted faults' bash scripts/planted.sh; then
        export PLANTED_BINARIES=$CARGO_TARGET_DIR/planted/debug
    fi
    if is_provided simulator; then
        step 'optimised simulator' cargo build --release -p cybermesh-sim -p cybermesh-checker $LOCKED || finish
    fi
}

# Starts the broker that the tests share. The broker ends with the calling subshell.
share_broker() {
    broker=$(scripts/kafka.sh start) || exit
    trap 'scripts/kafka.sh stop "$broker"' EXIT
    SHARED_KAFKA=$(cat "$broker/bootstrap") && export SHARED_KAFKA
}

run_nextest() ( # run_nextest <profile> [<options…>]
    ! is_provided broker || share_broker
    # Many tests wait for a part of their time, so each core runs two. Beside a cluster on each core, half as many
    # others fill the gaps. The blocks of ports suffice for 32 tests.
    threads=$((2 * $(nproc)))
    [[ $1 =~ ^(quick|test)$ ]] || threads=$((threads - $(nproc) / 2))
    export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$((threads < 32 ? threads : 32))}
    mapfile -t filters < <(sed -E 's/^([^ ]+) (.*)/--filterset=test(=\2) \& binary_id(=\1)/' <<<"$chosen")
    nextest run --ignore-default-filter --profile "$@" "${filters[@]}"
)

# Turns the output of nextest into lines of the form `<status> <seconds> <test binary> <name>`.
results() { sed -unE 's/^ *(PASS|LEAK|FAIL|FAIL \+ LEAK|TIMEOUT|SIG[A-Z]+) \[ *([0-9.]+)s\] \([^)]*\) /\1 \2 /p'; }

# Prints the slowest tests, the failed tests and the time of each step, and exits.
finish_tests() {
    printf '\n== the 20 slowest tests\n'
    results <"$LOGS/tests.log" | awk '{ printf "%7.1f s  %s %s\n", $(NF - 2), $(NF - 1), $NF }' | sort -u | sort -rn | sed -n 1,20p
    printf '\n'
    sed -n '/^ *Summary \[/,$p' "$LOGS/tests.log"
    if grep -q '^error: test run failed' "$LOGS/tests.log"; then
        # ONLY compiles the whole gate, which a run of the everyday tests has not built.
        local repeat='make test ONLY=NAME'
        [[ -n ${ONLY:-} || ! ${profile:-} =~ ^(quick|test)$ ]] || repeat="cargo test ${EVERYDAY[*]} NAME"
        echo "The causes are in $LOGS/tests.log. \`$repeat\` repeats a test; NAME is the last word of its line."
    fi
    finish "$(sed -n 's/, [0-9]* skipped$//; s/^ *Summary \[[^]]*\] //p' "$LOGS/tests.log")${1:-}"
}
