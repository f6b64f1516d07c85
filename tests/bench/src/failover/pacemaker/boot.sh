#!/bin/sh
# The init process of a simulated host with new mount, PID, IPC and UTS namespaces: boot.sh NAME PACKAGES HOME SHARED OTHER ADDRESS
# PACKAGES holds the unpacked packages, HOME the files that survive a crash, and SHARED the files that both hosts see.
# OTHER is the other host's network namespace.
set -eu
name=$1 packages=$2 home=$3 shared=$4 other=$5 address=$6

# This /proc is still the outer one.
read -r pid _ </proc/self/stat
echo "$pid" >"$home/pid"
hostname "$name"
ip address flush to "$address/32"
nft flush ruleset
ip link set eth0 up

new=$home/run
mount -t tmpfs -o mode=755 none "$new"
mkdir "$new/shared" "$new/lock" "$new/dev" "$new/resource-agents"
mount --bind "$shared" "$new/shared"
touch "$new/other"
mount --bind "$other" "$new/other"
for top in usr etc; do
    mkdir "$new/$top" "$new/$top.work"
    mount -t overlay -o "lowerdir=$packages/$top:/$top,upperdir=$new/$top,workdir=$new/$top.work" none "/$top"
done
if [ -d "$packages/lib" ]; then cp -a "$packages/lib/." /usr/lib; fi

# Do the work of the packages' maintainer scripts.
ln -sf xtables-nft-multi /usr/sbin/iptables
getent group haclient >/dev/null || echo 'haclient:x:64189:' >>/etc/group
getent passwd hacluster >/dev/null || echo 'hacluster:x:64189:64189::/var/lib/pacemaker:/usr/sbin/nologin' >>/etc/passwd
install -m 755 "$home/fence_bench" /usr/sbin
install -m 644 "$home/corosync.conf" /etc/corosync
if [ ! -d "$home/var" ]; then
    cp -a "$packages/var" "$home/var"
    ln -s /run "$home/var/run"
    ln -s /run/lock "$home/var/lock"
    install -m 600 "$home/cib.xml" "$home/var/lib/pacemaker/cib"
    chown -R hacluster:haclient "$home/var/lib/pacemaker" "$home/var/log/pacemaker"
fi

# Isolate the daemons from the real host: they cannot reach its sockets, watchdog or cgroups, and cannot reset it.
for device in null zero random urandom; do
    touch "$new/dev/$device"
    mount --bind "/dev/$device" "$new/dev/$device"
done
ln -s /proc/self/fd "$new/dev/fd"
mkdir -m 1777 "$new/dev/shm"
mount -n --rbind "$new/dev" /dev
mount -n --rbind "$new" /run
mount -n --bind "$home/var" /var
mount -n -t sysfs -o ro none /sys
mount -n -t proc none /proc
mount -n --bind -o ro /proc/sys /proc/sys
if [ -e /proc/sysrq-trigger ]; then mount -n --bind /dev/null /proc/sysrq-trigger; fi

cd /
tgtd -f &
# corosync returns once its daemon is ready.
corosync
pacemakerd &
touch /var/booted
wait
