#!/bin/sh
# Succeeds where the first and the last MiB of a disk are zeroes: whatever has a label or a file system says so there.
set -eu
name=$1 disk=$1
if [ ! -e "$name" ]; then
    disk=$(plinth attach --read-only "$name")
    trap 'plinth detach "$disk"' EXIT
fi
if [ -b "$disk" ]; then size=$(blockdev --getsize64 "$disk"); else size=$(stat -L -c %s "$disk"); fi
part=$((size < 1048576 ? size : 1048576))
if ! cmp -s -n "$part" "$disk" /dev/zero || ! cmp -s -n "$part" "$disk" /dev/zero $((size - part)); then
    echo "$name has something on it, and stays as it is. If that is of no use, fill its first and last MiB with zeroes." >&2
    exit 1
fi
