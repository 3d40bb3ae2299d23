# Names and builds the program for `make up-local` and `make forward`.
#
# PROFILE (release) is the build profile. BINARIES names a folder that contains the prebuilt program.

. scripts/env.sh
profile=${PROFILE:-release}
program=${BINARIES:-$CARGO_TARGET_DIR/${profile/#dev/debug}}/cybermesh

build_program() { # build_program [<options of cargo…>]
    [ -n "${BINARIES:-}" ] || cargo build -p cybermesh --profile "$profile" "$@" $LOCKED
}
