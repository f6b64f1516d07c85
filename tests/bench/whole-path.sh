#!/usr/bin/env bash
# Measures thin volumes of a replicated pool with its defaults (checksums, encryption), QEMU's quorum driver over qcow2, and the same two disks alone.
# Usage, as root: whole-path.sh PLINTH DIR. It needs fio, qemu-img, qemu-storage-daemon, and 12 GiB in DIR.
# The disks are loop devices with direct I/O. ROUNDS and RUN_SECONDS set the number and the length of the runs.
set -euo pipefail
hash fio qemu-img qemu-storage-daemon
[[ -v IN_NAMESPACE ]] || IN_NAMESPACE=1 exec unshare --net "$0" "$@"
ip link set lo up
export LC_ALL=C
plinth=$(realpath "$1")
work=$(realpath "$(mktemp -d "$2/whole-path.XXXXXX")")
cd "$work"
touch loops
export PLINTH_DEMO=$work/demo
"$plinth" demo --pool --quiet --token 5000 >/dev/null &
trap '"$plinth" demo stop >/dev/null; kill $(jobs -p) 2>/dev/null || true; wait; xargs -r losetup -d <loops; rm -r "$work"' EXIT
address=$("$plinth" demo status --wait | sed -n 's|.*iscsi://\(.*\)/|\1|p')
initiator=iqn.2026-01.com.example:demo
rounds=${ROUNDS:-3} seconds=${RUN_SECONDS:-1}
disks=() daemons=()

# Each has a name, the volume's state, the options of `plinth iscsi bench`, and those of fio. A "full" volume has 1 GiB of data, and a "shared" one
# also has a new snapshot. A "new" volume has 64 GiB, so that nearly every write goes to another chunk.
loads=(
    "70% reads, depth 32|full|--reads 70|--rw=randrw --rwmixread=70 --iodepth=32"
    "overwrites, depth 1|full|--depth 1|--rw=randwrite"
    "overwrites, depth 16|full|--depth 16|--rw=randwrite --iodepth=16"
    "overwrite and flush|full|--flush --depth 1|--rw=randwrite --fsync=1"
    "after a snapshot, depth 1|shared|--depth 1|--rw=randwrite"
    "after a snapshot, depth 16|shared|--depth 16|--rw=randwrite --iodepth=16"
    "first writes, depth 1|new|--depth 1|--rw=randwrite"
    "first writes, depth 16|new|--depth 16|--rw=randwrite --iodepth=16"
    "first write and flush|new|--flush --depth 1|--rw=randwrite --fsync=1"
    "fill with 1 MiB writes, depth 8|new|--sequential --block 1M --depth 8|--rw=write --bs=1M --iodepth=8"
)

san1() { "$plinth" demo on san1 "$@" >/dev/null; }

# Prints the IOPS of the slowest job.
run_fio() {
    fio --time_based --runtime="$seconds" --invalidate=0 --randrepeat=0 --norandommap --minimal "$@" | awk -F ';' '/^3;/ { print $8 + $49 }' | sort -g | sed -n 1p
}

# Each path has two functions. The first one brings its volume into a state, and the second one prints the IOPS of one run.
prepare_disks() { :; }
# shellcheck disable=SC2086
run_disks() { run_fio ${2/fsync/fdatasync} --size=1G --ioengine=libaio --direct=1 --name=1 --filename="${disks[0]}" --name=2 --filename="${disks[1]}"; }

# Exports the node "disk" on a port.
start_qemu() {
    qemu-storage-daemon --blockdev "host_device,node-name=device,filename=$2,cache.direct=on,aio=native" "${@:3}" --pidfile "$1.pid" \
        --nbd-server "addr.type=inet,addr.host=127.0.0.1,addr.port=$1" --export nbd,id=disk,node-name=disk,writable=on &
    until [[ -e $1.pid ]]; do kill -0 $! && sleep 0.05 || return; done
    daemons=("$!" "${daemons[@]}")
}

stop_qemu() {
    for daemon in "${daemons[@]}"; do kill "$daemon" && wait "$daemon"; done
    daemons=()
}

