# Functions for installing, upgrading and removing the package. The Debian and RPM maintainer scripts start with this file.
set -e

units="plinthd.socket plinthd.service plinth-tgtd.service plinth-volumes.service plinth-drbd.service plinth-nvme.service plinth-nvme-shutdown.service"
# Guides put files into these directories of the replaced packages.
directories="/etc/corosync /etc/drbd.d /etc/iscsi /etc/keepalived /etc/lvm/profile /etc/pacemaker /etc/rtslib-fb-target/backup /etc/tgt/conf.d"

with_systemd() {
    [ -d /run/systemd/system ]
}

runs() {
    with_systemd && systemctl --quiet is-active "$1"
}

# Also true while a unit waits to retry a failed start.
is_starting() {
    with_systemd && [ "$(systemctl is-active "$1")" = activating ]
}

set_up() {
    # Members of this group may view the node's status.
    getent group plinth >/dev/null || groupadd --system plinth
    # Guides for pcs set this user's password. Plinth gives the user no rights.
    getent group haclient >/dev/null || groupadd --system haclient
    getent passwd hacluster >/dev/null || useradd --system --gid haclient --home-dir /var/lib/pacemaker --shell /usr/sbin/nologin hacluster
    # shellcheck disable=SC2086 # a list
    mkdir -p $directories
    /usr/sbin/plinth-names update
    ! with_systemd || systemctl daemon-reload
}

installed() {
    set_up
    # Hosts that share an initiator name then do not replace each other's sessions. Existing ISIDs must stay, for their reservations.
    if [ ! -d /var/lib/plinth/initiator ]; then
        mkdir -p /var/lib/plinth/initiator
        : >/var/lib/plinth/initiator/isid-per-host
    fi
    cat <<'END'
plinth is installed, but nothing is running yet. Start one of its daemons:
  systemctl enable --now plinthd.socket plinthd    target, initiator and cluster, as configured in /etc
  systemctl enable --now plinth-tgtd               only the iSCSI target, replacing tgt
See /usr/share/doc/plinth/start/install.md.
END
}

# Guides for RHEL and Fedora rely on their iscsid.conf, which makes sessions return after a reboot. SUSE's does not. Unlike dpkg, rpm
# does not ask about this file if the stock package is installed later.
install_rpm_defaults() {
    if [ ! -e /etc/iscsi/iscsid.conf ] && ! grep -Eqs '^ID(_LIKE)?=.*suse' /etc/os-release; then
        install -m 600 /usr/share/plinth/etc/iscsi/iscsid.conf /etc/iscsi/iscsid.conf
    fi
}

upgraded() {
    # Before 0.4, enabling the socket did not make the service start it.
    if systemctl --quiet is-enabled plinthd.socket 2>/dev/null; then systemctl --quiet --no-reload enable plinthd.socket; fi
    set_up
    if grep -Eqs "^RESTART_ON_UPGRADE=[\"']?no" /etc/default/plinth; then
        echo "plinth: daemons keep running the old version, as set in /etc/default/plinth" >&2
        return
    fi
    ! runs plinth-nvme.service || systemctl --no-block restart plinth-nvme.service
    if runs plinth-tgtd.service; then
        if /usr/bin/plinth check-tgtd-upgrade; then
            systemctl restart plinth-tgtd.service
        else
            echo "plinth: plinth-tgtd still runs the old version. When you are ready, run: systemctl restart plinth-tgtd" >&2
        fi
    fi
    runs plinthd.service || return 0
    code=0
    /usr/bin/plinth restart || code=$?
    case $code in
    0 | 3) ;;
    28) echo "plinth: the new version is installed, but the old one is still running. Once nothing blocks a restart, run: plinth restart" >&2 ;;
    *) exit $code ;;
    esac
}

refuse() {
    echo "plinth: cannot remove the package: $1" >&2
    exit 1
}

removing() {
    # These mounts stop working when the daemon exits.
    ! grep -qs '^[^ ]* [^ ]* fuse\.gfs2 ' /proc/mounts ||
        refuse "a GFS2 file system that it serves is mounted (see: findmnt -t fuse.gfs2): unmount it first"
    # If the removal is refused below, the daemon is started again, so both a stop and a restart must be safe.
    code=0
    ! runs plinthd.service || /usr/bin/plinth restart --check --stop >/dev/null || code=$?
    [ $code != 28 ] || refuse "resolve the problem above first, or run: systemctl stop plinthd.socket plinthd"
    running=
    for unit in $units; do
        if runs "$unit" || is_starting "$unit"; then running="$running $unit"; fi
    done
    # shellcheck disable=SC2086 # a list
    [ -z "$running" ] || systemctl stop $running
    # Attachments that remain after the daemon has stopped are in use, and nothing would serve them after the removal.
    if [ -n "$(find /run/plinth/attach -name '*.json' 2>/dev/null)" ]; then
        for unit in $running; do
            case $unit in
            # These would bring up devices that the administrator has taken down.
            plinth-volumes.* | plinth-drbd.*) ;;
            *) systemctl start "$unit" ;;
            esac
        done
        refuse "disks that it serves are mounted or open (see: plinth status): unmount them first"
    fi
    # shellcheck disable=SC2086
    ! command -v systemctl >/dev/null || systemctl --quiet disable $units plinth-drbd-disk@.service
    # The load balancer's programs and rules would stay active without health checks.
    [ ! -e /run/plinth/lvs.json ] || /usr/bin/plinth lvs withdraw || true
    /usr/sbin/plinth-names withdraw
}

removed() {
    # The daemon generates these files from /etc/plinth/disks, to keep udev and multipathd off its backing disks.
    rm -f /etc/udev/rules.d/61-plinth-disks.rules /etc/multipath/conf.d/plinth-disks.conf
    ! with_systemd || systemctl daemon-reload
}

# Removes, by name, the state that the daemons and commands wrote. Keeps data, and any files that others put there.
purged() {
    state=/var/lib/plinth
    rm -rf $state/cluster $state/csync2 $state/initiator $state/services $state/state $state/web /run/plinth /etc/plinth/disks*
    rm -rf $state/admin $state/nvme $state/pcsd $state/upgrade $state/usage
    rm -f $state/tgtd.* $state/gate.*.lock $state/lvs.json* $state/remotes.json* /etc/plinth/web-users /etc/plinth/web-users.spare*
    rm -f /etc/plinth/names /etc/plinth/full-paths
    rm -f $state/targetcli.json*
    rmdir /etc/rtslib-fb-target/backup /etc/rtslib-fb-target 2>/dev/null || true
    [ ! -d /etc/plinth/lvs ] || find /etc/plinth/lvs -maxdepth 1 -type l -delete
    # Disks outlive the package, and so do the reservations and fencing records for them. LUN serial numbers derive from instance-id.
    rmdir $state/witness $state/reservations $state/kept 2>/dev/null || true
    [ -d $state/reservations ] || rm -f $state/instance-id*
    rmdir $state /etc/plinth/lvs /etc/plinth 2>/dev/null || true
    if [ -d $state ]; then
        echo "plinth: keeping these files, because they contain data or control write access to disks:"
        find $state -mindepth 1 -maxdepth 1
    fi
    ! getent group plinth >/dev/null || groupdel plinth || true
}

