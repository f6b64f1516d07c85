# Runs in a Debian with systemd. Uses the package as an administrator would, then shuts down with everything running.
dpkg -i first.deb
ours plinth plinthd tgtadm tgt-admin iscsiadm cman_tool pcs crm crm_mon clusvcadm clustat
! systemctl -q is-active plinthd plinth-tgtd || fail "the installation started a daemon"
bash -c '. /usr/share/bash-completion/bash_completion; _completion_loader tgtadm; complete -p tgtadm' | grep -q _plinth || fail "no completions"
mark installed

# The standalone target keeps its configuration.
systemctl start plinth-tgtd
truncate -s 16M /var/lib/plinth/mine.img
tgtadm --lld iscsi --mode target --op new --tid 7 -T "$own_iqn"
tgtadm --lld iscsi --mode logicalunit --op new --tid 7 --lun 1 -b /var/lib/plinth/mine.img
tgtadm --lld iscsi --mode target --op bind --tid 7 -I ALL
systemctl restart plinth-tgtd
expect_output 0 "$own_iqn" tgtadm --lld iscsi --mode target --op show
systemctl stop plinth-tgtd
mark "standalone target"

# A node without a cluster: a disk of the host's target, a replica of a volume, and a target that the host writes to.
mkdir -p /etc/iscsi /srv/{disk,mirror,db,home}; iscsi-iname -g >/etc/iscsi/initiatorname.iscsi
sed -i 's/^PLINTHD_OPTIONS=.*/PLINTHD_OPTIONS="--web 127.0.0.1:8443"/' /etc/default/plinth
echo "a long secret" | plinth web passwd admin --stdin
page() { (exec 3<>/dev/tcp/127.0.0.1/8443; printf 'GET / HTTP/1.0\r\nHost: 127.0.0.1:8443\r\n\r\n' >&3; head -n 1 <&3); }
systemctl enable --now plinthd.socket plinthd
iscsiadm -m node -T "$iqn" -p "$portal" -o new
iscsiadm -m node -T "$iqn" -p "$portal" -o update -n node.startup -v automatic
iscsiadm -m node -T "$iqn" -p "$portal" --login
mkfs.ext4 -q "$(lun 1)"; mount "$(lun 1)" /srv/disk
vgcreate own /dev/vdc; lvcreate -y -L 32M -n r0 own; lvcreate -y -L 4M -n spare own; plinth attach /dev/own/r0
cp drbd.conf /etc/; drbdadm -- --force create-md r0; drbdadm up r0; drbdadm primary --force r0
mirror=$(plinth attach /dev/drbd0)
mkfs.ext4 -q -L mirror "$mirror"; mount "$mirror" /srv/mirror
wait_for mirrored
mark "log in"; await "logged in"
load /srv/disk /srv/mirror
before=$(pid plinthd)
expect_output 0 "Restarted plinthd" dpkg -i second.deb
unload
[ "$(pid plinthd)" != "$before" ] || fail "the old daemon is still running"
expect_output 0 "-2" dpkg-query -W plinth
expect_output 0 200 page
wait_for mirrored
intact /srv/disk /srv/mirror
mark upgraded; await "logged out"

# The package cannot be removed while one of its disks is mounted.
expect_output 1 "unmount them first" dpkg -r plinth
systemctl -q is-active plinthd || fail "the daemon is no longer running"
intact /srv/disk
umount /srv/disk /srv/mirror
mark "not removed"

# This kernel's FUSE does not hold requests for the next daemon.
truncate -s 1M /root/file.img
exec 5<"$(plinth attach --backend fuse /root/file.img)"
expect_output 28 "this kernel's FUSE" plinth restart
exec 5<&-
plinth detach /root/file.img

# A single-node cluster, whose service is an address and a systemd unit.
printf '[Service]\nExecStart=/bin/sleep infinity\n' >/etc/systemd/system/web.service
systemctl daemon-reload
plinth cluster init one 10.0.2.15
systemctl restart plinthd
wait_for 'clustat -Q'
pcs resource create www ocf:plinth:IPaddr2 ip=10.0.2.80 --group site
pcs resource create web systemd:web op monitor interval=5s --group site
wait_for served
before=$(pid web); kill -9 "$before"
wait_for 'served && [ "$(pid web)" != "$before" ] && crm_mon -1 | grep -q "web.*Started"'
expect_output 28 'would lose the lock "job"' plinth lock job -- plinth restart
before=$(pid web)
expect_output 0 "Restarted plinthd" dpkg -i second.deb
wait_for 'crm_mon -1 | grep -q "web.*Started"'
served && [ "$(pid web)" = "$before" ] || fail "the upgrade interrupted the service"
mark "service preserved"

# The whole stack, mounted from /etc/fstab.
wait_for "[ -b $(lun 3) ]"
lvmconf --enable-cluster
vgcreate -cy data "$(lun 2)"; lvcreate -y -L 160M -n home data
mkfs.gfs2 -O -t one:home -j 1 -J 8 /dev/data/home
vgcreate -cn far "$(lun 3)"; lvcreate -y -L 32M -n db far
mkfs.ext4 -q -L db "$(plinth attach /dev/far/db)"
cat >/etc/fstab <<'END'
/dev/data/home  /srv/home    gfs2  _netdev,noatime  0 0
LABEL=db        /srv/db      ext4  _netdev,x-systemd.device-timeout=10min,x-systemd.requires=plinth-attach@dev-far-db.service  0 2
LABEL=mirror    /srv/mirror  ext4  _netdev,x-systemd.device-timeout=10min,x-systemd.requires=plinth-attach@dev-drbd0.service   0 2
END
systemctl enable plinth-volumes plinth-drbd plinth-drbd-disk@dev-own-r0
systemctl start srv-{home,db,mirror}.mount
load /srv/home /srv/db /srv/mirror
before=$(pid plinthd)
expect_output 0 "Restarted plinthd" dpkg -i second.deb
[ "$(pid plinthd)" != "$before" ] || fail "the old daemon is still running"
# A lock command blocks the restart.
before=$(pid plinthd)
expect_output 0 "the old one is still running" plinth lock job -- dpkg -i second.deb
expect_output 1 "unmount it first" dpkg -r plinth
unload
systemctl stop srv-home.mount
expect_output 1 "is mounted at /srv/db" dpkg -r plinth
# The old daemon still works, although its executable was deleted.
systemctl start srv-home.mount
[ "$(pid plinthd)" = "$before" ] || fail "the daemon was restarted while a command held a lock"
[[ $(plinth status || true) == *"The executable was replaced"* ]] || fail "the status does not report the replaced executable"
intact /srv/home /srv/db /srv/mirror
plinth restart
intact /srv/home /srv/db /srv/mirror
[[ $(plinth status || true) != *"The executable was replaced"* ]] || fail "the old executable is still running"
mark "mounts preserved"

# These writes are not synced, and systemd does not know that one of the mounts needs the network.
wait_for mirrored
mount "$(lun 1)" /srv/disk
for dir in disk db mirror home; do echo "the last words" >/srv/$dir/last; done
mark "switched off"
