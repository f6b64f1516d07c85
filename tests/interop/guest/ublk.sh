# Attaches a file and a logical volume with ublk, and kills the daemon while they are in use.
for m in ext4 loop fuse; do modprobe $m; done
mount -t tmpfs -o size=500m tmp /tmp
start() {
  plinth plinthd -f &>>/tmp/plinthd.log &
  daemon=$!
  retry 120 plinth devices &>/dev/null
}
crash() { kill -9 $daemon; wait $daemon || true; }
# expect WHAT ACTUAL EXPECTED
expect() { [ "$2" = "$3" ] || fail "$1: $2, expected $3"; }
# refused CODE TEXT COMMAND...
refused() {
  local code=0 output
  output=$("${@:3}" 2>&1) || code=$?
  [[ $code = "$1" && $output = *"$2"* ]] || fail "${*:3}: exit code $code: $output"
}
attach() { plinth attach "$@" --backend ublk || fail "cannot attach $1" >&2; }
writes() { awk '{ print $5 }' "/sys/class/block/${1##*/}/stat"; }
has_written() { (($(writes "$1") > $2)); }
is_queue_full() { (($(awk '{ print $1 + $2 }' "/sys/class/block/${1##*/}/inflight") >= 128)); }
allocated_kib() { du -k /tmp/disk.img | cut -f1; }
# Checks the 8 MiB behind the partition.
expect_zeroes() {
  expect "content of $1" "$(dd if="$1" bs=1M skip=208 count=8 status=none | md5sum)" "$(dd if=/dev/zero bs=1M count=8 status=none | md5sum)"
}
reports() { [[ $(plinth status 2>&1 || true) = *"$1"* ]]; }

# The disk has one partition of 200 MiB at sector 2048.
truncate -s 256M /tmp/disk.img
printf '\x00\x00\x00\x00\x83\x00\x00\x00\x00\x08\x00\x00\x00\x40\x06\x00' | dd of=/tmp/disk.img bs=1 seek=446 conv=notrunc status=none
printf '\x55\xaa' | dd of=/tmp/disk.img bs=1 seek=510 conv=notrunc status=none
start
disk=$(attach /tmp/disk.img)
expect "block device" "$disk" /dev/ublkb0
expect "partition size" "$(blockdev --getsize64 ${disk}p1)" $((200 << 20))
expect "cache" "$(cat /sys/block/ublkb0/queue/{write_cache,fua} | xargs)" "write back 1"
mkfs.ext4 -q ${disk}p1
mount ${disk}p1 /mnt
write_files /mnt 1 10
refused 28 "is mounted at /mnt" plinth detach $disk

mark "restarts under load"
fio --name=load --directory=/mnt --size=32M --rw=randwrite --bs=4k-256k --ioengine=libaio --iodepth=32 --direct=1 --fsync=64 \
  --verify=crc32c --verify_backlog=128 --verify_fatal=1 --verify_state_save=0 --loops=100000 &>/tmp/fio.log &
load=$!
for signal in KILL TERM KILL TERM TERM; do
  retry 60 has_written $disk $(($(writes $disk) + 500))
  kill -$signal $daemon; wait $daemon || true
  start
done
retry 60 has_written $disk $(($(writes $disk) + 500))
kill -INT $load; wait $load || true
grep -q 'err= 0' /tmp/fio.log && ! grep -q 'verify' /tmp/fio.log || fail "fio reported an error"

mark "crash with a full queue"
kill -STOP $daemon
fio --name=deep --filename=$disk --offset=208M --size=8M --rw=randwrite --bs=4k --ioengine=libaio --iodepth=256 --direct=1 \
  --verify=crc32c --verify_state_save=0 &>/tmp/fio.log &
load=$!
retry 60 is_queue_full $disk
crash
start
wait $load || fail "fio failed"
umount /mnt
e2fsck -fn ${disk}p1 >/tmp/e2fsck.log || fail "the file system is corrupt"
mount ${disk}p1 /mnt
check_files /mnt

mark "discard and write-zeroes"
dd if=/dev/zero of=/mnt/large bs=1M count=32 conv=fsync status=none
rm /mnt/large; sync
before=$(allocated_kib)
fstrim /mnt
(($(allocated_kib) < before - 16384)) || fail "fstrim freed no space: $before KiB before, $(allocated_kib) KiB after"
blkdiscard -f -z -o 208M -l 8M $disk
expect_zeroes /tmp/disk.img
umount /mnt
plinth detach $disk
[ ! -e $disk ] && [ ! -e /dev/ublkc0 ] || fail "$disk still exists"

mark "read-only"
disk=$(attach /tmp/disk.img --read-only)
expect "read-only flag" "$(blockdev --getro $disk)" 1
refused 1 "" dd if=/dev/zero of=$disk bs=4k count=1 oflag=direct
mount -o ro ${disk}p1 /mnt
check_files /mnt
umount /mnt
plinth detach $disk

# The first run detaches by force. The second run removes the guard record, as a release without ublk would do.
for how in force guard; do
  mark "stale writes: $how"
  disk=$(attach /tmp/disk.img)
  exec 7<$disk
  crash
  dd if=/dev/urandom of=$disk bs=1M seek=208 count=1 oflag=direct 2>/dev/null 7<&- &
  writer=$!
  if [ $how = force ]; then mv /tmp/disk.img /tmp/away.img; else rm /run/plinth/attach/*.guard.json; fi
  start 7<&-
  if [ $how = force ]; then plinth detach --force $disk; mv /tmp/away.img /tmp/disk.img; fi
  if wait $writer; then fail "a write to the removed device succeeded"; fi
  next=$(attach /tmp/disk.img)
  [ $next != $disk ] || fail "the name of an open device was reused"
  exec 7<&-
  expect_zeroes $next
  plinth detach $next
done

mark "links and resize"
mkdir -p /tmp/pvs /etc/lvm
echo 'devices { scan = [ "/tmp/pvs" ] }' >/etc/lvm/lvm.conf
truncate -s 64M /tmp/pvs/0
plinth vgcreate vg /tmp/pvs/0
plinth lvcreate -L 16m -n data vg
disk=$(attach /dev/vg/data)
expect "links" "$(realpath /dev/vg/data) $(realpath /dev/mapper/vg-data)" "$disk $disk"
plinth lvextend -L 32m vg/data
# Linux 6.12 cannot resize the device.
retry 30 reports "cannot resize $disk to $((32 << 20)) bytes: resizing a ublk device needs Linux 6.16"
plinth detach $disk
disk=$(attach /dev/vg/data)
expect "new size" "$(blockdev --getsize64 $disk)" $((32 << 20))
if reports "cannot resize"; then fail "the resize problem is still reported"; fi
kill $daemon; wait $daemon
expect "remaining devices" "$(ls /sys/class/ublk-char)" ""
if dmesg | grep -E 'WARNING:|BUG:'; then fail "the kernel logged a warning"; fi
