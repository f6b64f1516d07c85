# Loads device-mapper and writes the host's lvm.conf. The shell that follows runs the host's commands.
for m in virtio_blk dm_mirror dm_snapshot dm_thin_pool dm_zero dm_raid raid1 raid10; do modprobe "$m" || fail "no module $m"; done
mkdir -p /etc/lvm
printf %s "$configuration" >/etc/lvm/lvm.conf
export LVM_SUPPRESS_FD_WARNINGS=1 DM_DISABLE_UDEV=1 LC_ALL=C

# Runs an lvm2 command, which must succeed without warnings.
quiet() {
  local code=0
  lvm "$@" 2>/tmp/stderr || code=$?
  [ ! -s /tmp/stderr ] || { cat /tmp/stderr; dmesg | tail -n 8; return 99; }
  return $code
}
# sum DEVICE [BLOCKS]: the checksum of the device, or of its first 64 KiB blocks. It avoids a pipe, which is slow under emulation.
sum() { dd if="$1" of=/tmp/data bs=64k ${2:+count=$2} iflag=direct 2>/dev/null && md5sum /tmp/data; }
# Writes numbered 64 KiB blocks until the device is full. /tmp/safe-NAME holds the number of synced blocks.
count_up() { # DEVICE NAME
  local n=0
  while printf '%065536d' "$n" | dd of="$1" bs=64k seek="$n" iflag=fullblock oflag=direct conv=notrunc,fsync 2>/dev/null; do
    n=$((n + 1))
    echo "$n" >"/tmp/safe-$2"
  done
}
