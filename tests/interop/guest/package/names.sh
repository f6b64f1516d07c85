# Runs in a chroot. Installs Plinth before and after the packages in $others. If `whole` is true, apt installs them with their
# dependencies. Otherwise they are only unpacked.
stock=/var/cache/apt/archives
# Pacemaker's tools depend on these packages.
[ "$whole" != true ] || others="$others pacemaker corosync"
present() { dpkg-query -W -f '${Package} ${db:Status-Status}\n' | awk -v all=" $others " 'index(all, " " $1 " ") && $2 ~ /^(installed|unpacked)$/ { print $1 }'; }
add() {
  if [ "$whole" = true ]; then
    apt-get install -qq -y --reinstall --no-install-recommends --no-download "$@"
  else
    dpkg --force-depends --unpack $(for name; do echo "$stock/${name}_"*.deb; done)
    dpkg --triggers-only --pending
  fi
}
drop() { dpkg --force-depends --purge "$@"; }
# Lists the paths as on a merged /usr, with the target of each link.
entries() { dpkg-deb --contents "$1" | awk '$1 !~ /^d/ { sub(/^\.(\/usr)?\/s?bin\//, $6 ~ /sbin\// ? "./usr/sbin/" : "./usr/bin/", $6)
  sub(/^\.\/lib\//, "./usr/lib/", $6); print substr($6, 2), $1 ~ /^l/ ? $8 : "" }'; }
entries first.deb | cut -d' ' -f1 | sort >/tmp/plinth
for name in $others; do
  entries "$stock/${name}_"*.deb >"/tmp/$name.entries"
  none "$(cut -d' ' -f1 "/tmp/$name.entries" | sort | comm -12 - /tmp/plinth)"
done

# Checks that the programs and man pages of these packages are unchanged, and that all other names are Plinth's.
judge() {
  local name path to tool; local -A taken=()
  for name; do
    while read -r path to; do
      case $path in /usr/*bin/* | /usr/share/man/man8/*) ;; *) continue ;; esac
      [[ $path != /usr/sbin/* ]] || taken[${path##*/}]=1
      if [ -n "$to" ]; then [ "$(readlink "$path")" = "$to" ]; else [ -f "$path" ] && [ ! -L "$path" ]; fi || fail "$name has lost $path"
    done <"/tmp/$name.entries"
  done
  [ -e /usr/bin/plinth ] || return 0
  [ /usr/bin/iscsiadm -ef /usr/sbin/iscsiadm ] || fail "the two paths of iscsiadm run different programs"
  for tool in /usr/lib/plinth/*; do
    name=${tool##*/}
    if [ -n "${taken[$name]:-}" ]; then
      ! [ "/usr/sbin/$name" -ef /usr/bin/plinth ] && [ ! -L "/etc/alternatives/$name" ] || fail "$name is still Plinth's"
    elif [ "$name" = mount.gfs2 ] && [ -n "${taken[mkfs.gfs2]:-}" ]; then
      [ ! -L /usr/sbin/mount.gfs2 ] || fail "the type gfs2 is not the kernel's"
    else
      [ "/usr/sbin/$name" -ef /usr/bin/plinth ] && [ -e "/usr/share/man/man8/$name.8.gz" ] || fail "$name or its man page is not Plinth's"
    fi
  done
}

expect_output 0 "nothing is running yet" dpkg -i first.deb
judge
none "$(dpkg --verify plinth)"
expect_output 0 "plinth " plinth --version
expect_output 0 "--web" plinthd --help
for file in doc/plinth/{start/install.md,concepts/node-daemon.md,examples/{targets.conf,Containerfile,plinth.json}} man/man8/plinth{,d,-names,-restart,-web}.8.gz; do
  [ -s "/usr/share/$file" ] || fail "no /usr/share/$file"
done
[ -d /etc/pacemaker ] || fail "no /etc/pacemaker"
grep -qx 'node.startup = manual' /usr/share/plinth/etc/iscsi/iscsid.conf || fail "iscsid.conf lacks Debian's default"
for name in cman corosync pcsd pcsd-ruby lvmlocks drbd iscsid; do cmp {/usr/share/plinth/units,/usr/lib/systemd/system}/$name.service; done
mark "installed"

for name in $others; do add "$name"; judge $(present); done
judge $others
theirs lvs drbdadm mkfs.gfs2 ipvsadm crm_mon pcs crm tgtadm iscsiadm
if [ "$whole" = true ]; then
  none "$(dpkg --verify $others | grep -v ' c /' || true)$(dpkg --audit)"
  expect_output 0 "LVM version" lvm version
  expect_output 0 Pacemaker crm_mon --version
fi
none "$(grep -ls plinth-names {/usr,}/lib/systemd/system/{drbd,iscsid,iscsi,tgtd,pcsd}.service || true)"
mark "before the others"

