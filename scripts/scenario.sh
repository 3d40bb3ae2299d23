# Bash functions that run the scenarios of `cybermesh-cluster`, for cluster.sh and bus.sh.
#
#   command_for <scenario>   build what the scenario needs, and set the array `command`
#
# BINARIES names a folder with a prebuilt `cybermesh-cluster`, which then also acts as the node. SEED defaults to the current time.

built=

# Runs `cargo build` as a step, unless a step of that name has run.
build_once() {
    local name=$1
    shift
    case $built in *"[$name]"*) return ;; esac
    built+="[$name]"
    step "$name" cargo build -q "$@" $LOCKED || finish
}

command_for() {
    if [ -n "${BINARIES:-}" ]; then
        command=("$BINARIES/cybermesh-cluster" "$1")
    elif [[ $1 =~ ^(join|retention|idle)$ ]]; then
        # These scenarios have limits on times and rates, which assume optimised code.
        build_once release-build --release -p cybermesh-e2e
        command=("$CARGO_TARGET_DIR/release/cybermesh-cluster" "$1")
    else
        # `cybermesh` is built alone, so that it gets no features from test crates.
        build_once build -p cybermesh-e2e
        build_once program -p cybermesh
        command=("$CARGO_TARGET_DIR/debug/cybermesh-cluster" "$1" --program "$CARGO_TARGET_DIR/debug/cybermesh")
    fi
    command+=(${SEED:+--seed "$SEED"})
}
