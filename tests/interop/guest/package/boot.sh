# The init process. Adds the kernel modules, a network and the job to the Debian on the disk, then executes its systemd.
/bin/busybox --install -s /bin
export PATH=/sbin:/bin HOME=/tmp
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev
trap - ERR
for m in virtio_pci virtio_blk crc32c_generic ext4; do modprobe -q $m || true; done
mount -t ext4 /dev/vdb /mnt || fail "no disk"
mkdir -p /mnt/job /mnt/usr/lib/modules /mnt/usr/lib/systemd/system-shutdown
mount -t ext4 /dev/vda /mnt/job || fail "no job"
units=/mnt/etc/systemd/system
cat >$units/job.service <<END
[Unit]
After=multi-user.target remote-fs.target
[Service]
Type=oneshot
ExecStart=/bin/bash -c 'bash /job/$job || echo "peer-status: \$\$?"; systemctl --no-block poweroff'
StandardOutput=tty
StandardError=tty
StandardInput=tty-force
TTYPath=/dev/ttyS0
END
if [ "$job" = first.sh ]; then
  cp -a /lib/modules/. /mnt/usr/lib/modules/
  cat >$units/cable.service <<'END'
[Unit]
Before=network-online.target job.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -ec 'modprobe virtio_net; ip address add 10.0.2.15/24 dev eth0; ip link set eth0 up'
ExecStop=/bin/ip link set eth0 down
END
  # This runs last before the power-off.
  printf '#!/bin/sh\nsync; echo "peer-status: 0" >/dev/ttyS0\n' >/mnt/usr/lib/systemd/system-shutdown/job
  chmod +x /mnt/usr/lib/systemd/system-shutdown/job
  mkdir -p $units/graphical.target.wants
  ln -s ../job.service ../cable.service $units/graphical.target.wants/
  for unit in serial-getty@ttyS0.service apt-daily.timer apt-daily-upgrade.timer man-db.timer fstrim.timer dpkg-db-backup.timer e2scrub_all.timer; do
    ln -sf /dev/null "$units/$unit"
  done
  tr -d - </proc/sys/kernel/random/uuid >/mnt/etc/machine-id
  echo guest >/mnt/etc/hostname
  : >/mnt/etc/fstab
fi
exec switch_root /mnt /sbin/init
