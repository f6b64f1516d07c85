#!/usr/bin/env bash
# Measures a replicated pool while it is empty, and with 1,000 volumes, 10,000 snapshots and 200 hosts.
# Usage, as root: pool-scale.sh PLINTH DIR. The hosts of `plinth demo --pool` keep their disks in DIR.
set -euo pipefail
plinth=$(realpath "$1")
work=$(realpath "$(mktemp -d "$2/pool-scale.XXXXXX")")
export PLINTH_DEMO=$work/demo
"$plinth" demo --pool --quiet --token 500 >/dev/null &
trap '"$plinth" demo stop >/dev/null; wait; rm -r "$work"' EXIT
address=$("$plinth" demo status --wait | sed -n 's|.*iscsi://\(.*\)/|\1|p')
head -c 4096 /dev/urandom >"$work/block"

on_san1() { "$plinth" demo on san1 bash -euo pipefail -c "$(declare -f); $*"; }

# Runs a command 21 times, with % replaced by a number.
median() {
    for n in {1..21}; do
        start=${EPOCHREALTIME//[.,]/}
        plinth "${@//%/$n}" >/dev/null
        echo $((${EPOCHREALTIME//[.,]/} - start))
    done | sort -n | sed -n "11s/.*/  $1 $2: & us/p"
}

time_commands() {
    median volume create tank/timed% --size 100G --host demo
    median snapshot create tank/timed%@s
    for n in {1..21}; do
        plinth volume unmap "tank/timed$n" --host demo && plinth volume delete "tank/timed$n" --snapshots --yes
    done >/dev/null
    grep VmHWM "/proc/$(cat /run/plinth/plinthd.pid)/status" | sed 's/VmHWM:\s*/  peak memory: /'
}

fill() {
    for n in {0..199}; do plinth host create "h$n" --initiator "iqn.2001-04.com.example:h$n" --chap; done
    for n in {0..999}; do plinth volume create "tank/v$n" --size 100G --host "h$((n % 200))"; done
    for snapshot in s{1..10}; do printf "tank/v%s@$snapshot\n" {0..999} | xargs -n 50 plinth snapshot create; done
}

write() {
    timeout 0.25 "$plinth" iscsi write --initiator iqn.2026-01.com.example:demo "iscsi://$address/iqn.2026-01.com.example:tank/1" "$work/block"
}

measure() {
    echo "$1"
    on_san1 time_commands
    start=$(date +%s%3N)
    "$plinth" demo kill san1 >/dev/null
    until write &>/dev/null; do
        (($(date +%s%3N) - start < 60000))
        sleep 0.02
    done
    echo "  power off to the first write: $(($(date +%s%3N) - start)) ms"
}

measure "empty pool"
{ "$plinth" demo start san1; "$plinth" demo status --wait; on_san1 plinth pool move tank san1; on_san1 fill; } >/dev/null
measure "full pool"
