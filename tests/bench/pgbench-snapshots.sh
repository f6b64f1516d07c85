#!/usr/bin/env bash
# Runs pgbench on ext4 on a new volume of a replicated pool, alternately without snapshots and with one every 10 seconds.
# Usage, as root: pgbench-snapshots.sh PLINTH DIR. It needs Debian's postgresql, and 6 GiB in DIR. ROUNDS and RUN_SECONDS set the number and the length of the runs.
set -euo pipefail
plinth=$(realpath "$1")
work=$(realpath "$(mktemp -d "$2/pgbench.XXXXXX")")
export PLINTH_DEMO=$work/demo
initiator=iqn.2026-01.com.example:demo
target=iqn.2026-01.com.example:tank
rounds=${ROUNDS:-2} seconds=${RUN_SECONDS:-30}
programs=$(dirname "$(find /usr/lib/postgresql -name initdb -print -quit)")

touch "$work/loops"
"$plinth" demo --pool --quiet --token 5000 >/dev/null &
trap '"$plinth" demo stop >/dev/null; wait; xargs -r losetup -d <"$work/loops"; rm -r "$work"' EXIT
"$plinth" demo status --wait >/dev/null

on() { "$plinth" demo on "$1" bash -euo pipefail -c "${*:2}"; }
postgres() { on san3 "cd /; setpriv --reuid nobody --clear-groups --regid nogroup env PGHOST=/mnt PGDATABASE=postgres $programs/$*"; }

for node in san1 san2; do
    truncate -s 16G "$work/$node.img"
    disk=$(losetup -f --show --direct-io=on "$work/$node.img" | tee -a "$work/loops")
    on $node mknod /dev/bench b "$(stat -c '0x%t 0x%T' "$disk")"
done

{
    on san1 "plinth volume unmap tank/demo --host demo; plinth volume delete tank/demo --yes; plinth pool delete tank --yes
        plinth pool create tank --disk /dev/bench --peer san2 --witness san3 --address 10.77.0.80 --prefer san1 --iqn $target
        plinth pool scrub tank --wait; plinth host create demo --no-chap --initiator $initiator; plinth volume create tank/db --size 8G --host demo"
    on san3 "mkdir -p /etc/iscsi /mnt; echo InitiatorName=$initiator >/etc/iscsi/initiatorname.iscsi; plinth reload
        iscsiadm -m discovery -t st -p 10.77.0.80; iscsiadm -m node --login
        mkfs.ext4 -q -E lazy_itable_init=0,lazy_journal_init=0 /dev/disk/by-path/*-lun-1; mount /dev/disk/by-path/*-lun-1 /mnt; chown nobody /mnt"
    postgres initdb --auth trust /mnt/db
    postgres "pg_ctl -D /mnt/db -l /mnt/log -o '-k /mnt -c listen_addresses=' start"
    postgres pgbench --initialize --quiet --scale 30 2>&1
    postgres psql -c checkpoint
} >/dev/null

run() { postgres pgbench --client 8 --time "$seconds" 2>&1 | sed -n "s/^tps = \([0-9]*\).*/$1: \1 transactions per second/p"; }

for round in $(seq "$rounds"); do
    run "without snapshots"

    run "with snapshots" &
    for second in $(seq 0 10 $((seconds - 1))); do
        on san1 plinth snapshot create "tank/db@s$round-$second" >/dev/null
        sleep 10
    done
    wait $!

    on san1 "for second in $(seq -s ' ' 0 10 $((seconds - 1))); do plinth snapshot delete tank/db@s$round-\$second --purge --yes; done; sleep 5" >/dev/null
done

postgres pg_ctl -D /mnt/db stop >/dev/null
on san3 "umount /mnt; iscsiadm -m node --logout" >/dev/null
