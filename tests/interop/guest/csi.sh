# A Kubernetes node with open-iscsi, udev and multipathd. Both services of the CSI driver run here, each with its own connection to the API.
# A slow guest must not lose a path by itself.
sed -i 's/\(noop_out_[a-z]*\) = 5/\1 = 15/' /etc/iscsi/iscsid.conf
start_initiator
for m in dm_mod dm_multipath dm_service_time scsi_dh_alua; do modprobe "$m"; done

mkdir -p /etc/udev/rules.d /etc/multipath/conf.d
cat >/etc/udev/rules.d/60-disks.rules <<'RULES'
ACTION!="remove", SUBSYSTEM=="block", KERNEL=="sd*", IMPORT{program}="/sbin/scsi_id --export --whitelisted -d $devnode"
ENV{DM_COOKIE}=="?*", RUN+="/sbin/dmsetup udevcomplete $env{DM_COOKIE}"
RULES
systemd-udevd --daemon &>/tmp/udevd.log

# With `queue`, only the driver can end the I/O of a detached volume.
sed 's/no_path_retry .*/no_path_retry queue/' <<<"$multipath_conf" >/etc/multipath/conf.d/plinth.conf
printf 'defaults {\n polling_interval 1\n}\n' >/etc/multipath.conf
multipathd -d &>/tmp/multipathd.log &

# serve NAME API_PORT TOKEN PORT OPTION...
# The requests have no secrets, so the node logs in with one that is derived from this.
echo -n the-default-secret >/tmp/chap-secret
serve() {
  echo "$3" >"/tmp/$1.token"
  socat "TCP-LISTEN:$2,fork" "TCP:$host:$2" 2>/dev/null &
  plinth csi --endpoint "/run/$1.sock" --api "http://127.0.0.1:$2" --token-file "/tmp/$1.token" --multipath \
    --chap-secret-file /tmp/chap-secret "${@:5}" 2>&1 | tee "/tmp/$1.log" &
  retry 120 test -S "/run/$1.sock"
  socat "TCP-LISTEN:$4,fork" "UNIX:/run/$1.sock" &
}
serve controller "$api_port" "$admin_token" "$controller_port"
serve node "$relay_port" "$node_token" "$node_port" --node worker --release-interval 2

has_paths() { [ "$(dmsetup status --target multipath | grep -oE '[0-9]+:[0-9]+ A' | wc -l)" = "$1" ]; }
has_no_devices() { ! ls /sys/block | grep -qE '^(sd|dm-)'; }
# start_write FILE: `wait $writer` returns its result.
start_write() {
  dd if=/dev/urandom of="$1" bs=64k count=4 conv=fsync &>/dev/null &
  writer=$!
}