expect_output 2 "the groups are tgt" plinth-names prefer lvm
plinth-names prefer pacemaker
ours crm_mon cibadmin attrd_updater
[ ! -e /usr/local/sbin/csync2 ] || fail "an installed csync2 would be hidden"
plinth-names yield pacemaker
echo mine >/usr/local/sbin/pvck
expect_output 0 "/usr/local/sbin/pvck does not belong to Plinth" plinth-names prefer --keep-paths lvm2 gfs2-utils
ours lvs vgcreate mkfs.gfs2 mount.gfs2
theirs /usr/sbin/lvs /sbin/lvm tgtadm
expect_output 0 '{"name": "lvs", "group": "lvm2", "whose": "plinth", "file": "/usr/local/sbin/lvs"}' plinth-names list --json
dpkg -i second.deb
add lvm2
ours lvs mount.gfs2
plinth-names yield gfs2-utils
ours lvs
theirs mkfs.gfs2
judge $others
mark "preferred, through upgrades of both"

dpkg -r plinth
judge $others
[ "$(ls /usr/local/sbin)" = pvck ] && [ "$(cat /usr/local/sbin/pvck)" = mine ] || fail "$(ls /usr/local/sbin)"
rm /usr/local/sbin/pvck
dpkg -i second.deb
ours lvs
plinth-names yield lvm2
theirs lvs
judge $others
mark "after the others"

stock_files() { find /usr/sbin /usr/bin -name '*.plinth-*' -o \( -type f ! -name 'plinth*' \) -o \( -type l ! -lname '*plinth' ! -lname '/etc/*' \) | sort | xargs stat -c '%N %a %s'; }
before=$(stock_files)
groups="ipvsadm lvm2 gfs2-utils open-iscsi"
paths=(/sbin/{ipvsadm,vgs,fsck.gfs2,gfs2_fsck,iscsiadm} /usr/bin/iscsiadm)
plinth-names prefer $groups
ours "${paths[@]}"
theirs /sbin/lvm /usr/sbin/tgtadm
grep -q plinth-names /etc/init.d/iscsi || fail "no init script for iscsi"
! grep -qs plinth-names /etc/init.d/open-iscsi || fail "the init script of open-iscsi was replaced"
for name in $groups; do add "$name"; done
dpkg -i second.deb
ours "${paths[@]}"
plinth-names yield $groups
theirs "${paths[@]}"
[ ! -e /etc/init.d/iscsi ] || fail "the init script for iscsi remains"
none "$(diff <(echo "$before") <(stock_files) || true)"
plinth-names prefer $groups
dpkg -r plinth
none "$(diff <(echo "$before") <(stock_files) || true)"
dpkg -i second.deb
ours "${paths[@]}"
drop ipvsadm
plinth-names yield $groups
ours /sbin/ipvsadm
none "$(find /usr/sbin /usr/bin -name '*.plinth-*')"
add ipvsadm
judge $others
mark "full paths"

for name in $others; do drop "$name"; judge $(present); done
judge
mark "the names are back"

# The fstab generator.
printf '%s\n' '# gfs2' '/dev/data/home /srv/my\040home gfs2 noatime 0 0' '/dev/drbd0 /old fuse.gfs2 ro 0 0' '/dev/sda /x ext4 defaults' >/etc/fstab
if [ "$whole" = true ]; then
  mkdir /tmp/units; /usr/lib/systemd/system-generators/plinth-fstab-generator /tmp/units
  expect_output 0 "Requires=plinth-device@dev-data-home.service" cat '/tmp/units/srv-my\x20home.mount.d/plinth.conf'
  expect_output 0 "--read-only" cat /tmp/units/plinth-device@dev-drbd0.service.d/read-only.conf
  [ "$(ls /tmp/units | wc -l)" = 3 ] || fail "$(ls /tmp/units)"
  none "$(systemd-analyze verify --man=no /usr/lib/systemd/system/plinth*.service 2>&1 | grep plinth || true)"
fi

# Plinth is purged after other packages are unpacked, but before its trigger has run for them.
dpkg --force-depends --no-triggers --unpack $stock/{lvm2,gfs2-utils}_*.deb
echo "a long secret" | plinth web passwd admin --stdin
state=/var/lib/plinth
mkdir -p $state/{cluster,web,kept/1,reservations,witness} /etc/plinth/lvs /etc/cluster /etc/udev/rules.d /etc/multipath/conf.d
made="$state/cluster/state $state/web/certificate $state/tgtd.0.json /etc/plinth/disks /etc/udev/rules.d/61-plinth-disks.rules /etc/multipath/conf.d/plinth-disks.conf"
stays="$state/kept/1/data $state/reservations/unit $state/instance-id $state/gate.0.json $state/witness/pair $state/mine.img /etc/plinth/web.crt /etc/cluster/key /etc/mine.conf"
touch $made $stays
ln -s /etc/mine.conf /etc/plinth/lvs/
expect_output 0 "$state/kept" dpkg --purge plinth
judge lvm2 gfs2-utils
[ "$(find $state /etc/plinth /etc/cluster /etc/mine.conf ! -type d | sort)" = "$(printf '%s\n' $stays | sort)" ] || fail "$(find $state /etc/plinth)"
no_trace
! grep -q ^plinth: /etc/group || fail "the group still exists"
mark purged
