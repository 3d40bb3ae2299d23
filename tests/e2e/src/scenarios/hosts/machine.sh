# An empty machine, in mount and process namespaces of its own. The working directory has the files of a release, and
# its parent holds the machine's /etc and /var/lib. The namespaces have only one user ID, which `cybermesh` shares with root.

disk=$(dirname "$PWD")
mkdir "$disk/etc" "$disk/lib"
cp -R /etc/alternatives /etc/ld.so.cache "$disk/etc"
echo 'root:x:0:0:::' >"$disk/etc/passwd"
echo 'root:x:0:' >"$disk/etc/group"
echo '127.0.0.1 localhost' >"$disk/etc/hosts"
for number in 1 2 3 4; do echo "10.77.0.$number node-$number"; done >>"$disk/etc/hosts"
mount --bind "$disk/etc" /etc
mount --bind "$disk/lib" /var/lib
HOSTNAME=$USER

# `apt-get install -y DEB` unpacks the package into a folder of its own, and does the work of the package's script.
package=/var/lib/package
PATH=$package/usr/bin:$PATH
apt-get() {
    [ "$1 $2" = 'install -y' ]
    [ "$3" != age ] || return 0
    dpkg-deb --extract "$3" $package
    printf '%s:x:0:0:::\n' cybermesh cybermesh-backup >>/etc/passwd
    mkdir /etc/cybermesh /var/lib/cybermesh /var/lib/cybermesh-backup
}

runuser() { "${@:4}"; }

# `systemctl` runs the command of the installed unit, with the unit's environment and no other.
systemctl() {
    local unit
    unit=$(find $package -name "${*: -1}.service")
    case "$*" in
        'start cybermesh-backup')
            # shellcheck disable=SC2046 # a list of words
            env -i -C / PATH="$PATH" $(sed -n 's/^Environment=//p' "$unit") sh -c "$(sed -n "s|^ExecStart=|$package|p" "$unit")"
            ;;
        'enable --now cybermesh-backup.timer') ;;
        'enable --now cybermesh' | 'start cybermesh')
            # shellcheck disable=SC2046 # lists of words
            env -i -C / $(sed -n 's/^Environment=//p' "$unit") $(sed -n "s|^ExecStart=|$package|p" "$unit") >>"$disk/node.log" 2>&1 &
            service=$!
            ;;
        'stop cybermesh') kill "$service" && wait "$service" ;;
        *) return 1 ;;
    esac
}

# A file stands in for the person who types a passphrase.
case $USER in
    node-*) ;;
    *)
        echo "the passphrase of $USER" >"$disk/typed"
        export CYBERMESH_PASSPHRASE_FILE=$disk/typed
        ;;
esac
