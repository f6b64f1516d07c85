# Loads the DRBD module and writes the host's configuration. The shell that follows runs the host's commands.
for m in virtio_blk drbd ext4; do modprobe "$m" || fail "no module $m"; done
printf %s "$configuration" >/etc/drbd.conf
states() { local lines; mapfile -t lines </proc/drbd; printf '%s\n' "${lines[@]}"; }
