# The kernel's own target (LIO), with a file-backed LUN, mutual CHAP, and the digests that the initiator requests.
for m in configfs target_core_mod target_core_file iscsi_target_mod; do modprobe "$m"; done
grep -q ' /sys/kernel/config ' /proc/mounts || mount -t configfs configfs /sys/kernel/config
mkdir -p /var/target/pr /disk
mount -t tmpfs -o "size=$((size + (16 << 20)))" disk /disk
truncate -s "$size" /disk/lun.img

core=/sys/kernel/config/target/core/fileio_0/disk
mkdir -p "$core"
echo "fd_dev_name=/disk/lun.img,fd_dev_size=$size" >"$core/control"
echo 1 >"$core/enable"
echo plinth-interop-lio >"$core/wwn/vpd_unit_serial"
for attribute in emulate_tpu emulate_tpws; do echo 1 >"$core/attrib/$attribute"; done

group=/sys/kernel/config/target/iscsi/$iqn/tpgt_1
mkdir -p "$group/lun/lun_1" "$group/np/0.0.0.0:3260"
ln -s "$core" "$group/lun/lun_1/disk"
for pair in generate_node_acls=1 cache_dynamic_acls=1 demo_mode_write_protect=0 authentication=1; do
  echo "${pair#*=}" >"$group/attrib/${pair%%=*}"
done
printf %s "$user" >"$group/auth/userid"
printf %s "$secret" >"$group/auth/password"
printf %s "$target_user" >"$group/auth/userid_mutual"
printf %s "$target_secret" >"$group/auth/password_mutual"
echo 1 >"$group/enable"
mark listening
await end
# Copy the kernel log to the console log.
dmesg | tail -n 30
