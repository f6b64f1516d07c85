# Plinth logs in and recovers two sessions whose commands the kernel sends. The first one is left over from open-iscsi, as after an initramfs.
configure() { echo "$*" >>/etc/iscsi/iscsid.conf; }
configure node.session.auth.authmethod = CHAP
configure node.session.auth.username = bob
configure node.session.auth.password = in-the-kernel-round
configure 'node.conn[0].iscsi.HeaderDigest = CRC32C'
start_initiator
iscsid=$!
node "$iqn" "$port1"
login "$iqn" "$port1"
retry 30 disk_is_there 1
first=/dev/$(disk)

iscsiadm() { plinth iscsiadm "$@"; }
start() {
  plinth plinthd -f &>>/tmp/plinthd.log &
  daemon=$!
  retry 120 plinth devices &>/dev/null
}
# refused CODE TEXT COMMAND...
refused() {
  local code=0 output
  output=$("${@:3}" 2>&1) || code=$?
  [[ $code = "$1" && $output = *"$2"* ]] || fail "${*:3}: exit code $code: $output"
}
sessions_up() { [ "$(cat /sys/class/iscsi_session/*/state | grep -c LOGGED_IN)" = "$1" ]; }
second_record() { iscsiadm -m node -T "$iqn" -p "$host:$port2" "$@"; }

configure node.plinth.data_path = kernel
start
node "$iqn" "$port2"
refused 28 "iscsid is running" second_record --login
kill -9 $iscsid
wait $iscsid || true

second_record -o update -n node.session.auth.password -v not-the-right-secret
refused 24 "refused the login" second_record --login
second_record -o update -n node.session.auth.password -v in-the-kernel-round
second_record -o update -n node.plinth.data_path -v user
refused 28 "second block device" second_record --login
second_record -o update -n node.plinth.data_path -v kernel
login "$iqn" "$port2"
disk_is_there 2 || fail "the login has returned before its disk exists"
[ "$(iscsiadm -m session -P 3 | grep -c 'Attached scsi disk sd')" = 2 ] || fail "iscsiadm does not list both disks"
iscsiadm -m session --stats | grep 'scsicmd_pdus: [1-9]' || fail "no statistics"

iscsiadm -m node -T "$iqn" -p "$host:$port1" | grep 'data_path = kernel' || fail "the adopted session's record selects user space"
for process in $(grep -l 'iscsi-recover[y]' /proc/[0-9]*/cmdline); do
  grep 'VmLck:.*[1-9]' "${process%cmdline}status" || fail "a recovery process has not locked its memory"
done
[ -n "${process:-}" ] || fail "there is no recovery process"

sg_persist --no-inquiry --out --register --param-aptpl --param-sark=abc123 "$first"
sg_persist --no-inquiry --out --reserve --param-rk=abc123 --prout-type=1 "$first"
(while [ ! -e /tmp/stop ]; do
  fio --name=load --filename="$first" --size=2M --rw=randwrite --direct=1 --ioengine=libaio --iodepth=8 --randrepeat=0 \
    --verify=crc32c --verify_fatal=1 --output=/tmp/fio.log
done) &
load=$!

# The adopted session keeps its identity, because only the holder of the reservation can write.
mark "restart the target"
await restarted
retry 60 sessions_up 2

kill -9 $daemon
wait $daemon || true
dd if="$first" of=/dev/null bs=4k count=1 iflag=direct
[ "$(iscsiadm -m session | wc -l)" = 2 ] || fail "iscsiadm lists no sessions without the daemon"
mark "restart the target"
await restarted
retry 30 sessions_up 0
start
retry 60 sessions_up 2
touch /tmp/stop
wait $load || fail "fio has failed"
sg_persist --no-inquiry --out --clear --param-rk=abc123 "$first"
plinth status

mark "add a LUN"
await added
iscsiadm -m session --rescan
disk_is_there 4 || fail "the rescan has not found the new LUN"

mkfs.ext4 -q -F "$first"
mount -t ext4 "$first" /mnt
refused 28 "is mounted at /mnt" iscsiadm -m session -r "/sys/block/${first#/dev/}" --logout
umount /mnt
exec 3<"$first"
refused 28 "is held open" iscsiadm -m session -r 1 --logout
exec 3<&-

echo offline >"/sys/block/${first#/dev/}/device/state"
refused 3 "LUN 1 of session 1 is offline" plinth status
iscsiadm -m session --rescan
plinth status >/dev/null
iscsiadm -m node --logout
[ -z "$(ls /sys/class/iscsi_session)" ] || fail "a session remains"
refused 21 "No active sessions" iscsiadm -m session

# Two targets offer one LUN. It gets no second block device, even from a scan through sysfs.
kill $daemon
wait $daemon
mkdir -p /etc/tgt
for name in user kernel; do
  truncate -s 8M /tmp/$name.img
  printf '%s\n' "<target $iqn.$name>" "backing-store /tmp/$name.img" "naa 3000000000000001" "</target>" >>/etc/tgt/targets.conf
