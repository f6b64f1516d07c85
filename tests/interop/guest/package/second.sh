# The second boot: everything starts automatically. The Debian package is then purged, and the RPM is installed.
for dir in home db mirror; do
  mountpoint -q /srv/$dir || fail "/srv/$dir is not mounted"
  expect_output 0 "the last words" cat /srv/$dir/last
done
expect_output 0 /dev/own/spare plinth devices
expect_output 0 fuse.gfs2 findmnt /srv/home
intact /srv/home /srv/db /srv/mirror
wait_for 'served && mirrored'
none "$(systemctl --failed --no-legend)"
none "$(journalctl -b -o cat | grep -i 'ordering cycle\|timed out\|recovering journal' || true)"
expect_output 0 "plinthd stopped" journalctl -b -1 -o cat -u plinthd
none "$(journalctl -b -1 -o cat | sed -n '/System is powering down\|Stopped target graphical/,$p' | grep -i 'ordering cycle\|timed out\|failed\|killing' || true)"
none "$(plinth gfs2 status --json | grep '"replays": *[1-9]' || true)"
mark "everything started"

systemctl stop srv-{home,db,mirror}.mount
: >/etc/fstab
mkdir -p /var/lib/plinth/kept/1
expect_output 0 /var/lib/plinth/kept dpkg -P plinth
! served || fail "the service still runs after the purge"
no_trace
[ "$(ls /var/lib/plinth | grep -v '^gate\.' | xargs)" = "kept mine.img replica-revisions" ] && [ ! -e /etc/plinth ] || fail "$(find /var/lib/plinth /etc/plinth)"
! getent group plinth || fail "the group still exists"
rm -r /etc/cluster /var/lib/plinth
mark purged

rpm -i --nodeps first.rpm
systemctl enable --now plinthd.socket plinthd
plinth provide "$(lun 1)"
wait_for "[ -b $(lun 1) ]"
mount "$(lun 1)" /srv/disk
expect_output 0 "the last words" cat /srv/disk/last
load /srv/disk
expect_output 0 "Restarted plinthd" rpm -U --nodeps second.rpm
expect_output 1 "unmount them first" rpm -e plinth
unload
intact /srv/disk
umount /srv/disk
rpm -e plinth
rm -r /run/plinth
no_trace
mark "the RPM"
