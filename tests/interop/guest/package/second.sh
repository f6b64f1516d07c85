# The next start: all is there by itself. Then the package goes, and the RPM comes.
for dir in home db mirror; do
  mountpoint -q /srv/$dir || fail "/srv/$dir is not mounted"
  says 0 "the last words" cat /srv/$dir/last
done
says 0 /dev/own/spare plinth devices
says 0 fuse.gfs2 findmnt /srv/home
intact /srv/home /srv/db /srv/mirror
comes 'served && mirrored'
none "$(systemctl --failed --no-legend)"
none "$(journalctl -b -o cat | grep -i 'ordering cycle\|timed out\|recovering journal' || true)"
says 0 "plinthd ended" journalctl -b -1 -o cat -u plinthd
none "$(journalctl -b -1 -o cat | sed -n '/System is powering down\|Stopped target graphical/,$p' | grep -i 'ordering cycle\|timed out\|failed\|killing' || true)"
none "$(plinth gfs2 status --json | grep '"replays": *[1-9]' || true)"
mark "all is there"

systemctl stop srv-{home,db,mirror}.mount
: >/etc/fstab
mkdir -p /var/lib/plinth/kept/1
says 0 /var/lib/plinth/kept dpkg -P plinth
! served || fail "the service outlives the package"
no_trace
[ "$(ls /var/lib/plinth | grep -v '^gate\.' | xargs)" = "kept mine.img" ] && [ ! -e /etc/plinth ] || fail "$(find /var/lib/plinth /etc/plinth)"
! getent group plinth || fail "the group is still there"
rm -r /etc/cluster /var/lib/plinth
mark purged

rpm -i --nodeps first.rpm
systemctl enable --now plinthd.socket plinthd
plinth provide "$(lun 1)"
comes "[ -b $(lun 1) ]"
mount "$(lun 1)" /srv/disk
says 0 "the last words" cat /srv/disk/last
load /srv/disk
says 0 "plinthd is restarted" rpm -U --nodeps second.rpm
says 1 "unmount them first" rpm -e plinth
unload
intact /srv/disk
umount /srv/disk
rpm -e plinth
rm -r /run/plinth
no_trace
mark "the RPM"
