# Sets up a demo host in new namespaces, and becomes its init process. The outer host's programs are mounted read-only.
set -eu
root=$1 name=$2 program=$3
# The outer host's /proc is still mounted, so it shows this process's PID on the outer host.
read -r pid _ </proc/self/stat
echo "$pid"
umask 022
cd "$root"

if [ ! -d etc ]; then
    mkdir -p dev etc mnt proc root run sbin srv sys tmp usr var/lib var/log var/tmp .local/bin .local/sbin
    chmod 1777 tmp var/tmp
    for file in alternatives bash.bashrc group ld.so.cache localtime mime.types os-release passwd profile protocols services; do
        if [ -d "/etc/$file" ]; then cp -RP "/etc/$file" etc; elif [ -e "/etc/$file" ]; then cp "/etc/$file" etc; fi
    done
    echo "$name" >etc/hostname
    echo 'hosts: files' >etc/nsswitch.conf
    ln -s /proc/self/mounts etc/mtab
    ln -s /run var/run
    ln -s /run/lock var/lock
    # mount(8) looks for its helpers only in /sbin.
    ln -s /usr/sbin/* sbin
    for helper in mount.gfs2 mount.fuse.gfs2 umount.fuse.gfs2; do ln -sf /usr/local/bin/plinth "sbin/$helper"; done
    : >.local/bin/plinth
fi

mount --bind "$root" "$root"
mount -o remount,bind,exec "$root"
cd "$root"
for dir in usr bin lib lib32 lib64; do
    if [ -L "/$dir" ]; then
        [ -L "$dir" ] || cp -P "/$dir" .
    elif [ -d "/$dir" ]; then
        mkdir -p "$dir"
        mount --bind -o ro "/$dir" "$dir"
    fi
done
mount --bind .local usr/local
mount --bind -o ro "$program" usr/local/bin/plinth
mount -t proc proc proc
mount -t sysfs -o ro sysfs sys
mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs -o mode=755 tmpfs dev
mkdir dev/net dev/pts dev/shm run/lock run/host
# Copy only character devices, so that the demo host sees none of the outer host's disks.
cp -aL /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty /dev/fuse dev
cp -aL /dev/net/tun dev/net
[ ! -e /dev/loop-control ] || cp -aL /dev/loop-control dev
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
ln -s fd/0 dev/stdin
ln -s fd/1 dev/stdout
ln -s fd/2 dev/stderr
echo "$name" >proc/sys/kernel/hostname

pivot_root . run/host
cd /
umount -l /run/host
rmdir /run/host
[ -e /usr/local/sbin/plinthd ] || PATH= /usr/local/bin/plinth links /usr/local/sbin >/dev/null
exec /usr/local/bin/plinth demo-init
