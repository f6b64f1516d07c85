#!/bin/sh
# Succeeds if a disk is all zeroes at its ends, at the powers of two where backups of signatures are, and at 256 places in between.
set -eu
name=$1 disk=$1
if [ ! -e "$name" ]; then
    disk=$(plinth attach --read-only "$name")
    trap 'plinth detach "$disk"' EXIT
fi
if [ -b "$disk" ]; then size=$(blockdev --getsize64 "$disk"); else size=$(stat -L -c %s "$disk"); fi
mib=1048576

check() {
    if ! cmp -s -n $((size - $1 < mib ? size - $1 : mib)) "$disk" /dev/zero "$1"; then
        echo "$name is not blank, and was left unchanged. If you do not need its data, erase it with blkdiscard --zeroout." >&2
        exit 1
    fi
}

check $((size < mib ? 0 : size - mib))

offset=$mib
while [ "$offset" -lt "$size" ]; do
    check "$offset"
    offset=$((offset * 2))
done

offset=0
while [ "$offset" -lt "$size" ]; do
    check "$offset"
    offset=$((offset + ((size - 1) / (256 * mib) + 1) * mib))
done
