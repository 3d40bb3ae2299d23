# Names, builds and copies the program.
#
# PROFILE (release) is the build profile. BINARIES names a folder that contains the prebuilt program.

. scripts/env.sh
. scripts/rocksdb.sh
profile=${PROFILE:-release}
program=${BINARIES:-$CARGO_TARGET_DIR/${profile/#dev/debug}}/cybermesh

# The options of the quickest build, which `make demo` and `make install` share.
trial='--config .cargo/trial.toml --no-default-features'

build_program() { # build_program [<options of cargo…>]
    [ -n "${BINARIES:-}" ] || cargo build -p cybermesh --profile "$profile" "$@" $LOCKED
}

# A build loads RocksDB from the user's cache, which other users cannot read and the user may delete. The stripped copy
# in <prefix>/bin finds the library in <prefix>/lib/cybermesh, wherever the prefix is moved.
stage_program() { # stage_program <program> <prefix>
    local copy=$2/bin/${1##*/} needed
    mkdir -p "$2/bin" && install -s "$1" "$copy" || return
    needed=$(ldd "$copy" 2>/dev/null | awk '$1 ~ /rocksdb.so$/ { print $1 }')
    [ -n "$needed" ] || return 0
    # shellcheck disable=SC2016 # the loader expands this
    install -D --strip -m 644 "$rocksdb_dir/rocksdb.so" "$2/lib/cybermesh/rocksdb.so" &&
        patchelf --replace-needed "$needed" rocksdb.so "$copy" && patchelf --set-rpath '$ORIGIN/../lib/cybermesh' "$copy"
}
