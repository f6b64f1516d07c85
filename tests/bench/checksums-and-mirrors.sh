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

# Arguments: replica or pool, its name, and a LUN on it. Turns the checksums of that one disk off and on in each round, and prints the medians.
compare() {
    local loads=("" "--write" "--sequential --block 1M --depth 8" "--write --sequential --block 1M --depth 8")
    for _ in $(seq "${ROUNDS:-5}"); do
        for action in disable enable; do
            on n1 "$1" integrity $action "$2" >/dev/null
            [[ $action == disable ]] || retry on n1 "$1" scrub "$2" --wait
            for n in 0 2 1 3; do
                # shellcheck disable=SC2086
                iscsi bench "$3" --seconds 1 ${loads[n]} | field iops >>"iops.$1.$action.$n"
            done
            sync -f .
        done
    done
    for n in 0 1 2 3; do row "$1, IOPS ${loads[n]}" "$(median <"iops.$1.disable.$n")" "$(median <"iops.$1.enable.$n")"; done
}

replica() {
    {
        for node in n1 n2; do create_disk $node.disk 1025M; on $node drbdadm create-md r0 2>&1; on $node drbdadm up r0; done
        on n1 drbdadm wait-connect r0
        retry on n1 drbdadm -- --clear-bitmap new-current-uuid r0
        retry on n1 drbdadm primary r0
        on n1 tgtadm --mode target --op new --tid 1 -T $initiator.replica
        on n1 tgtadm --mode target --op bind --tid 1 -I ALL
        on n1 tgtadm --mode logicalunit --op new --tid 1 --lun 1 -b /dev/drbd0
        iscsi write $portal/$initiator.replica/1 data
    } >/dev/null 2> >(grep -v __DRBD_NODE__ >&2)
    compare replica r0 $portal/$initiator.replica/1
}

# Creates a pool that one volume almost fills.
create_pool() {
    [[ -e $1 ]] || {
        create_disk "$1" 1300M
        on n1 pool create "$1" --disk "$work/$1" --iqn "$initiator.$1"
        on n1 pool scrub "$1" --wait
        on n1 host create bench --no-chap --initiator $initiator
        on n1 volume create "$1/v" --size 1G --host bench
    }
    iscsi write "$portal/$initiator.$1/1" data
    sync -f .
} >/dev/null

pool() {
    create_pool tank
    compare pool tank $portal/$initiator.tank/1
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
    echo "resource r0 { device minor 0; meta-disk internal;
        on n1 { disk $work/n1.disk; address 127.0.0.1:7701; }
        on n2 { disk $work/n2.disk; address 127.0.0.1:7702; } }" >n$n/etc/drbd.conf
    PLINTH_ROOT=$work/n$n __DRBD_NODE__=n$n "$plinth" plinthd --foreground --no-automatic-devices --iscsi portal=127.0.0.1:326$n 2>n$n.log &
    retry on n$n tgtadm --mode target --op show
done
(($#)) || set -- replica pool scrub mirror
for measurement; do $measurement; done
