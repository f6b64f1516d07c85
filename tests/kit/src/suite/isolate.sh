# Process 1 of a test's namespaces. Arguments: the host's temporary directory, then the test program and its arguments.
temporary=$1
shift
PATH=$PATH:/usr/sbin:/sbin

# This mount namespace began as a copy of the host's. The copies would keep other tests' file systems and network namespaces alive.
# A mount can be gone already, or have been detached together with its parent.
while read -r _ _ _ _ mounted _; do
    case $1 in "$mounted"/*) continue ;; esac
    case $mounted in "$temporary"/* | /run/netns/*) umount --lazy --no-canonicalize --internal-only "$mounted" 2>/dev/null || true ;; esac
done <<END
$(cat /proc/self/mountinfo)
END

# Package downloads need the resolver's configuration, which may be a link into /run.
resolver=$(readlink -m /etc/resolv.conf)
resolver_text=$(cat /etc/resolv.conf 2>/dev/null || true)
mount -t tmpfs -o mode=755 tmpfs /run
mount -t tmpfs tmpfs /dev/shm
mkdir -m 1777 /run/lock
case $resolver in /run/*) mkdir -p "${resolver%/*}" && printf '%s\n' "$resolver_text" >"$resolver" ;; esac
touch /run/host-network
mount --bind /proc/1/ns/net /run/host-network

# The shell stays, to reap orphans. When it exits, the kernel kills every process that is left.
unshare --net sh -ec 'ip link set lo up; exec "$@"' sh "$@"
exit
