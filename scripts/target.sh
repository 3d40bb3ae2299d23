# Bash functions that let all clones on a machine share one target directory safely.
#
# cargo identifies our crates by their path inside the clone, and decides freshness by file times. An older clone could
# therefore silently run the tests of a newer clone. To prevent that, one clone owns the directory. Another clone waits
# for the owner's runs to end, removes the products of our crates, and becomes the owner.

# The longest wait for another clone, 2 hours. CYBERMESH_TARGET selects a separate directory.
CLAIM_WAIT_S=7200

claim() {
    local owner=$CARGO_TARGET_DIR/.owner me
    me="$PWD $(ls -di . | awk '{ print $1 }')" # The inode distinguishes a new clone from an earlier clone at the same path.
    mkdir -p "$CARGO_TARGET_DIR"
    exec 8>>"$owner.lock" # Every command of this run inherits the shared lock.
    until lock -s && [ "$(cat "$owner" 2>/dev/null)" = "$me" ]; do
        lock -u
        lock -n -x || {
            echo "target: waiting for a run in $(cut -d ' ' -f 1 "$owner" 2>/dev/null) to end"
            lock -w "$CLAIM_WAIT_S" -x || {
                echo "target: the other run did not end; set CYBERMESH_TARGET to a folder of your own" >&2
                return 1
            }
        }
        take_over "$owner" || return 1
        echo "$me" >"$owner"
        lock -u
    done
}

take_over() { # take_over <owner file>
    [ -e "$1" ] || [ -e "$CARGO_TARGET_DIR/debug" ] || return 0
    echo "target: another clone built here last; our own crates are compiled anew"
    rm -f "$1"
    # cargo removes the crates of this clone, and `rm` removes crates that only the other clone has.
    cargo clean --quiet --workspace && cargo clean --quiet --workspace --release &&
        rm -rf "$CARGO_TARGET_DIR"/{*,dist/release}/.fingerprint/cybermesh*
}

# Where there is no flock (macOS), two clones must not build at the same time.
lock() { ! command -v flock >/dev/null || flock "$@" 8; }
