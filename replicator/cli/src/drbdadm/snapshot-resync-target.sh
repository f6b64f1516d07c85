#!/bin/sh
# Replaces drbd-utils' snapshot-resync-target-lvm.sh and unsnapshot-resync-target-lvm.sh if that package is not installed.
# $0 is the script's path. The options after -- go to lvcreate.
percent=10 additional_kib=10240 failure=0
while [ $# -gt 0 ]; do
    case $1 in
    -p | --percent) percent=$2 && shift ;;
    -a | --additional) additional_kib=$2 && shift ;;
    --percent=*) percent=${1#*=} ;;
    --additional=*) additional_kib=${1#*=} ;;
    -n | --disconnect-on-error) failure=1 ;;
    -v | --verbose) set -x ;;
    --) shift && break ;;
    *) echo "${0##*/}: unknown option $1" >&2 && exit 1 ;;
    esac
    shift
done

# A backing disk that is not a logical volume has no snapshots.
volume=$(lvs --noheadings --nosuffix --units s -o vg_name,lv_name,lv_size "$DRBD_LL_DISK") || exit 0
read -r group name sectors <<END
$volume
END
case $0 in
*/unsnapshot*)
    lvremove -f "$group/$name-before-resync"
    exit 0
    ;;
esac
out_of_sync_kib=$(sed -n "/^ *$DRBD_MINOR: /{n;s/.* oos:\([0-9]*\).*/\1/p;}" "$PLINTH_PROC_DRBD")
kib=$((${out_of_sync_kib:-0} + additional_kib + sectors * percent / 200))
lvcreate -s -n "$name-before-resync" -L "${kib}k" "$@" "$group/$name" || exit $failure
