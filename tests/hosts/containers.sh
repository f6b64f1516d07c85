# shellcheck shell=bash
# Three systemd-nspawn containers on a bridge, each with a loop device as /dev/sdb. They share this machine's kernel, and run no udev.
# Everything that they write stays in memory.

HOSTS=(san1 san2 san3)
STATE=/run/hosts

address_of() {
    echo "10.0.0.1${1#san}"
}

create_hosts() {
    local host
    mount -t tmpfs -o mode=755 tmpfs /run
    ip link set lo up
    # Without a fixed MAC address, a bridge changes its address when a port is removed.
    ip link add storage address 02:00:00:00:00:ff up type bridge
    ip address add 10.0.0.100/24 dev storage
    for host in "${HOSTS[@]}"; do create_host "$host"; done
}

create_host() {
    local dir=$STATE/$1 peer device descriptor
    mkdir -p "$dir"/{changes,scratch,root}
    mount -t overlay overlay -o "lowerdir=$image,upperdir=$dir/changes,workdir=$dir/scratch" "$dir/root"
    echo "$1" >"$dir/root/etc/hostname"
    echo 127.0.0.1 localhost >"$dir/root/etc/hosts"
    for peer in "${HOSTS[@]}"; do echo "$(address_of "$peer") $peer"; done >>"$dir/root/etc/hosts"

    truncate -s 2G "$dir/disk.img"
    device=$(losetup --find --show "$dir/disk.img")
    cp -a "$device" "$dir/sdb"
    # The kernel defers the detach until this shell has exited and closed the device.
    # shellcheck disable=SC2034
    exec {descriptor}<"$device"
    losetup --detach "$device"
}

# on HOST COMMAND...: runs a shell command as root.
on() {
    echo "$1# ${*:2}" >&2
    timeout "$TIMEOUT" ssh -F none -i "$image/root/.ssh/id_ed25519" -o UserKnownHostsFile="$image/etc/ssh/ssh_known_hosts" \
        -o BatchMode=yes -o ControlMaster=auto -o ControlPersist=yes -o ControlPath="$STATE/$1/ssh" \
        "root@$(address_of "$1")" "set -e; export DEBIAN_FRONTEND=noninteractive; ${*:2}"
}

# for_each_host FUNCTION ARGUMENT...: calls the function concurrently, with each host as the first argument.
for_each_host() {
    local host pid pids=() status=0
    for host in "${HOSTS[@]}"; do
        "$1" "$host" "${@:2}" &
        pids+=($!)
    done
    for pid in "${pids[@]}"; do wait "$pid" || status=$?; done
    return "$status"
}

boot() {
    local dir=$STATE/$1
    # Concurrent calls race to create the mount on /run/netns.
    flock "$STATE" ip netns add "$1"
    ip link add "$1" master storage up type veth peer eth0 address "02:00:00:00:00:0${1#san}" netns "$1"
    ip -netns "$1" address add "$(address_of "$1")/24" dev eth0
    ip -netns "$1" link set eth0 up

    mkdir "$HOSTS_CGROUP/$1"
    (
        echo $BASHPID >"$HOSTS_CGROUP/$1/cgroup.procs"
        # Mounting cgroup2 hides any legacy hierarchy from nspawn. sync(2) is blocked because it would flush all disks of this machine.
        # shellcheck disable=SC2016
        exec nsenter --net="/run/netns/$1" unshare --mount \
            sh -ec 'mount --bind "$0" /sys/fs/cgroup; exec "$@"' "$(stat --format %m "$HOSTS_CGROUP")" \
            systemd-nspawn --boot --directory "$dir/root" --machine "$1" --keep-unit --register=no --console=read-only \
            --resolv-conf=off --link-journal=no --capability=CAP_NET_ADMIN,CAP_IPC_LOCK --system-call-filter='~sync' \
            --bind "$dir/sdb:/dev/sdb" --bind-ro "$package:/root/plinth.deb"
    ) &>>"$logs/$1.console" &
    eventually has_finished_booting "$1" $!
    on "$1" true || fail "$1 did not boot: $(tail "$logs/$1.console")"
}

# has_finished_booting HOST PID: also true if the container has exited.
has_finished_booting() {
    [[ ! -d /proc/$2 ]] || on "$1" 'systemctl is-system-running --wait | grep -E "running|degraded"'
}

shut_down() {
    # The shutdown can close the connection before ssh has received the exit code.
    on "$1" systemctl start --no-block --job-mode=replace-irreversibly poweroff.target || (($? == 255))
    eventually grep 'populated 0' "$HOSTS_CGROUP/$1/cgroup.events"
    find "$HOSTS_CGROUP/$1" -type d -delete
    rm -f "$STATE/$1/ssh"
    ip link delete "$1"
    ip netns delete "$1"
}

save_journals() {
    local host
    for host in "${HOSTS[@]}"; do
        journalctl --directory "$STATE/$host/root/var/log/journal" --output short-precise &>"$logs/$host.journal" || true
    done
}
