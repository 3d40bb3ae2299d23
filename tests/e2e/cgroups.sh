# Cgroups for a test that runs a container engine. In a new cgroup namespace, the engine sees them as its root.

groups=()

# Makes a cgroup below this process's own in each hierarchy.
make_cgroups() {
    local kind own group file
    while IFS=: read -r _ kind own; do
        kind=${kind#name=}
        [[ -n $kind || ! -d /sys/fs/cgroup/unified ]] || kind=unified
        # The kernel also lists hierarchies that are not mounted.
        [ -e "/sys/fs/cgroup/$kind$own/cgroup.procs" ] || continue
        group=/sys/fs/cgroup/$kind$own/containers-$$
        mkdir "$group" || { echo 'containers cannot start here: they need root and writable cgroups'; return 1; }
        groups+=("$group")
        [ "$kind" != cpuset ] || for file in cpus mems; do cat "$group/../cpuset.$file" >"$group/cpuset.$file"; done
    done </proc/self/cgroup
}

# Moves the calling subshell into the cgroups.
enter_cgroups() {
    local group
    for group in "${groups[@]}"; do echo "$BASHPID" >"$group/cgroup.procs"; done
}

remove_cgroups() {
    local group
    # The processes of a namespace end a moment after its first one.
    for group in "${groups[@]}"; do
        for _ in {1..100}; do
            ! find "$group" -depth -type d -exec rmdir {} + 2>/dev/null || break
            sleep 0.2
        done
    done
}
