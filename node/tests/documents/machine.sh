# The machine of a reader, in new user, network, mount and process namespaces. The machine is 192.168.0.5, and has an
# empty log of Suricata. Its router answers for the addresses of the examples.

mount -t tmpfs log /var/log
mount -t tmpfs lib /var/lib
mkdir /var/log/suricata
touch /var/log/suricata/eve.json

exec {router}< <(exec unshare --net sh -c 'echo $$; exec sleep infinity')
read -r -u "$router" router
ip link set lo up
ip link add name eth0 up type veth peer name eth0 netns "$router"
ip address add 192.168.0.5/24 dev eth0
nsenter --net --target "$router" sh -ec 'ip link set lo up; ip link set eth0 up; ip address add 192.168.0.1/24 dev eth0
    ip route add local 198.51.100.0/24 dev lo; ip route add local 203.0.113.0/24 dev lo'
ip route add default via 192.168.0.1

# The reader is root in these namespaces.
sudo() { "$@"; }

declare -A terminals

# terminal <text> <command> <option…> runs a command in a terminal of its own, and waits until it has printed the text.
# The reader first ends the previous command of that name, and expects that it was still running.
terminal() {
    local ready=$1 name=$2
    [ -z "${terminals[$name]:-}" ] || { kill "${terminals[$name]}"; wait "${terminals[$name]}"; }
    : >"$HOME/$name.terminal"
    env cybermesh "${@:2}" >>"$HOME/$name.terminal" 2>&1 &
    terminals[$name]=$!
    until grep -qE "$ready" "$HOME/$name.terminal"; do
        kill -0 $! || { cat "$HOME/$name.terminal"; return 1; }
        sleep 0.1
    done
    cat "$HOME/$name.terminal"
}

cybermesh() {
    case "$*" in
        'dev --demo') terminal 'cybermesh event list --timeline' "$@" ;;
        dev*) terminal 'cybermesh bench' "$@" ;;
        'gateway --'*) terminal 'gateway_following|gateway_listening|gateway_signing' "$@" ;;
        'agent --'*) terminal agent_enforces "$@" ;;
        'forward --'*) terminal forward_started "$@" ;;
        *) command cybermesh "$@" ;;
    esac
}
