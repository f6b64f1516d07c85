# What happens when the package comes, is upgraded and goes. The scripts of the Debian package and of the RPM begin with this.
set -e

units="plinthd.socket plinthd.service plinth-tgtd.service plinth-volumes.service plinth-drbd.service"

with_systemd() {
    [ -d /run/systemd/system ]
}

runs() {
    with_systemd && systemctl --quiet is-active "$1"
}

set_up() {
    # Its members may look at the node's status.
    getent group plinth >/dev/null || groupadd --system plinth
    /usr/sbin/plinth-names update
    ! with_systemd || systemctl daemon-reload
}

installed() {
    set_up
    cat <<'END'
plinth is installed, and runs nothing yet. Start one of its daemons:
  systemctl enable --now plinthd.socket plinthd    target, initiator and cluster, as their files in /etc say
  systemctl enable --now plinth-tgtd               the iSCSI target alone, in tgt's place
See /usr/share/doc/plinth/start/install.md.
END
}

upgraded() {
    set_up
    if grep -Eqs "^RESTART_ON_UPGRADE=[\"']?no" /etc/default/plinth; then
        echo "plinth: daemons go on with the old program, as /etc/default/plinth says" >&2
        return
    fi
    ! runs plinth-tgtd.service || systemctl restart plinth-tgtd.service
    runs plinthd.service || return 0
    code=0
    /usr/bin/plinth restart || code=$?
    case $code in
    0 | 3) ;;
    28) echo "plinth: the new program is installed, and the old one runs on. When nothing is in the way: plinth restart" >&2 ;;
    *) exit $code ;;
    esac
}

refuse() {
    echo "plinth: it is not removed: $1" >&2
    exit 1
}

removing() {
    # Such a mount ends with the daemon.
    ! grep -qs '^[^ ]* [^ ]* fuse\.gfs2 ' /proc/mounts ||
        refuse "a GFS2 that it serves is mounted (see: findmnt -t fuse.gfs2): unmount it first"
    # A refusal below starts the daemon again, which has to be harmless.
    code=0
    ! runs plinthd.service || /usr/bin/plinth restart --check >/dev/null || code=$?
    [ $code != 28 ] || refuse "see to that first, or: systemctl stop plinthd.socket plinthd"
    running=
    for unit in $units; do
        ! runs "$unit" || running="$running $unit"
    done
    # shellcheck disable=SC2086 # a list
    [ -z "$running" ] || systemctl stop $running
    # What a stopped daemon leaves is in use, and nobody would serve it any more.
    if [ -n "$(find /run/plinth/attach -name '*.json' 2>/dev/null)" ]; then
        for unit in $running; do
            case $unit in
            # These would bring up what somebody has taken down.
            plinth-volumes.* | plinth-drbd.*) ;;
            *) systemctl start "$unit" ;;
            esac
        done
        refuse "disks that it serves are mounted or open (see: plinth status): unmount them first"
    fi
    # shellcheck disable=SC2086
    ! command -v systemctl >/dev/null || systemctl --quiet disable $units plinth-drbd-disk@.service
    # The load balancer's programs and rules would go on, with nobody to check a server.
    [ ! -e /run/plinth/lvs.json ] || /usr/bin/plinth lvs withdraw || true
    /usr/sbin/plinth-names withdraw
}

removed() {
    ! with_systemd || systemctl daemon-reload
}

# What the daemons and commands wrote goes, by its name. Data stay, and so does all that somebody else put there.
purged() {
    state=/var/lib/plinth
    rm -rf $state/cluster $state/initiator $state/services $state/web /run/plinth
    rm -f $state/tgtd.* $state/gate.*.lock $state/lvs.json* $state/remotes.json* /etc/plinth/names /etc/plinth/web-users /etc/plinth/web-users.spare*
    [ ! -d /etc/plinth/lvs ] || find /etc/plinth/lvs -maxdepth 1 -type l -delete
    # Disks outlive the package, and so do the reservations and fences on them. Units have their serial numbers by instance-id.
    rmdir $state/witness $state/reservations $state/kept 2>/dev/null || true
    [ -d $state/reservations ] || rm -f $state/instance-id*
    rmdir $state /etc/plinth/lvs /etc/plinth 2>/dev/null || true
    if [ -d $state ]; then
        echo "plinth: these stay, since they are data, or say who may write to disks:"
        find $state -mindepth 1 -maxdepth 1
    fi
    ! getent group plinth >/dev/null || groupdel plinth || true
}

