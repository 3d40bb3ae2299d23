#!/bin/sh
# Installs the packages and tools that a fresh Debian or Ubuntu needs to build and test CyberMesh.
#
#   setup.sh           everything that `make test` and `make check` need
#   setup.sh program   only the tools that compile the program
#   setup.sh install   as `program`, and patchelf, which points the installed program to its copy of RocksDB
#   setup.sh release   as `install`, and the tools that make the packages, the image and the wheel
#   setup.sh packages  as `release`, and the tools that test them
#   setup.sh chart     everything, and the tools that validate the Helm chart and run its pods
#   setup.sh broker    everything, and Maven with Java, which fetch and run Apache Kafka
#   setup.sh browser   everything, and Chromium, a font, Node.js and the npm packages that test the console
#   setup.sh forward   as `broker`, and Redis, PostgreSQL, rsyslog and the Python packages that test the forwarder
#   setup.sh hosts     everything, and on Linux iproute2, nftables and VDE, which break the network between test machines
#   setup.sh enforce   as `broker`, and on Linux iproute2, nftables and the programs of `unpack.sh enforcers`
#   setup.sh detectors everything, and on Linux iproute2, nftables and the programs of `unpack.sh detectors`
#   setup.sh guides    everything, and on Linux iproute2, nftables and the small tools that the guides use
#   setup.sh openapi   everything, and the Python packages that test the OpenAPI document
#
# scripts/tool.sh installs the subcommands of cargo, each when a target first needs it.
#
# The script probes for each tool and not for a package name, so a compiler or Python from another source counts. If
# nothing is missing, the script needs no network and no root.
set -eu
cd "$(dirname "$0")/.."
. scripts/env.sh
. scripts/rocksdb.sh
need=${1:-} all=true
case $need in program | install | release | packages) all=false ;; esac

log=$CYBERMESH_CACHE/setup.log
kit_pins=deploy/kits/python/pyproject.toml test_pins=scripts/requirements.txt
forward_pins=tests/forward/requirements.txt
node_min=20 npm_dir=$CYBERMESH_CACHE/console
rust_min=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
did_something=

say() { echo "setup: $*"; }
die() { # die <failure> <remedy>
    echo "setup: FAILED: $1" >&2
    echo "setup: what to do: $2" >&2
    exit 1
}
doing() { did_something=yes; say "$@"; }
have() { command -v "$1" >/dev/null 2>&1; }
any_file() { for f in "$@"; do [ -e "$f" ] && return 0; done; return 1; }

have_libclang() {
    [ -n "${LIBCLANG_PATH:-}" ] && return 0
    for dir in /usr/lib/llvm-*/lib /usr/lib/*-linux-* /usr/lib64 /usr/lib; do
        any_file "$dir"/libclang.so* "$dir"/libclang-[0-9]*.so* && return 0
    done
    return 1
}
have_openssl() { any_file /usr/include/openssl/ssl.h || pkg-config --exists openssl 2>/dev/null; }
have_roots() {
    any_file "${SSL_CERT_FILE:-/nowhere}" /etc/ssl/certs/ca-certificates.crt /etc/ssl/cert.pem \
        /etc/pki/tls/cert.pem
}
pins() { cat "$kit_pins" "$1"; }
have_venv() { [ -x "$1/bin/python" ] && [ "$(cat "$1/.pins" 2>/dev/null)" = "$(pins "$2" | cksum)" ]; } # <folder> <pins>
have_venvs() { have_venv "$VENV" "$test_pins" && { [ "$need" != forward ] || have_venv "$FORWARD_VENV" "$forward_pins"; }; }
can_venv() { have_venvs || python3 -c 'import ensurepip, venv' 2>/dev/null; }
have_font() { [ "$(uname)" != Linux ] || [ -n "$(fc-list 2>/dev/null)" ]; }
npm_pins() { cksum <tests/console/package-lock.json; }

missing_packages() {
    { have c++ && have make; } || echo build-essential
    have pkg-config || echo pkg-config
    have_libclang || echo libclang1
    have_openssl || echo libssl-dev
    have_roots || echo ca-certificates
    if lacks_rocksdb || [ "$need" = broker ] || [ "$need" = forward ] || [ "$need" = enforce ]; then
        have mvn || echo maven
    fi
    [ -n "$(rust_version)" ] || have curl || echo curl
    case $need in install | release | packages | chart | hosts) ! rocksdb_published >/dev/null || have patchelf || echo patchelf ;; esac
    case $need in release | packages)
        for tool in git fakeroot; do have "$tool" || echo "$tool"; done
        any_file /usr/sbin/nft || echo nftables
        have dpkg-shlibdeps || echo dpkg-dev
        python3 -m pip --version >/dev/null 2>&1 || echo python3-pip ;;
    esac
    [ "$need" != packages ] || for tool in lintian mmdebstrap skopeo; do have "$tool" || echo "$tool"; done
    "$all" || return 0
    have git || echo git
    have age || echo age
    have softhsm2-util || echo softhsm2
    have python3 || echo python3
    can_venv || echo python3-venv
    if [ "$need" = forward ]; then
        have redis-server || echo redis-server
        have initdb || any_file /usr/lib/postgresql/*/bin/initdb || echo postgresql
        any_file /usr/lib/*/rsyslog/imkafka.so /usr/lib*/rsyslog/imkafka.so || echo rsyslog-kafka
    fi
    if [ "$need" = chart ]; then
        have curl || echo curl
        any_file /usr/share/doc/busybox-static || echo busybox-static
    fi
    if [ "$need" = guides ]; then
        have curl || echo curl
        have jq || echo jq
        have ping || echo iputils-ping
    fi
    if case $need in hosts | enforce | detectors | guides | chart) [ "$(uname)" = Linux ] ;; *) false ;; esac; then
        have ip || any_file /usr/sbin/ip /sbin/ip || echo iproute2
        have nft || any_file /usr/sbin/nft /sbin/nft || echo nftables
        [ "$need" != hosts ] || have vde_switch || echo vde-switch
        [ "$need" != hosts ] || have wirefilter || echo vde-wirefilter
    fi
    [ "$need" = browser ] || return 0
    have "${CHROMIUM:-chromium}" || echo chromium
    have_font || echo fontconfig fonts-dejavu-core
    have node || echo nodejs
    have npm || echo npm
}

