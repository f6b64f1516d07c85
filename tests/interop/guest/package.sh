# In a Debian with systemd: what a person does with the package.
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin DEBIAN_FRONTEND=noninteractive
cd /root/job
for m in virtio_net ext4 nbd fuse loop; do modprobe "$m" || fail "no module $m"; done
ip addr add 10.0.2.15/24 dev eth0; ip link set eth0 up; ip route add default via 10.0.2.2 || true
ours() { [ "$(readlink -f "$(command -v "$1")")" = /usr/bin/plinth ] || fail "$1 is $(readlink -f "$(command -v "$1")")"; }
theirs() { [ "$(readlink -f "$(command -v "$1")")" != /usr/bin/plinth ] || fail "$1 is ours"; }
none() { [ -z "$*" ] || fail "left behind: $*"; }

dpkg -i first.deb || fail "it cannot be installed"
for tool in plinth plinthd tgtadm tgt-admin iscsiadm cman_tool; do ours "$tool"; done
getent group plinth >/dev/null || fail "no group"
! systemctl is-active plinthd plinth-tgtd || fail "a daemon runs that nobody asked for"
bash -c '. /usr/share/bash-completion/bash_completion; _completion_loader tgtadm; complete -p tgtadm' | grep -q _plinth || fail "no completions"
mark installed

# The target alone keeps its configuration.
systemctl start plinth-tgtd || fail "plinth-tgtd: $(journalctl -u plinth-tgtd -n 30 --no-pager)"
truncate -s 16M /var/lib/plinth/mine.img
tgtadm --lld iscsi --mode target --op new --tid 7 -T iqn.2026-11.org.plinth.package:kept
tgtadm --lld iscsi --mode logicalunit --op new --tid 7 --lun 1 -b /var/lib/plinth/mine.img
tgtadm --lld iscsi --mode target --op bind --tid 7 -I ALL
kept() { tgtadm --lld iscsi --mode target --op show | grep -q 'plinth.package:kept'; }
systemctl restart plinth-tgtd; kept || fail "the target is gone after a restart"
mark "kept by a restart"

# Beside the packages that it stands for, whose programs have the names while they are there.
dpkg -i /var/cache/apt/archives/*.deb </dev/null || fail "tgt and open-iscsi cannot be installed"
systemctl disable --now tgt iscsid.socket iscsid open-iscsi >/dev/null 2>&1 || true
for tool in tgtadm tgtd iscsiadm; do theirs "$tool"; done
plinth tgtadm --lld iscsi --mode target --op show | grep -q 'plinth.package:kept' || fail "tgt's package disturbed the daemon"
dpkg -P tgt open-iscsi </dev/null || fail "tgt and open-iscsi cannot be purged"
hash -r
for tool in tgtadm tgtd iscsiadm; do ours "$tool"; done
mark "beside others"

# An upgrade under a mounted disk, whose target is on the host.
systemctl stop plinth-tgtd
mkdir -p /etc/iscsi; iscsi-iname -g >/etc/iscsi/initiatorname.iscsi
systemctl enable --now plinthd.socket plinthd || fail "plinthd: $(journalctl -u plinthd -n 30 --no-pager)"
iscsiadm -m node -T "$iqn" -p "10.0.2.2:$port" -o new >/dev/null || fail "no record"
iscsiadm -m node -T "$iqn" -p "10.0.2.2:$port" --login || fail "no login"
device=$(iscsiadm -m session -P 3 | sed -n 's/.*Attached scsi disk \([a-z0-9]*\).*/\1/p' | head -n 1)
[ -b "/dev/$device" ] || fail "no disk: $(plinth status)"
mkfs.ext4 -q "/dev/$device"; mkdir -p /srv/disk; mount "/dev/$device" /srv/disk
write_files /srv/disk 1 10
(write_files /srv/disk 11 60) & writer=$!
before=$(systemctl show -P MainPID plinthd)
dpkg -i second.deb || fail "it cannot be upgraded"
for _ in $(seq 240); do kill -0 "$writer" 2>/dev/null || break; sleep 1; done
why() { plinth status; journalctl -u plinthd -n 40 --no-pager; }
! kill -0 "$writer" 2>/dev/null || fail "the writer hangs: $(why)"
wait "$writer" || fail "the writer failed: $(why)"
[ "$(systemctl show -P MainPID plinthd)" != "$before" ] || fail "the old daemon still runs"
dpkg-query -W -f '${Version}\n' plinth | grep -q -- '-2$' || fail "the first version is still there"
echo 3 >/proc/sys/vm/drop_caches
check_files /srv/disk
iscsiadm -m session | grep -q "$iqn" || fail "the session is gone"
mark upgraded

# Whoever has a disk mounted keeps the package.
! dpkg -r plinth || fail "removed under a mounted disk"
systemctl is-active plinthd || fail "and the daemon does not run any more"
check_files /srv/disk
umount /srv/disk
iscsiadm -m node -T "$iqn" -p "10.0.2.2:$port" --logout || fail "no logout"

# A unit of systemd and an address as a service of a cluster of one.
for tool in pcs crm crm_mon clusvcadm clustat; do ours "$tool"; done
printf '[Service]\nExecStart=/bin/sleep infinity\n' >/etc/systemd/system/web.service
systemctl daemon-reload
plinth cluster init one 10.0.2.15 && systemctl restart plinthd || fail "no cluster: $(why)"
comes() { for _ in $(seq 120); do eval "$1" && return; sleep 1; done; fail "not so: $1: $(crm_mon -1rf; why)"; }
comes 'clustat -Q'
pcs resource create www ocf:plinth:IPaddr2 ip=10.0.2.80 --group site || fail "no address"
pcs resource create web systemd:web op monitor interval=2s --group site || fail "no unit"
runs() { systemctl -q is-active web && ip -o address | grep -q ' 10.0.2.80/'; }
pid() { systemctl show -P MainPID web; }
comes runs
before=$(pid); kill -9 "$before"
comes 'runs && [ "$(pid)" != "$before" ] && crm_mon -1 | grep -q "web.*Started"'
before=$(pid)
plinth service detach && dpkg -i second.deb || fail "it cannot be upgraded under a service"
comes 'crm_mon -1 | grep -q "web.*Started"'
runs && [ "$(pid)" = "$before" ] || fail "the upgrade has touched the service: $(why)"
systemctl stop plinthd.socket plinthd
! systemctl -q is-active web && ! ip -o address | grep -q ' 10.0.2.80/' || fail "the service outlives a stop: $(why)"
rm -r /etc/cluster
mark "a service"

dpkg -P plinth || fail "it cannot be purged"
none "$(find /etc /usr /var /run -name '*plinth*' -not -path '/var/lib/plinth*' -not -path '/var/log/*' -not -path '/var/cache/*' -not -path '/etc/iscsi/*' 2>/dev/null)"
none "$(find /usr/sbin /etc/alternatives -name 'tgt*' -o -name 'iscsi*' -o -name 'cman*')"
[ "$(find /var/lib/plinth)" = "$(printf '/var/lib/plinth\n/var/lib/plinth/mine.img')" ] || fail "$(find /var/lib/plinth)"
! getent group plinth || fail "the group is still there"
mark purged
