#!/bin/sh
# Succeeds if the first and last MiB of a disk are all zeroes. Labels and file systems put their signatures there.
set -eu
name=$1 disk=$1
if [ ! -e "$name" ]; then
    disk=$(plinth attach --read-only "$name")
    trap 'plinth detach "$disk"' EXIT
fi
if [ -b "$disk" ]; then size=$(blockdev --getsize64 "$disk"); else size=$(stat -L -c %s "$disk"); fi
part=$((size < 1048576 ? size : 1048576))
if ! cmp -s -n "$part" "$disk" /dev/zero || ! cmp -s -n "$part" "$disk" /dev/zero $((size - part)); then
    echo "$name is not blank, and was left unchanged. If you do not need its data, fill its first and last MiB with zeroes." >&2
    exit 1
fi
