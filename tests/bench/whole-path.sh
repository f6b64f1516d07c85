#!/usr/bin/env bash
# Measures a volume of a replicated pool with its defaults (checksums, encryption), QEMU's quorum driver, and the same two disks alone.
# Usage, as root: whole-path.sh PLINTH DIR [files] [devices]. It needs fio, ping, qemu-storage-daemon, and 3 GiB in DIR for each kind of disk.
# "devices" are loop devices with direct I/O. ROUNDS and RUN_SECONDS set the number and the length of the runs.
set -euo pipefail
hash fio ping qemu-storage-daemon
[[ -v IN_NAMESPACE ]] || IN_NAMESPACE=1 exec unshare --net "$0" "$@"
ip link set lo up
export LC_ALL=C
plinth=$(realpath "$1")
work=$(realpath "$(mktemp -d "$2/whole-path.XXXXXX")")
shift 2
cd "$work"
touch loops
export PLINTH_DEMO=$work/demo
"$plinth" demo --pool --quiet --token 5000 >/dev/null &
trap '"$plinth" demo stop >/dev/null; kill $(jobs -p) 2>/dev/null || true; wait; xargs -r losetup -d <loops; rm -r "$work"' EXIT
address=$("$plinth" demo status --wait | sed -n 's|.*iscsi://\(.*\)/|\1|p')
initiator=iqn.2026-01.com.example:demo
rounds=${ROUNDS:-3} seconds=${RUN_SECONDS:-2}

# Each has a name, the options of `plinth iscsi bench`, and those of fio.
loads=(
    "4 KiB random, 70% reads, depth 32|--write --reads 70|--rw=randrw --rwmixread=70 --iodepth=32"
    "1 MiB sequential reads, depth 8|--sequential --block 1M --depth 8|--rw=read --bs=1M --iodepth=8"
    "1 MiB sequential writes, depth 8|--write --sequential --block 1M --depth 8|--rw=write --bs=1M --iodepth=8"
    "4 KiB write and flush, depth 1|--write --flush --depth 1|--rw=randwrite --fsync=1"
)

san1() { "$plinth" demo on san1 "$@"; }
busy_ticks() { awk 'NR == 1 { print $2 + $3 + $4 + $7 + $8 }' /proc/stat; }

# Each of these three prints the IOPS and the p99 latency of one run. fio has no p99 for a write together with its flush.
run_fio() {
    fio --size=1G --time_based --runtime="$seconds" --percentile_list=99 --invalidate=0 --randrepeat=0 --minimal "$@" | grep '^3;' | sed 's/[0-9.]*%=//g' |
        awk -F ';' -v options="$*" '{ print $8 + $49, (options ~ /sync=1/ ? "-" : ($18 > $59 ? $18 : $59)) }' | sort -g | sed -n 1p
}
# shellcheck disable=SC2086
{
    floor() { run_fio ${2/fsync/fdatasync} --ioengine=libaio --direct=$direct --name=1 --filename="${disks[0]}" --name=2 --filename="${disks[1]}"; }
    qemu() { run_fio $2 --name=1 --ioengine=nbd --uri=nbd://127.0.0.1:10801/disk; }
    pool() { "$plinth" iscsi bench "$url" --initiator $initiator --json --seconds "$seconds" $1 | grep -oP '"(iops|p99)": *\K[0-9.]+' | xargs; }
}

# Prints the median run of each load. The arguments are a function from above, and a label.
measure() {
    for load in "${loads[@]}"; do
        IFS='|' read -r name own_options fio_options <<<"$load"
        for _ in $(seq "$rounds"); do
            sync -f .
            before=$(busy_ticks)
            result=$($1 "$own_options" "$fio_options")
            echo "$result $(($(busy_ticks) - before))"
        done | sort -g | awk -v row="$kind | $name | $2" -v median=$(((rounds + 1) / 2)) -v seconds="$seconds" \
            'NR == median { printf "| %s | %.0f | %s | %.0f |\n", row, $1, $2, $3 * 10000 / seconds / $1 }'
    done
}

# Exports the node "disk" on a port.
start_qemu() {
    qemu-storage-daemon "${@:2}" --nbd-server "addr.type=inet,addr.host=127.0.0.1,addr.port=$1" --export nbd,id=disk,node-name=disk,writable=on --pidfile "$1.pid" &
    until [[ -e $1.pid ]]; do kill -0 $! && sleep 0.1 || return; done
    daemons=("$!" "${daemons[@]}")
}

delete_pool() { san1 sh -ec "plinth volume unmap $1/demo --host demo; plinth volume delete $1/demo --yes; plinth pool delete $1 --yes"; } >/dev/null

echo "Round trip between the nodes: $(san1 ping -q -f -c 1000 -s 4096 san2 | awk -F / 'END { print $5 * 1000 }') us"
printf '\n| disks | load | path | IOPS | p99, us | host CPU, us per I/O |\n|---|---|---|---:|---:|---:|\n'
delete_pool tank
(($#)) || set -- devices files
for kind; do
    disks=() paths=() daemons=()
    for node in san1 san2; do
        file=$PLINTH_DEMO/cluster/$node/srv/$kind.img
        dd if=/dev/zero of="$file" bs=1M count=1300 oflag=direct status=none
        case $kind in
        files) disks+=("$file") paths+=("/srv/$kind.img") direct=0 driver=file ;;
        devices)
            disks+=("$(losetup -f --show --direct-io=on "$file" | tee -a loops)") paths+=(/dev/bench) direct=1 driver=host_device,cache.direct=on,aio=native
            "$plinth" demo on $node sh -c "mknod /dev/bench b $(stat -c '0x%t 0x%T' "${disks[-1]}")"
            ;;
        *) echo "unknown kind of disk $kind: expected files or devices" >&2 && exit 2 ;;
        esac
    done
    ((direct)) || cat "${disks[@]}" >/dev/null
    measure floor "the slower disk"

    start_qemu 10802 --blockdev "$driver,node-name=disk,filename=${disks[1]}"
    start_qemu 10801 --blockdev "$driver,node-name=near,filename=${disks[0]}" \
        --blockdev nbd,node-name=far,server.type=inet,server.host=127.0.0.1,server.port=10802,export=disk \
        --blockdev quorum,node-name=disk,children.0=near,children.1=far,vote-threshold=2,read-pattern=fifo
    measure qemu "QEMU quorum"
    for daemon in "${daemons[@]}"; do kill "$daemon" && wait "$daemon"; done

    url=iscsi://$address/$initiator.$kind/1
    {
        san1 plinth pool create "$kind" --disk "${paths[0]}" --peer san2 --peer-disk "${paths[1]}" --witness san3 --address "$address" \
            --prefer san1 --iqn "$initiator.$kind" --overwrite --yes
        san1 sh -ec "drbdadm wait-sync $kind; plinth pool scrub $kind --wait
            plinth host create demo --initiator $initiator; plinth volume create $kind/demo --size 1G --host demo"
        head -c 1G /dev/urandom | "$plinth" iscsi write --initiator $initiator "$url"
    } >/dev/null
    measure pool Plinth
    delete_pool "$kind"
done
