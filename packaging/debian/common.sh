#!/bin/sh
set -e

tools="@TOOLS@"
units="plinthd.socket plinthd.service plinth-tgtd.service plinth-drbd.service"

# The tools have the names of those that they stand for. Where the package of such a one is installed, its programs stay, and
# ours are in /usr/lib/plinth; else ours have the name (update-alternatives).
take_free_names() {
    for tool in $tools; do
        # With gfs2-utils, `mount -t gfs2` stays the kernel's; ours is `mount -t fuse.gfs2`.
        if is_anothers "$tool" || { [ "$tool" = mount.gfs2 ] && is_anothers mkfs.gfs2; }; then
            leave_name "$tool"
        else
            update-alternatives --quiet --install "/usr/sbin/$tool" "$tool" "/usr/lib/plinth/$tool" 50 \
                --slave "/usr/share/man/man8/$tool.8.gz" "$tool.8.gz" "/usr/share/man/man8/plinth-$tool.8.gz"
        fi
    done
}

# Those of lvm2, and gfs2_fsck, are links too.
is_anothers() {
    { [ -e "/usr/sbin/$1" ] || [ -L "/usr/sbin/$1" ]; } && [ "$(readlink "/usr/sbin/$1")" != "/etc/alternatives/$1" ]
}

# update-alternatives would take a link along that another package has put there since.
leave_name() {
    theirs=
    ! is_anothers "$1" || theirs=$(readlink "/usr/sbin/$1") || true
    update-alternatives --quiet --remove "$1" "/usr/lib/plinth/$1"
    [ -z "$theirs" ] || [ -L "/usr/sbin/$1" ] || ln -s "$theirs" "/usr/sbin/$1"
}

# Such a mount ends with the daemon.
has_gfs2() {
    grep -qs '^[^ ]* [^ ]* fuse\.gfs2 ' /proc/mounts
}

with_systemd() {
    [ -d /run/systemd/system ]
}

