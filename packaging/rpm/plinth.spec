# The program is packaged unmodified. rpmbuild reads the required libraries and glibc version from it.
%global debug_package %{nil}
%global __os_install_post %{nil}
%global _build_id_links none
%global __requires_exclude_from ^/usr/share/

Name: plinth
Version: @VERSION@
Release: @REVISION@
Summary: @SUMMARY@
License: Apache-2.0
Requires: diffutils, findutils, grep, sed
Requires: (alternatives or update-alternatives)
Requires(post): diffutils, findutils, grep, sed, (alternatives or update-alternatives), (shadow-utils or shadow)
Recommends: (iproute or iproute2), kmod, nftables, openssh-clients, smartmontools
Suggests: ansible-core, bash-completion, librbd1, python3-cryptography, (qemu-img or qemu-tools)

%description
@DESCRIPTION@

%install
cp -al "%{tree}/." "%{buildroot}"
# This is RHEL's default. sed breaks the hard link, so the Debian package keeps its own.
sed -i 's/^node.startup = manual$/node.startup = automatic/' "%{buildroot}/usr/share/plinth/etc/iscsi/iscsid.conf"

%post
@EVENTS@
if [ "$1" = 1 ]; then installed; install_rpm_defaults; else upgraded; fi

%preun
@EVENTS@
[ "$1" != 0 ] || removing

%postun
@EVENTS@
[ "$1" != 0 ] || removed

# Another package may have installed or removed one of the command names.
%filetriggerin -- @NAMES@
[ ! -x /usr/sbin/plinth-names ] || /usr/sbin/plinth-names update

%filetriggerpostun -- @NAMES@
[ ! -x /usr/sbin/plinth-names ] || /usr/sbin/plinth-names update

%files
@FILES@
