# Tests the RPM in a chroot. No distribution RPMs are installed, so its dependencies are inspected but not resolved.
rpm() { command rpm --dbpath /var/lib/rpm "$@"; }
files() { sort | grep -v '/$'; }
[ "$(rpm -qp --qf '[%{FILEMODES:perms} %{FILENAMES}\n]' first.rpm | awk '$1 !~ /^d/ { print $1, $2 }' | sort)" = \
  "$(dpkg-deb --contents first.deb | awk '$1 !~ /^d/ { print $1, substr($6, 2) }' | sort)" ] || fail "the packages have different files"
libc=$(rpm -qp --requires first.rpm | sed -n 's/^libc.so.6(GLIBC_\(.*\))(64bit)/\1/p' | sort -V | tail -n 1)
expect_output 0 "libc6 (>= $libc)" dpkg-deb --field first.deb Depends
expect_output 1 "GLIBC_$libc" rpm -i first.rpm
expect_output 0 /etc/default/plinth rpm -qp --configfiles first.rpm

expect_output 0 "nothing is running yet" rpm -i --nodeps first.rpm
ours plinthd tgtadm lvs mount.gfs2
grep -q ^plinth: /etc/group || fail "no group"
none "$(rpm -V --nodeps plinth)"
grep -qx 'node.startup = automatic' /etc/iscsi/iscsid.conf || fail "sessions would not return after a reboot"
expect_output 0 600 stat -c %a /etc/iscsi/iscsid.conf
mark installed

# This package simulates scsi-target-utils and lvm2, with a program and a link.
cat >/tmp/other.spec <<'END'
%global __os_install_post %{nil}
Name: other
Version: 1
Release: 1
Summary: other
License: MIT
BuildArch: noarch
AutoReqProv: no
%description
%install
mkdir -p %{buildroot}/usr/sbin
echo '#!/bin/sh' >%{buildroot}/usr/sbin/tgtadm
ln -s tgtadm %{buildroot}/usr/sbin/lvs
%files
%attr(755,-,-) /usr/sbin/tgtadm
/usr/sbin/lvs
END
rpmbuild -bb --quiet --define '_topdir /tmp/other' /tmp/other.spec
other=/tmp/other/RPMS/noarch/other-1-1.noarch.rpm
rpm -i $other
theirs tgtadm lvs
[ ! -L /etc/alternatives/lvs ] || fail "lvs is still an alternative"
echo '# mine' >>/etc/default/plinth
rpm -U --nodeps second.rpm
[ "$(rpm -q --qf '%{RELEASE}' plinth)" = 2 ] && grep -q '^# mine' /etc/default/plinth || fail "not upgraded, or the options are lost"
ours tgtd vgs
none "$(rpm -V other)"
rpm -e other
ours tgtadm lvs
mark "upgraded alongside another package"

rpm -i $other
plinth-names prefer tgt lvm2
ours /usr/sbin/{tgtadm,lvs}
rpm -U --force $other
ours /usr/sbin/{tgtadm,lvs}
mkdir -p /var/lib/plinth/kept/1
rpm -e plinth
none "$(rpm -V other)"
[ -d /var/lib/plinth/kept/1 ] || fail "the data was deleted"
rm /etc/default/plinth.rpmsave
no_trace
mark erased
