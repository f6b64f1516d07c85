#!/usr/bin/env bash
# Measures how a replicated pool copes with large disks and with several: takeovers, a rebuild, throughput and memory.
# It needs thin-provisioning-tools, the blkio controller of cgroup v1 or the io controller of v2, and 20 GiB on a file system with files of 15 TiB.
# Usage, as root: pool-disks.sh PLINTH DIR [takeover] [replay] [chunks] [rebuild] [throttled] [memory]
set -euo pipefail
plinth=$(realpath "$1")
work=$(realpath "$(mktemp -d "$2/pool-disks.XXXXXX")")
shift 2
export PLINTH_DEMO=$work/demo
initiator=iqn.2026-01.com.example:demo
target=iqn.2026-01.com.example:tank
lun=iscsi://10.77.0.80/$target/1
cgroup=$([[ -d /sys/fs/cgroup/blkio ]] && echo /sys/fs/cgroup/blkio || echo /sys/fs/cgroup)/${work##*/}

mkdir "$cgroup"
touch "$work/loops"
(echo $BASHPID >"$cgroup/cgroup.procs" && exec "$plinth" demo --pool --quiet --token 500 >/dev/null) &
trap '"$plinth" demo stop >/dev/null; wait; xargs -r losetup -d <"$work/loops"; rmdir "$cgroup"; rm -r "$work"' EXIT
"$plinth" demo status --wait >/dev/null
head -c 4096 /dev/urandom >"$work/block"
head -c 1G /dev/urandom >"$work/data"

on() { "$plinth" demo on "$1" bash -euo pipefail -c "${*:2}"; }
on_both() { on san1 "$@" && on san2 "$@"; }
iscsi() { "$plinth" iscsi "$@" --initiator $initiator --json; }
field() { grep -oP "\"$1\": *\K[0-9.]+" | sed -n 1p; }
now() { date +%s%3N; }
host_file() { find "$PLINTH_DEMO/cluster/$1" -path "*/srv/$2" -print -quit; }

# Replaces the pool with one on these disks.
create_pool() {
    on san1 "plinth volume unmap tank/demo --host demo; plinth volume delete tank/demo --yes
        plinth host release-luns demo --yes; plinth pool delete tank --yes
        plinth pool create tank ${*/#/--disk } --peer san2 --witness san3 --address 10.77.0.80 --prefer san1 --iqn $target --token 500
        plinth host create demo --no-chap --initiator $initiator; plinth volume create tank/demo --size ${volume_size:-1T} --host demo"
} >/dev/null

create_sparse_pool() {
    local name=disk$((++pools))
    on_both truncate -s "$1" "/srv/$name"
    create_pool "/srv/$name"
}

write_4_gib() {
    for gib in 0 1 2 3; do iscsi write $lun "$work/data" --offset "${gib}G" >/dev/null; done
    sync -f "$work"
    on san1 plinth pool scrub tank --wait >/dev/null
}

# Prints the median of three times from the loss of the serving node to the first write. A second argument is a function that
# starts a load before each loss.
time_takeover() {
    for _ in 1 2 3; do
        on san1 "plinth pool list --wait; plinth pool move tank san1; plinth pool list --wait" >/dev/null
        [[ $# -lt 2 ]] || "$2"
        start=$(now)
        "$plinth" demo kill san1 >/dev/null
        [[ $# -lt 2 ]] || kill $!
        until timeout 0.25 "$plinth" iscsi write --initiator $initiator $lun "$work/block" &>/dev/null; do
            (($(now) - start < 60000))
            sleep 0.02
        done
        echo $(($(now) - start))
        "$plinth" demo start san1 >/dev/null
        "$plinth" demo status --wait >/dev/null
    done | sort -n | sed -n "2s/.*/takeover, $1: & ms/p"
}

# Prints the offset in MiB at which an area starts on a disk.
area_start() { dd if="$1" bs=4k skip=3071 count=1 status=none | grep -aoP "\"$2\":\[\[0,\K[0-9]+" | awk '{ print $1 / 16 }'; }

# Maps ten million chunks in both copies of the thin metadata on these disks, without writing their data.
map_chunks() {
    local mapping='<range_mapping origin_begin="0" data_begin="0" length="10000000" time="0"/>'
    start=$(area_start "$1" metadata)
    loop=$(losetup -f --show -o "${start}M" --sizelimit "$(($(area_start "$1" metadata_copy) - start))M" "$1" | tee -a "$work/loops")
    thin_dump "$loop" | sed "/_mapping/d; s/mapped_blocks=\"[0-9]*\"/mapped_blocks=\"10000000\"/; s|</device>|$mapping&|" >"$work/thin.xml"
    thin_restore -q -i "$work/thin.xml" -o "$loop"

    dd if="$loop" of="$work/thin" bs=1M count=512 status=none
    for disk in "$@"; do
        for area in metadata metadata_copy; do
            dd if="$work/thin" of="$disk" bs=1M seek="$(area_start "$disk" $area)" conv=notrunc,fsync status=none
        done
    done
}

takeover() {
    create_sparse_pool 256M
    time_takeover "empty pool of 256 MiB"

    create_sparse_pool 8T
    write_4_gib
    time_takeover "8 TiB with 4 GiB of data"
}

# Keeps the write log full with records whose replay must read and write a whole chunk.
write_after_snapshot() {
    on san1 plinth snapshot create "tank/demo@$(now)" >/dev/null
    "$plinth" iscsi bench --initiator $initiator $lun --write &>/dev/null &
    sleep 0.7
}

replay() {
    volume_size=1G create_sparse_pool 16G
    iscsi write $lun "$work/data" >/dev/null
    time_takeover "during writes after a snapshot" write_after_snapshot
    echo "chunks replayed:" "$(on san2 cat /var/log/syslog | grep -oP 'replayed the write log.*chunks=\K[0-9]+' | xargs)"
}

chunks() {
    create_sparse_pool 8T
    on san1 "plinth pool integrity disable tank --yes; sleep 3; pcs cluster stop --all" >/dev/null
    map_chunks "$(host_file san1 "disk$pools")" "$(host_file san2 "disk$pools")"
    on san1 "pcs cluster start --all; plinth pool list --wait" >&2
    time_takeover "8 TiB with $(($(on san1 plinth pool show tank --json | field used_bytes) >> 16)) mapped chunks and no checksums"
}

rebuild() {
    create_sparse_pool 8T
    write_4_gib
    sent=$(on san1 plinth replica status --json | field sent_bytes)
    on san2 "drbdadm detach tank; truncate -s 8T /srv/new"

    start=$(now)
    on san2 "plinth pool replace-disk tank --disk /srv/new; until [[ \$(drbdadm dstate tank) == UpToDate/UpToDate ]]; do sleep 0.1; done" >/dev/null
    echo "rebuild of 4096 MiB: $((($(on san1 plinth replica status --json | field sent_bytes) - sent) >> 20)) MiB in $(($(now) - start)) ms"

    disk=$(host_file san1 "disk$pools")
    start=$(now)
    dd if="$disk" of="$work/copy" bs=1M skip="$(area_start "$disk" data)" count=4096 conv=fsync status=none
    echo "plain copy of 4096 MiB: $(($(now) - start)) ms"
    rm "$work/copy"
}

# Gives a host a disk that writes 10 MiB/s.
add_throttled_disk() {
    truncate -s 1G "$work/$1.$2"
    local number
    number=$(stat -c %Hr:%Lr "$(losetup -f --show "$work/$1.$2" | tee -a "$work/loops")")
    if [[ -e $cgroup/io.max ]]; then
        echo "$number wbps=$((10 << 20))" >"$cgroup/io.max"
    else
        echo "$number $((10 << 20))" >"$cgroup/blkio.throttle.write_bps_device"
    fi
    on "$1" mknod "/dev/$2" b "${number/:/ }"
}

throttled() {
    for disks in sdb "sdc sdd sde sdf"; do
        read -ra names <<<"$disks"
        for name in "${names[@]}"; do for host in san1 san2; do add_throttled_disk $host "$name"; done; done
        create_pool "${names[@]/#//dev/}"
        head -c 256M "$work/data" >"$work/part"

        for kind in "first write" overwrite; do
            start=$(now)
            iscsi write $lun "$work/part" >/dev/null
            echo "${#names[@]} throttled disks, $kind: $((256000 / ($(now) - start))) MiB/s"
        done
    done
}

memory() {
    on_both truncate -s 12800G "/srv/large{1..8}"
    create_pool /srv/large{1..8}
    write_4_gib
    iscsi bench $lun --write --seconds 20 >/dev/null
    on san1 plinth pool scrub tank --wait >/dev/null
    # shellcheck disable=SC2016
    on_both 'grep VmHWM "/proc/$(cat /run/plinth/plinthd.pid)/status"' | sed 's/VmHWM:\s*/peak memory with 100 TiB: /'
}

pools=0
[[ $# -gt 0 ]] || set -- takeover replay chunks rebuild throttled memory
for section in "$@"; do "$section"; done
