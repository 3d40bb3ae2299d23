# Bash functions that let all clones on a machine build in one copy of the sources, if CYBERMESH_BUILD names its
# directory. `.ci/run` does that. Otherwise the targets build in the clone, as cargo does.
#
# cargo judges freshness by file times, which say nothing after a change of clone. In the copy, exactly the files with a
# new content get a new time. A fresh clone of a built commit therefore compiles nothing, and no clone gets the products
# of another. A run holds the lock of the copy until it ends, so the user may edit the clone meanwhile.

# The longest wait for another run, 6 hours, outlasts a nightly run.
LOCK_WAIT_S=21600

# Copies the working directory without the files that git ignores, and enters the copy. CLONE then names the original.
enter_copy() {
    local sources=$CYBERMESH_BUILD/sources lock=$CYBERMESH_BUILD/lock
    export CARGO_TARGET_DIR=$CYBERMESH_BUILD/target
    # A test that calls a target is in the copy already.
    [ "$PWD" != "$sources" ] || return 0
    export CLONE=$PWD

    mkdir -p "$sources" && exec 8>>"$lock" || return
    if ! flock --nonblock 8; then
        echo "waiting for the run in $(cat "$lock") to end; CYBERMESH_BUILD=DIRECTORY would build apart" >&2
        flock --wait "$LOCK_WAIT_S" 8 || { echo "that run has not ended in $LOCK_WAIT_S s" >&2; return 1; }
    fi
    echo "$CLONE (process $$)" >"$lock"
    # git ignores the Python SDK's descriptors, but the setup may just have compiled them in the clone.
    rsync --recursive --links --executability --checksum --delete-excluded --include messages.binpb \
        --exclude .git --exclude-from .gitignore ./ "$sources/" &&
        cd "$sources"
}

# Returns to the clone, and lets the next run build.
leave_copy() { exec 8>&- && cd "$CLONE"; }

# Runs a command, whose output then names the files of the clone. A server that it leaves behind does not keep the lock.
in_copy() (
    set -o pipefail
    [ -n "$CYBERMESH_BUILD" ] || { "$@" 2>&1; exit; }
    exec 8>&-
    quoted() { sed 's/[][\\|&.*^$]/\\&/g' <<<"$1"; }
    "$@" 2>&1 | env --ignore-signal=INT sed -u "s|$(quoted "$CYBERMESH_BUILD/sources")|$(quoted "$CLONE")|g"
)
