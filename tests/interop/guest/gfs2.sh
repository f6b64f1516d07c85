# Two nodes share GFS2 on a kernel that sends no SYNCFS. Linux 6.1 also cannot map uncached files.
modprobe fuse
mount -t tmpfs -o size=200m tmp /tmp
cd /tmp || exit
on() { PLINTH_ROOT=/tmp/node$1 plinth "${@:2}"; }

for id in 1 2; do
  mkdir -p "mnt$id" "node$id/etc/cluster"
  echo "127.0.0.$id" >"node$id/etc/cluster/nodename"
  (umask 077; printf %032d 7 >"node$id/etc/cluster/key")
  echo "<cluster name='two' config_version='1'><cman two_node='1' expected_votes='1'/><totem token='60000'/><clusternodes>
    <clusternode name='127.0.0.1' nodeid='1'><fence><method name='1'><device name='none'/></method></fence></clusternode>
    <clusternode name='127.0.0.2' nodeid='2'><fence><method name='1'><device name='none'/></method></fence></clusternode>
    </clusternodes><fencedevices><fencedevice name='none' agent='/bin/true'/></fencedevices></cluster>" >"node$id/etc/cluster/cluster.conf"
  on $id plinthd -f --engines cluster &>"plinthd$id.log" &
done

truncate -s 64M image
plinth mkfs.gfs2 -O -q -t two:data -j 2 -J 8 image
for id in 1 2; do
  retry 120 on $id cman_tool wait -q
  on $id mount.gfs2 -o commit=3600 image "mnt$id"
done

# A sync puts the changes on the device. The open file keeps the mount from committing them because it is idle.
truncate -s 32M single
plinth mkfs.gfs2 -O -q -p lock_nolock -J 8 single
mkdir alone
on 2 mount.gfs2 -o commit=3600 single alone
exec 3<>alone/open
for sync in "sync -f alone" sync; do
  echo "$sync" >"alone/$sync"
  $sync
  cp single copy
  on 1 mount.gfs2 copy /mnt
  [ "$(cat "/mnt/$sync")" = "$sync" ] || fail "$sync has not written the file"
  on 1 umount.fuse.gfs2 /mnt
done
exec 3>&-
on 2 umount.fuse.gfs2 alone
! grep "cannot watch for sync" plinthd?.log || fail "the mounts commit each change"

# Reads bypass the page cache, where they could find zeros while the other node appends.
cached() { awk '/^Cached:/ { print $2 }' /proc/meminfo; }
head -c 8388608 /dev/zero >mnt1/log
before=$(cached)
cat mnt2/log >/dev/null
cat <>mnt2/log >/dev/null
(($(cached) - before < 4096)) || fail "the reads went through the page cache"

# An open descriptor has the new size as soon as the append has returned.
exec 3>>mnt1/queue 4>>mnt2/queue
for round in 1 2 3 4; do
  echo record >&3
  echo record >&4
  grep -q "^pos:.$((round * 14))$" /proc/self/fdinfo/4 || fail "wrong position after append $round"
done
exec 3>&- 4>&-

# Private mappings work, so programs run from the mount.
cp /bin/busybox mnt1/true
mnt2/true

for id in 1 2; do on $id umount.fuse.gfs2 "mnt$id"; done
! dmesg | grep WARNING || fail "the kernel has logged a warning"