done
start
local_record() { iscsiadm -m node -T "$iqn.$1" -p 127.0.0.1 "${@:2}"; }
for name in user kernel; do
  local_record $name -o new
  local_record $name -o update -n node.plinth.data_path -v $name -n node.session.auth.authmethod -v None
  local_record $name -o update -n 'node.conn[0].iscsi.HeaderDigest' -v None
done
local_record user -o update -n node.plinth.attach -v No
local_record user --login
local_record kernel --login 2>&1 | grep "LUN 1 was left out"
scan_host() { echo '- - -' >"/sys/class/scsi_host/$(ls /sys/class/iscsi_host)/scan"; }
scan_host
retry 30 grep "LUN 1 was left out" /tmp/plinthd.log
disk_is_there 0 || fail "the LUN has a second block device"
local_record user --logout
scan_host
retry 30 disk_is_there 1

# A logout reports the writes that it could not sync. multipathd keeps the disk open, and thus its dirty pages.
bash -c 'echo -n multipathd >/proc/self/comm; exec 3<"$0"; touch /tmp/opened; kill -STOP $$' "/dev/$(disk)" &
holder=$!
retry 30 test -e /tmp/opened
dd if=/dev/zero of="/dev/$(disk)" bs=4k count=1
echo offline >"/sys/block/$(disk)/device/state"
refused 1 "unsynced writes may be lost" local_record kernel --logout
kill -9 $holder
[ -z "$(ls /sys/class/iscsi_session)" ] || fail "the session remains after a failed sync"
for name in user kernel; do local_record $name -o delete; done
rm /etc/tgt/targets.conf

# The kernel names the disks of the two LUNs in any order.
first_lun() { ls /sys/class/scsi_device/*:0:0:1/device/block; }

# On a cluster node, the users of the previous daemon's disks must never write again, even through a multipath device that queues.
# That includes a session from before the node joined.
login "$iqn" "$port2"
mkdir -p /etc/cluster
echo '<cluster name="one" config_version="1"><clusternodes><clusternode name="127.0.0.1" nodeid="1"/></clusternodes></cluster>' \
  >/etc/cluster/cluster.conf
plinth keygen
plinth cman_tool join
retry 60 grep "this node has joined a cluster" /tmp/plinthd.log
retry 60 sessions_up 1
for module in dm_multipath dm_round_robin; do modprobe $module; done
path=/dev/$(first_lun)
dmsetup create shared --uuid mpath-shared --table "0 $(cat "/sys/block/$(first_lun)/size") multipath 1 queue_if_no_path 0 1 1 round-robin 0 1 1 $path 1"
mount -t ext4 /dev/dm-0 /mnt
refused 28 "/dev/dm-0 is mounted at /mnt" plinth restart --check
old_session=$(ls /sys/class/iscsi_session)

kill -9 $daemon
wait $daemon || true
start
has_new_session() { [ -n "$(ls /sys/class/iscsi_session)" ] && [ "$(ls /sys/class/iscsi_session)" != "$old_session" ]; }
retry 60 has_new_session
retry 60 disk_is_there 2
refused 1 "error" timeout 30 dd if=/dev/zero of=/mnt/stale bs=4k count=1 conv=fsync
umount /mnt
retry 30 test ! -e /sys/block/dm-0
mount -t ext4 "/dev/$(first_lun)" /mnt
[ ! -e /mnt/stale ] || fail "the earlier incarnation has written"

# A node that leaves syncs its disks and ends its sessions. The next daemon restores them.
echo synced >/mnt/last
kill $daemon
wait $daemon
[ -z "$(ls /sys/class/iscsi_session)" ] || fail "a node that has left can still write"
umount /mnt
start
retry 60 disk_is_there 2
mount -t ext4 "/dev/$(first_lun)" /mnt
grep synced /mnt/last
umount /mnt

# An adopted session declares no incarnation, so its disks are shared only if fence_plinth lists the initiator's name.
stop() { kill $daemon; wait $daemon; }
stop
rm /etc/cluster/cluster.conf
start
retry 60 disk_is_there 2
stop

# fenced_by VERSION DEVICE_ATTRIBUTES
fenced_by() {
  echo "<cluster name='one' config_version='$1'><clusternodes><clusternode name='127.0.0.1' nodeid='1'>
    <fence><method name='storage'><device name='san' $2/></method></fence></clusternode></clusternodes>
    <fencedevices><fencedevice name='san' agent='fence_plinth' ipaddr='127.0.0.1'/></fencedevices></cluster>" >/etc/cluster/cluster.conf
}
fenced_by 2 ""
start
plinth cman_tool wait -q
lun=/dev/$(first_lun)
plinth mkfs.gfs2 -O -p lock_dlm -t one:shared -j 1 -J 8 "$lun"
refused 32 "has declared no incarnation" plinth mount.gfs2 "$lun" /mnt
dd if=/dev/zero of="$lun" bs=1M count=1 oflag=direct
plinth vgcreate -cy shared "$lun"
refused 5 "has declared no incarnation" plinth lvcreate -y -l 1 -n data shared

fenced_by 3 "initiator='$(cat /sys/class/iscsi_session/*/initiatorname)'"
plinth lvcreate -y -l 1 -n listed shared
