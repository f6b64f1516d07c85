#!/bin/sh
set -e

tools="@TOOLS@"
units="plinthd.socket plinthd.service plinth-tgtd.service plinth-drbd.service"

# The tools have the names of those that they stand for. Where the package of such a one is installed, its programs stay, and
# ours are in /usr/lib/plinth; else ours have the name (update-alternatives).
take_free_names() {
    for tool in $tools; do
        # With gfs2-utils, `mount -t gfs2` stays the kernel's; ours is `mount -t fuse.gfs2`.
        if [ "$tool" = mount.gfs2 ] && [ -e /usr/sbin/mkfs.gfs2 ] && [ ! -L /usr/sbin/mkfs.gfs2 ]; then
            update-alternatives --quiet --remove "$tool" "/usr/lib/plinth/$tool"
            continue
        fi
        if [ -L "/usr/sbin/$tool" ] || [ ! -e "/usr/sbin/$tool" ]; then
            update-alternatives --quiet --install "/usr/sbin/$tool" "$tool" "/usr/lib/plinth/$tool" 50 \
                --slave "/usr/share/man/man8/$tool.8.gz" "$tool.8.gz" "/usr/share/man/man8/plinth-$tool.8.gz"
        fi
    done
}

with_systemd() {
    [ -d /run/systemd/system ]
}