prepare_qemu() {
    [[ $1/$previous != full/full ]] || return 0
    stop_qemu

    for disk in "${disks[@]}"; do
        case $1 in
        shared) qemu-img snapshot -c "s$RANDOM" "$disk" ;;
        *) qemu-img create -q -f qcow2 -o extended_l2=on,cluster_size=128k "$disk" "$size" ;;
        esac
    done

    start_qemu 10802 "${disks[1]}" --blockdev qcow2,node-name=disk,file=device,l2-cache-entry-size=4096
    start_qemu 10801 "${disks[0]}" --blockdev qcow2,node-name=near,file=device,l2-cache-entry-size=4096 \
        --blockdev nbd,node-name=far,server.type=inet,server.host=127.0.0.1,server.port=10802,export=disk \
        --blockdev quorum,node-name=disk,children.0=near,children.1=far,vote-threshold=2,read-pattern=fifo
    [[ $1 != full ]] || fio --name=1 --ioengine=nbd --uri=nbd://127.0.0.1:10801/disk --size=1G --rw=write --bs=1M --iodepth=4 --end_fsync=1 >/dev/null
}
# shellcheck disable=SC2086
run_qemu() { run_fio $2 --size="$size" --name=1 --ioengine=nbd --uri=nbd://127.0.0.1:10801/disk; }

prepare_pool() {
    [[ $1/$previous != full/full ]] || return 0
    [[ $1 != shared ]] || { san1 plinth snapshot create "bench/$volume@s$RANDOM" && return; }

    volume=v$((++volumes))
    san1 plinth volume create "bench/$volume" --size "$size" --host demo
    url=iscsi://$address/$initiator.bench/$volumes
    [[ $1 != full ]] || head -c 1G /dev/urandom | "$plinth" iscsi write --initiator $initiator "$url" --json >/dev/null
}
# shellcheck disable=SC2086
run_pool() { "$plinth" iscsi bench "$url" --initiator $initiator --json --seconds "$seconds" --write $1 | grep -oP '"iops": *\K[0-9.]+'; }

# Prints the median run of each load. The arguments are a path and its label.
measure() {
    previous=none

    for load in "${loads[@]}"; do
        IFS='|' read -r name state own_options fio_options <<<"$load"
        size=$([[ $state == new ]] && echo 64G || echo 1G)

        for _ in $(seq "$rounds"); do
            "prepare_$1" "$state"
            previous=$state
            sync -f .
            "run_$1" "$own_options" "$fio_options"
        done >runs

        sort -g runs | awk -v row="$name | $2" -v median=$(((rounds + 1) / 2)) 'NR == median { printf "| %s | %.0f |\n", row, $1 }'
    done
}

# Gives both nodes an empty /dev/bench.
replace_disks() {
    disks=()

    for node in san1 san2; do
        [[ ! -e $node.img ]] || fallocate --punch-hole --length 32G $node.img
        rm -f $node.img
        truncate -s 32G $node.img
        disks+=("$(losetup -f --show --direct-io=on $node.img | tee -a loops)")
        "$plinth" demo on $node sh -c "rm -f /dev/bench; mknod /dev/bench b $(stat -c '0x%t 0x%T' "${disks[-1]}")"
    done
}

printf '| load | path | IOPS |\n|---|---|---:|\n'
san1 sh -ec "plinth volume unmap tank/demo --host demo; plinth volume delete tank/demo --yes; plinth pool delete tank --yes"

replace_disks
for disk in "${disks[@]}"; do dd if=/dev/zero of="$disk" bs=1M count=1024 oflag=direct status=none; done
measure disks "the disks alone"

replace_disks
measure qemu "QEMU quorum"
stop_qemu

replace_disks
san1 plinth pool create bench --disk /dev/bench --peer san2 --witness san3 --address "$address" --prefer san1 --iqn "$initiator.bench" --yes
san1 sh -ec "drbdadm wait-sync bench; plinth pool scrub bench --wait; plinth host create demo --no-chap --initiator $initiator"
volumes=0
measure pool Plinth
