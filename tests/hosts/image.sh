# shellcheck shell=bash
# Builds the Debian root file system that the containers share. It is cached until this file or the Debian release changes.

TOOLS=(iproute2 mmdebstrap openssh-client qemu-block-extra qemu-utils systemd-container)
IMAGE_PACKAGES=systemd-sysv,dbus,iproute2,kmod,nftables,open-iscsi,openssh-server

release=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
image=${XDG_CACHE_HOME:-$HOME/.cache}/plinth/hosts-$release-$(sha256sum <"${BASH_SOURCE[0]}" | head -c 12)

install_tools() {
    [[ $(dpkg-query --show --showformat '${db:Status-Status}\n' "${TOOLS[@]}" 2>&1 | sort -u) != installed ]] || return 0
    apt-get update -qq
    apt-get -o DPkg::Lock::Timeout=120 install -y -qq --no-install-recommends "${TOOLS[@]}"
}

# shellcheck disable=SC2016 # apt expands the field
debian_mirror() {
    apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' "Codename: $release" | sed -n 1p
}

# shellcheck disable=SC2016 # mmdebstrap passes the root to its hooks as $1
bootstrap() {
    [[ -n $(debian_mirror) ]] || apt-get update -qq
    [[ -n $(debian_mirror) ]] || fail "apt has no source for Debian $release"
    unshare --mount --pid --mount-proc --kill-child mmdebstrap --mode=root --variant=apt --include="$IMAGE_PACKAGES" \
        --aptopt="$(apt-config dump Acquire::http Acquire::https) Acquire::Retries 3;" \
        --dpkgopt=force-unsafe-io --dpkgopt='path-exclude=/usr/share/locale/*' \
        --customize-hook='cd "$1/root" && APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get download open-iscsi' \
        "$release" "$1" "deb $(debian_mirror) $release main"
}

configure_image() {
    local root=$1
    rm -f "$root"/etc/{hostname,resolv.conf,apt/sources.list} "$root/var/lib/dbus/machine-id"
    echo 'Dpkg::Use-Pty false;' >"$root/etc/apt/apt.conf.d/no-progress"
    : >"$root/etc/machine-id"
    systemctl --quiet --root "$root" mask timers.target console-getty.service systemd-logind.service

    install -d -m 700 "$root/root/.ssh"
    ssh-keygen -q -t ed25519 -N '' -f "$root/root/.ssh/id_ed25519"
    cp "$root"/root/.ssh/{id_ed25519.pub,authorized_keys}
    sed 's/^/* /' "$root/etc/ssh/ssh_host_ed25519_key.pub" >"$root/etc/ssh/ssh_known_hosts"
    # The default key exchange would dominate the CPU time of each login.
    echo 'KexAlgorithms curve25519-sha256' >"$root/etc/ssh/sshd_config.d/tests.conf"
}

ensure_image() (
    mkdir -p "${image%/*}"
    exec 9>"$image.lock"
    flock 9
    [[ ! -d $image ]] || exit 0
    rm -rf --one-file-system "$image.partial"
    bootstrap "$image.partial"
    configure_image "$image.partial"
    mv "$image.partial" "$image"
)
