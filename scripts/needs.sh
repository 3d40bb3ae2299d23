# The needs of targets and tests beyond a compiler. setup.sh sources this file (POSIX shell), and each test
# declares its own needs: see tests/support/src/needs.rs.

# `lacking <command>[:<package>]…` prints the Debian package of each missing command.
lacking() { for entry in "$@"; do have "${entry%:*}" || echo "${entry#*:}"; done; }

# Prints the missing Debian packages of a need.
packages_of() {
    case $1 in
        install | optimised) lacking patchelf ;;
        python) have python3 && python3 -c 'import ensurepip, venv' 2>/dev/null || echo python3-venv ;;
        age) lacking age ;;
        faketime) any_file /usr/lib/*/faketime/libfaketimeMT.so.1 || echo libfaketime ;;
        witnesses) lacking ssh-agent:openssh-client ;;
        softhsm) lacking softhsm2-util:softhsm2 ;;
        java | kafka | broker | keycloak) lacking mvn:maven openssl ;;
        network) lacking ip:iproute2 nft:nftables ;;
        delay) lacking vde_switch:vde-switch wirefilter:vde-wirefilter ;;
        guides) lacking curl jq openssl python3 ping:iputils-ping ;;
        clients) lacking busybox kcat protoc:protobuf-compiler; any_file /usr/include/google/protobuf/timestamp.proto || echo libprotobuf-dev ;;
        journal) lacking journalctl:systemd ;;
        plots) lacking gnuplot:gnuplot-nox ;;
        npm) lacking node:nodejs npm ;;
        browser)
            lacking "$CHROMIUM:chromium-headless-shell" node:nodejs npm
            [ -n "$(fc-list 2>/dev/null)" ] || echo fontconfig fonts-dejavu-core ;;
        forward)
            lacking redis-server
            have initdb || any_file /usr/lib/postgresql/*/bin/initdb || echo postgresql
            any_file /usr/lib/*/rsyslog/imkafka.so /usr/lib*/rsyslog/imkafka.so || echo rsyslog-kafka ;;
        release)
            lacking git fakeroot patchelf nft:nftables dpkg-shlibdeps:dpkg-dev
            python3 -m pip --version >/dev/null 2>&1 || echo python3-pip ;;
        packages) lacking lintian mmdebstrap skopeo ;;
        registry) lacking curl ip:iproute2 jq openssl skopeo ;;
        machines) lacking mmdebstrap systemd-nspawn:systemd-container curl ;;
        chart) lacking curl openssl kcat ip:iproute2; any_file /usr/share/doc/busybox-static || echo busybox-static ;;
    esac
}

# Provides the rest of a need, or prints the remedy.
provide() {
    no_download="a download failed; look at $log"
    no_namespaces='allow user namespaces; on Ubuntu, run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0'
    case $1 in
        cargo-* | mdbook | helm) get_tools "$1" ;;
        release) get_tools mdbook ;;
        clients) get_tools grpcurl ;;
        lints)
            { logged cargo clippy --version && logged cargo fmt --version; } || logged rustup component add clippy rustfmt ||
                echo 'install clippy and rustfmt' ;;
        wasm)
            [ -d "$(rustc --print target-libdir --target wasm32-unknown-unknown)" ] || logged rustup target add wasm32-unknown-unknown ||
                echo "install Rust's target wasm32-unknown-unknown (Debian: libstd-rust-dev-wasm32)" ;;
        python)
            make_venv python tests/support/requirements.txt
            # Tests import the SDK from the sources, so they need the descriptors of the current .proto files there.
            [ ! -e "$venv/.pins" ] || logged "$PY" ingest/sdk/build_backend.py || echo "protoc failed; look at $log" ;;
        forward | openapi) make_venv "$1" "tests/e2e/$1/requirements.txt" ;;
        chart)
            [ "$(id -u)" = 0 ] || { echo 'run as root, because kubelets need namespaces and cgroups'; return; }
            get_tools helm etcd coredns kube-apiserver kube-controller-manager kube-scheduler kubelet kube-proxy kubectl
            logged scripts/unpack.sh containers || echo "containerd comes from Debian's packages, and $no_download"
            make_venv chart tests/e2e/chart/requirements.txt ;;
        engine)
            get_tools docker docker-compose
            logged bash tests/e2e/compose/engine.sh fetch || echo "the engine comes from Debian's packages, and $no_download" ;;
        model) make_venv model tests/e2e/compose/requirements-model.txt ;;
        aws) make_venv aws tests/e2e/forward/requirements-aws.txt ;;
        go)
            if ! logged go list -C deploy/model/go -m; then
                echo "put Go $(sed -n 's/^go //p' deploy/model/go/go.mod) or newer on the PATH"
            else
                logged go mod download -C deploy/model/go || echo "$no_download"
            fi ;;
        witnesses)
            # litewitness needs a newer Go than the other tests, and Go fetches that version as a module.
            logged env GOTOOLCHAIN=auto GOBIN="$CYBERMESH_CACHE/tools/bin" go install -C tests/e2e/witnesses -buildvcs=false . tool ||
                echo "put Go on the PATH; if it is there, $no_download" ;;
        kafka | broker) logged scripts/kafka.sh fetch || echo "$no_download" ;;
        keycloak) [ -f "$KEYCLOAK" ] || logged fetch_keycloak || echo "$no_download" ;;
        prometheus | enforcers | detectors | mail | registry)
            have apt-get || no_download='this system has no apt-get'
            logged scripts/unpack.sh "$1" || echo "its binaries come from Debian's packages, and $no_download" ;;
        browser | npm) get_npm_packages ;;
        namespaces) logged unshare -Urmpf --mount-proc true || echo "$no_namespaces" ;;
        network)
            logged unshare -Urn sh -ec 'ip link add name lan type bridge; ip link add type veth
                ip address add fd00::1/64 dev lan; nft add table bridge faults; nft add table inet test' ||
                echo "use a kernel with bridges, IPv6 and nftables, and $no_namespaces" ;;
        machines)
            if [ "$(id -u)" = 0 ] && [ -w "$(findmnt -fnt cgroup2 -o TARGET)" ]; then
                logged bash tests/e2e/release/debian.sh || echo "$no_download"
            else
                echo 'run as root, with a writable cgroup2 file system'
            fi ;;
        root) logged unshare --pid --fork --mount-proc --net true || echo 'run as root, with the right to make namespaces' ;;
        install | age | faketime | softhsm | java | delay | guides | journal | plots | packages) ;;
        # scripts/suites.sh builds these.
        demo | earlier | optimised | planted | simulator) ;;
        *) die "$1 is not a need" 'look at the names in scripts/needs.sh' ;;
    esac
}

