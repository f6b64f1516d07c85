#!/usr/bin/env bash
# Measures the cost of checksums, scrubs and incremental copies. It needs fio, qemu-io with iSCSI, and 10 GiB in DIR.
# On tmpfs, the disks are files. Elsewhere, they are loop devices with direct I/O, so that the page cache does not hide the disk.
# Usage, as root: checksums-and-mirrors.sh PLINTH DIR [replica] [pool] [scrub] [mirror]
set -euo pipefail
[[ -v IN_NAMESPACE ]] || IN_NAMESPACE=1 exec unshare --net "$0" "$@"
ip link set lo up
export LC_ALL=C
plinth=$(realpath "$1")
work=$(realpath "$(mktemp -d "$2/checksums.XXXXXX")")
shift 2
touch "$work/loops"
trap 'kill $(jobs -p) || true; wait; xargs -r losetup -d <"$work/loops"; rm -r "$work"' EXIT
cd "$work"
initiator=iqn.2001-04.com.example:bench
portal=iscsi://127.0.0.1:3261
head -c 1G /dev/urandom >data

on() { PLINTH_ROOT=$work/$1 __DRBD_NODE__=$1 "$plinth" "${@:2}"; }
iscsi() { "$plinth" iscsi "$@" --initiator $initiator --json; }
field() { grep -oP "\"$1\": *\K[0-9.]+" | tail -n 1; }
median() { sort -g | awk '{ values[NR] = $1 } END { print values[int((NR + 1) / 2)] }'; }
retry() { for _ in {1..300}; do "$@" &>/dev/null && return; sleep 0.2; done; "$@"; }
row() { awk -v name="$1" -v a="$2" -v b="$3" 'BEGIN { printf "| %s | %.0f | %.0f | %.3f |\n", name, a, b, b / a }'; }
milliseconds() { local start=${EPOCHREALTIME/./}; "$@" >/dev/null; echo $(((${EPOCHREALTIME/./} - start) / 1000)); }

create_disk() {
    fallocate -l "$2" "$1.img"
    if [[ $(stat -f -c %T .) == tmpfs ]]; then mv "$1.img" "$1"; else ln -s "$(losetup -f --show --direct-io=on "$1.img" | tee -a loops)" "$1"; fi
}

# Alternates between a LUN without checksums and one with them, and prints the medians.
compare() {
    for load in "" "--write" "--sequential --block 1M --depth 8" "--write --sequential --block 1M --depth 8"; do
        rm -f iops.*
        for _ in $(seq "${ROUNDS:-5}"); do
            for url in 2 3; do
                sync -f .
                # shellcheck disable=SC2086
                iscsi bench "${!url}" --seconds 1 $load | field iops >>iops.$url
            done
        done
        row "$1, IOPS ${load:-(random reads)}" "$(median <iops.2)" "$(median <iops.3)"
    done
}

replica() {
    {
        on n1 tgtadm --mode target --op new --tid 1 -T $initiator.replicas
        on n1 tgtadm --mode target --op bind --tid 1 -I ALL
        for n in 1 2; do
            for node in n1 n2; do create_disk $node-r$n 1025M; on $node drbdadm create-md r$n 2>&1; on $node drbdadm up r$n; done
            on n1 drbdadm wait-connect r$n
            retry on n1 drbdadm -- --clear-bitmap new-current-uuid r$n
            retry on n1 drbdadm primary r$n
            on n1 tgtadm --mode logicalunit --op new --tid 1 --lun $n -b /dev/drbd$n
            iscsi write $portal/$initiator.replicas/$n data
        done
        on n1 replica integrity enable r2
        retry on n1 replica scrub r2 --wait
    } >/dev/null 2> >(grep -v __DRBD_NODE__ >&2)
    compare replica $portal/$initiator.replicas/{1,2}
    on n1 tgtadm --mode target --op delete --tid 1 --force
    for node in n1 n2; do on $node drbdadm down all 2>/dev/null; done
}

# Creates a pool that one volume almost fills.
create_pool() {
    [[ -e $1 ]] || {
        create_disk "$1" 1300M
        on n1 pool create "$1" --disk "$work/$1" --iqn "$initiator.$1"
        on n1 pool scrub "$1" --wait
        on n1 host create bench --initiator $initiator
        on n1 volume create "$1/v" --size 1G --host bench
    }
    iscsi write "$portal/$initiator.$1/1" data
    sync -f .
} >/dev/null

pool() {
    create_pool plain
    on n1 pool integrity disable plain --yes >/dev/null
    create_pool tank
    compare "pool on one host" $portal/$initiator.{plain,tank}/1
}

scrub() {
    [[ -e tank ]] || create_pool tank
    for _ in 1 2 3 4 5; do
        fio --name=disk --filename=tank --readonly --bs=1M --direct=1 --ioengine=libaio --iodepth=8 --minimal | awk -F ';' '{ print $7 / 1024 }' >>rate.disk
        echo $((1300000 / $(milliseconds on n1 pool scrub tank --wait))) >>rate.scrub
    done
    row "fio and scrub, MiB/s" "$(median <rate.disk)" "$(median <rate.scrub)"
}

last_transfer() { on n1 mirror show tank/v --json | grep -A 4 '"last_transfer": {' | field "$1" | awk "{ print \$1 * $2 }"; }

mirror() {
    create_pool tank
    create_disk vault 1500M
    {
        on n2 pool create vault --disk "$work/vault"
        on n2 pool scrub vault --wait
        on n2 mirror accept vault/v >key
        on n1 mirror create tank/v --to plinth://127.0.0.1/vault --key-file key --every 1d
        retry last_transfer seconds 1
    } >/dev/null
    full_ms=$(last_transfer seconds 1000) full_kb=$(last_transfer network_bytes 0.001)
    for kib in 1024 64 4; do
        head -c 11M /dev/urandom | split -d -a 4 -b ${kib}K - piece
        shuf -i 0-$((1048576 / kib - 1)) -n $((10486 / kib)) | awk -v kib=$kib '{ printf "write -q -s piece%04d %dk %dk\n", NR, $1 * kib, kib }' |
            qemu-io -t writeback --image-opts driver=iscsi,transport=tcp,portal=${portal#*//},target=$initiator.tank,lun=1,initiator-name=$initiator >/dev/null
        sync -f .
        on n1 mirror sync tank/v >/dev/null
        row "full copy and 1% in pieces of $kib KiB, kB" "$full_kb" "$(last_transfer network_bytes 0.001)"
        row "the same, ms" "$full_ms" "$(last_transfer seconds 1000)"
    done
}

for n in 1 2; do
    mkdir -p n$n/etc/tgt
    touch n$n/etc/tgt/targets.conf
    for r in 1 2; do
        echo "resource r$r { device minor $r; meta-disk internal;"
        for side in 1 2; do echo "on n$side { disk $work/n$side-r$r; address 127.0.0.1:77$r$side; }"; done
        echo "}"
    done >n$n/etc/drbd.conf
    PLINTH_ROOT=$work/n$n __DRBD_NODE__=n$n "$plinth" plinthd --foreground --no-automatic-devices --iscsi portal=127.0.0.1:326$n 2>n$n.log &
    retry on n$n tgtadm --mode target --op show
done
(($#)) || set -- replica pool scrub mirror
for measurement; do $measurement; done
