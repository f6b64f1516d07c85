# Serves a pool and uses one of its volumes, across a crash and a restart, on the oldest kernel that the requirements name.
[[ $(uname -r) = "$required".* ]] || fail "the requirements name Linux $required, but the guest runs $(uname -r)"
for m in ext4 loop fuse; do modprobe $m; done
mount -t tmpfs -o size=200m tmp /tmp
start_initiator

start() {
  plinth plinthd -f --iscsi portal=127.0.0.1:3260 &>>/tmp/plinthd.log &
  daemon=$!
  retry 120 plinth devices &>/dev/null
}
# expect WHAT ACTUAL EXPECTED
expect() { [ "$2" = "$3" ] || fail "$1: $2, expected $3"; }

truncate -s 96M /tmp/disk.img
backing=$(losetup --find --show --sector-size 4096 /tmp/disk.img)
iqn=iqn.2026-11.org.plinth.peer:tank
start
# On a busy host, the emulated guest may outlast the timeout of a request. The command continues where it has stopped.
retry 3 plinth pool create tank --disk "$backing" --iqn $iqn
plinth host create peer --no-chap --initiator iqn.2026-11.org.plinth.peer:kernel
plinth volume create tank/data --size 32M --host peer

host=127.0.0.1
node $iqn 3260
login $iqn 3260
retry 60 disk_is_there 1
volume=/dev/$(disk)
expect "sector sizes" "$(blockdev --getss --getpbsz $volume | xargs)" "512 4096"

# Blocks of 1 KiB are smaller than the sectors of the pool's disk.
mkfs.ext4 -q -b 1024 $volume
mount $volume /mnt
write_files /mnt 1 5

for signal in KILL TERM; do
  mark "restart after SIG$signal"
  sync
  kill -$signal $daemon; wait $daemon || true
  start
  retry 120 plinth volume show tank/data &>/dev/null
  echo 3 >/proc/sys/vm/drop_caches
  check_files /mnt
done

umount /mnt
e2fsck -fn $volume >/tmp/e2fsck.log || fail "the file system is corrupt"
logout $iqn 3260
kill $daemon; wait $daemon || fail "the daemon did not stop cleanly"