get_tools() {
    for tool in "$@"; do
        sh scripts/tool.sh "$tool" >&2 || { echo "put $tool on the PATH"; return; }
    done
}

make_venv() { # make_venv <name> <pins beside the kit's>
    venv=$CYBERMESH_CACHE/venv-$1 pins=$(cat ingest/sdk/pyproject.toml "$2" | cksum)
    [ ! -x "$venv/bin/python" ] || [ "$(cat "$venv/.pins" 2>/dev/null)" != "$pins" ] || return 0
    if ! logged python3 -c 'import sys; sys.exit(sys.version_info < (3, 11))'; then
        echo "python3 is $(python3 --version 2>&1); put Python 3.11 or newer first on the PATH"
        return
    fi

    say "installing the Python packages of $2"
    rm -rf "$venv"
    # The wheels stay, so that a test can install the kit without a network. All other tests import the kit from the clone.
    # The marker comes last, so that an interrupted setup runs again.
    logged python3 -m venv "$venv" &&
        logged "$venv/bin/python" -m pip wheel --quiet --wheel-dir "$venv/wheels" './ingest/sdk[kafka]' \
            flit_core==4.2.0 'grpcio-tools>=1.70,<2' &&
        logged "$venv/bin/python" -m pip install --quiet --no-compile --find-links "$venv/wheels" \
            "$(echo "$venv"/wheels/cybermesh-*.whl)[kafka]" flit_core==4.2.0 -r "$2" &&
        logged "$venv/bin/python" -m pip uninstall --quiet --yes cybermesh &&
        echo "$pins" >"$venv/.pins" || echo "pip could not install what $2 names; look at $log"
}

get_npm_packages() {
    directory=$CYBERMESH_CACHE/console pins=$(cksum <tests/console/package-lock.json)
    if [ "$(node -p 'parseInt(process.versions.node)')" -lt 20 ]; then
        echo "node is $(node --version); put Node.js 20 or newer first on the PATH"
        return
    fi
    [ "$(cat "$directory/node_modules/.pins" 2>/dev/null)" != "$pins" ] || return 0

    say 'installing the packages of tests/console/package.json'
    mkdir -p "$directory" && cp tests/console/package.json tests/console/package-lock.json "$directory" &&
        (cd "$directory" && logged npm ci --ignore-scripts --no-audit --no-fund) &&
        echo "$pins" >"$directory/node_modules/.pins" || echo "$no_download"
}

# The archive appears atomically.
fetch_keycloak() {
    mvn -q -B dependency:copy -Dartifact="org.keycloak:keycloak-quarkus-dist:$KEYCLOAK_VERSION:zip" -DoutputDirectory="$KEYCLOAK.new" &&
        mv "$KEYCLOAK.new"/*.zip "$KEYCLOAK" && rmdir "$KEYCLOAK.new"
}