root_prefix() { # Sets $sudo, the prefix for commands that need root.
    sudo=
    [ "$(id -u)" != 0 ] || return 0
    if have sudo && { sudo -n true 2>/dev/null || [ -t 0 ]; }; then sudo=sudo; return 0; fi
    die "missing: $packages; and neither root nor a sudo that works here" "$advice"
}

install_packages() {
    packages=$(missing_packages | tr '\n' ' ')
    packages=${packages% }
    [ -n "$packages" ] || return 0
    have apt-get || die "missing: $packages" \
        "install them with this system's package manager (the names are Debian's), then run this again"
    advice="as root, run: apt-get update && apt-get install -y $packages"
    root_prefix
    doing "missing packages: $packages"
    say "running ${sudo:+$sudo }apt-get (minutes on a fresh machine; log: $log)"
    apt="$sudo env DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300"
    # shellcheck disable=SC2086 # $apt and $packages are lists of words
    $apt update >>"$log" 2>&1 ||
        say "apt-get update did not finish; going on with the package lists that are there"
    # shellcheck disable=SC2086
    $apt install -y --no-install-recommends $packages >>"$log" 2>&1 || {
        tail -n 5 "$log" >&2
        die "apt-get could not install: $packages" "look at $log; then $advice"
    }
    still=$(missing_packages | tr '\n' ' ')
    [ -z "$still" ] || die "still missing after the installation: $still" "look at $log"
    say "packages are installed"
}

rust_version() { rustc --version 2>/dev/null | sed -n 's/^rustc \([0-9][0-9]*\.[0-9][0-9]*\).*/\1/p'; }

rust_lack() { # Prints the defect of the active toolchain, if any.
    v=$(rust_version)
    [ -n "$v" ] || { echo "no rustc"; return; }
    oldest=$(printf '%s\n%s\n' "$rust_min" "$v" | sort -V | head -n 1)
    [ "$oldest" = "$rust_min" ] || { echo "rustc $v is older than $rust_min"; return; }
    "$all" || return 0
    cargo clippy --version >/dev/null 2>&1 || { echo "no clippy"; return; }
    cargo fmt --version >/dev/null 2>&1 || echo "no rustfmt"
}

install_rust() {
    lack=$(rust_lack)
    [ -n "$lack" ] || return 0
    if have rustup; then
        doing "Rust: $lack; asking rustup for the stable toolchain"
        rustup toolchain install stable --profile minimal -c rustfmt -c clippy >>"$log" 2>&1 ||
            die "rustup could not install the stable toolchain" \
                "look at $log; then run: rustup toolchain install stable -c rustfmt -c clippy"
    else
        doing "Rust: $lack; installing it with rustup, the official way (log: $log)"
        script=$(mktemp)
        curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs -o "$script" ||
            die "https://sh.rustup.rs cannot be reached" \
                "install Rust $rust_min or newer with rustfmt and clippy, then run this again"
        sh "$script" -y --profile minimal -c rustfmt -c clippy >>"$log" 2>&1 ||
            die "rustup's installer failed" "look at $log, or follow https://rustup.rs"
        rm -f "$script"
        . scripts/env.sh
    fi
    lack=$(rust_lack)
    [ -z "$lack" ] || die "the active Rust toolchain is not sufficient: $lack" \
        "make a toolchain from $rust_min on the active one, for example: rustup default stable"
    say "Rust $(rust_version) is ready"
}

