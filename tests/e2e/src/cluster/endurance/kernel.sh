# Logs in to $portals with open-iscsi, takes the reservation, and sets up dm-multipath if there are two portals.
mnt=/mnt notes=/tmp rate=25
ip addr flush dev eth0
ip addr add "$address/24" dev eth0
start_initiator
set -- $portals
paths=$#
found=$(iscsiadm -m discovery -t st -p "$1" | wc -l)
[ "$found" = $paths ] || fail "discovery lists $found portals, expected $paths"
for pair in node.session.iscsi.DefaultTime2Wait=0 'node.conn[0].timeo.noop_out_interval=1' 'node.conn[0].timeo.noop_out_timeout=2'; do
  iscsiadm -m node -T "$iqn" -o update -n "${pair%%=*}" -v "${pair#*=}"
done
iscsiadm -m node -T "$iqn" --login
retry 30 disk_is_there $paths
for name in $(ls /sys/block | grep '^sd'); do
  sg_persist --no-inquiry --out --register --param-sark="$key" "/dev/$name"
done
dev=/dev/$(disk)
sg_persist --no-inquiry --out --reserve --param-rk="$key" --prout-type=5 "$dev"

all_paths_are_up() {
  local state
  for state in /sys/class/iscsi_session/*/state; do [ "$(<"$state")" = LOGGED_IN ] || return 1; done
  [ $paths = 1 ] || [[ $(dmsetup status --target multipath) =~ :[0-9]+\ A\ .*:[0-9]+\ A\  ]]
}
has_all_paths() { until all_paths_are_up; do nap 0.3; done; }

if [ $paths -gt 1 ]; then
  for m in dm_mod dm_multipath dm_service_time dm_round_robin scsi_dh_alua; do modprobe "$m"; done
  # multipathd requires udev's record that a disk is initialized, and the guest has no udevd.
  mkdir -p /run/udev/data
  for name in $(ls /sys/block | grep '^sd'); do echo 'I:1' >"/run/udev/data/b$(cat "/sys/block/$name/dev")"; done
  cat >/etc/multipath.conf <<C
defaults {
  find_multipaths no
  retrigger_tries 0
  polling_interval 1
  max_polling_interval 2
}
overrides {
  path_grouping_policy group_by_prio
  path_selector "round-robin 0"
  prio alua
  path_checker tur
  failback immediate
  fast_io_fail_tmo 1
  no_path_retry queue
}
C
  multipathd -d -v 2 &>/tmp/multipathd.log &
  retry 60 all_paths_are_up
  dmsetup mknodes
  dev=/dev/mapper/$(dmsetup ls --target multipath | awk '{ print $1 }')
fi

mkfs.ext4 -q -F -b 4096 "$dev" "$size"
mount -t ext4 -o errors=remount-ro "$dev" /mnt
(load) 2>/tmp/fio.err &
fio=$!
retry 60 is_loaded

remount() { umount /mnt && blockdev --flushbufs "$dev" && mount -t ext4 -o ro "$dev" /mnt; }
# A path below dm-multipath may fail, but the disk must not.
has_no_errors() {
  local disk=dm-0
  [ $paths -gt 1 ] || disk=$(disk)
  ! dmesg | grep -E "EXT4-fs (error|warning)|JBD2|error.* dev $disk,|reservation conflict"
}