# The console's verifier is a WebAssembly module.
wasm_target=wasm32-unknown-unknown
have_wasm_target() { any_file "$(rustc --print target-libdir --target "$wasm_target" 2>/dev/null)"/libcore-*; }

install_wasm_target() {
    have_wasm_target && return 0
    have rustup || die "this Rust has no standard library for $wasm_target, and rustup is not installed" \
        "install that library from the source of your Rust (Debian: libstd-rust-dev-wasm32), or use https://rustup.rs"
    doing "Rust: no target $wasm_target; asking rustup for it"
    rustup target add "$wasm_target" >>"$log" 2>&1 && have_wasm_target ||
        die "rustup could not add the target $wasm_target" "look at $log; then run: rustup target add $wasm_target"
}

get_rocksdb() {
    if lacks_rocksdb; then
        doing "RocksDB $rocksdb_version: taking the library that its authors publish, by Maven (log: $log)"
        fetch_rocksdb >>"$log" 2>&1 || die "RocksDB's library could not be fetched, or has an unknown hash" \
            "look at $log and try again; or export ROCKSDB_COMPILE=1 to compile RocksDB, which takes up to half an hour"
        say "RocksDB is ready"
    elif ! rocksdb_published >/dev/null; then
        say "RocksDB has no published library for this platform: the first build compiles it, which takes up to half an hour"
    fi
    configure_rocksdb
}

make_venv() { # make_venv <folder> <pins beside the kit's>
    have_venv "$1" "$2" && return 0
    doing "Python: making $1 with the kit's dependencies and $(grep -v '^#' "$2" | paste -s -d ' ' -)"
    rm -rf "$1"
    python3 -m venv "$1" >>"$log" 2>&1 ||
        die "python3 could not make a virtual environment" "look at $log"
    # The wheels stay, so that a test can install the kit without a network. All other tests import the kit from the clone.
    {
        "$1/bin/python" -m pip wheel --quiet --wheel-dir "$1/wheels" './deploy/kits/python[kafka]' 'flit_core>=3.11,<5' &&
            rm "$1"/wheels/cybermesh-*.whl &&
            "$1/bin/python" -m pip install --quiet "$1"/wheels/*.whl -r "$2"
    } >>"$log" 2>&1 ||
        die "pip could not install what $kit_pins and $2 name" "look at $log (is the Python package index reachable?)"
    "$1/bin/python" -c 'import cryptography' || die "the Python package cryptography does not load" "look at $log"
    pins "$2" | cksum >"$1/.pins" # The marker comes last, so that an interrupted setup runs again.
    say "Python environment is ready"
}

get_npm_packages() {
    [ "$(node -p 'parseInt(process.versions.node)')" -ge "$node_min" ] ||
        die "Node.js $(node --version) is older than $node_min" \
            "put Node.js $node_min or newer first on the PATH (Debian 13 has it; others: https://nodejs.org), then run this again"
    [ "$(cat "$npm_dir/node_modules/.pins" 2>/dev/null)" != "$(npm_pins)" ] || return 0
    doing "npm: installing the packages of tests/console/package.json into $npm_dir"
    mkdir -p "$npm_dir"
    cp tests/console/package.json tests/console/package-lock.json "$npm_dir"
    (cd "$npm_dir" && npm ci --ignore-scripts --no-audit --no-fund) >>"$log" 2>&1 ||
        die "npm could not install the packages" "look at $log (is the npm registry reachable?)"
    npm_pins >"$npm_dir/node_modules/.pins"
    say "npm packages are ready"
}

unpack() {
    [ ! -d "$CYBERMESH_CACHE/$1" ] || return 0
    doing "unpacking Debian's packages of the $1 into the cache"
    scripts/unpack.sh "$1" >>"$log" 2>&1 || say "they could not be fetched (log: $log), so their scenarios will not run"
}

mkdir -p "$CYBERMESH_CACHE"
if have flock; then # Concurrent runs would build the same venv twice.
    exec 9>"$CYBERMESH_CACHE/setup.lock"
    flock 9
fi
: >"$log"
install_packages
install_rust
install_wasm_target
get_rocksdb
! "$all" || make_venv "$VENV" "$test_pins"
[ "$need" != forward ] || make_venv "$FORWARD_VENV" "$forward_pins"
[ "$need" != openapi ] || make_venv "$OPENAPI_VENV" tests/openapi/requirements.txt
[ "$need" != chart ] || make_venv "$CHART_VENV" tests/chart/requirements.txt
[ "$need" != browser ] || get_npm_packages
[ "$need" != enforce ] || unpack enforcers
[ "$need" != detectors ] || unpack detectors
[ -n "$did_something" ] || say "nothing is missing (Rust $(rust_version); environment in $CYBERMESH_CACHE)"
