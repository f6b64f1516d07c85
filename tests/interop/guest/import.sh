# Starts the kernel's initiator and its target, which is still unconfigured.
for m in configfs target_core_mod target_core_file iscsi_target_mod; do modprobe "$m"; done
grep -q ' /sys/kernel/config ' /proc/mounts || mount -t configfs configfs /sys/kernel/config
mkdir -p /var/target/pr /srv /etc/iscsi/ifaces
ip link set lo up
start_initiator

# see PORTAL TARGET INITIATOR [KEY=VALUE...]: prints each disk's identifiers on one line, or "refused" if the login fails.
see() {
  local at=(-m node -p "$1" -T "$2" -I "${3##*:}") changes=() pair unit file value
  printf 'iface.transport_name = tcp\niface.initiatorname = %s\n' "$3" >"/etc/iscsi/ifaces/${3##*:}"
  for pair in "${@:4}"; do changes+=(-n "node.session.auth.${pair%%=*}" -v "${pair#*=}"); done
  for pair in login_timeout=120 noop_out_interval=0; do changes+=(-n "node.conn[0].timeo.${pair%=*}" -v "${pair#*=}"); done
  iscsiadm "${at[@]}" -o new >/dev/null && iscsiadm "${at[@]}" -o update "${changes[@]}" -n node.session.scan -v manual >/dev/null || return
  iscsiadm "${at[@]}" --login &>/dev/null || { echo "refused: $?"; return; }
  for file in /sys/class/scsi_host/*/scan; do echo '- - -' >"$file"; done
  for unit in /sys/class/scsi_device/*/device; do
    [ "$(<"$unit/type")" = 0 ] || continue
    retry 60 compgen -G "$unit/block/*/holders" >/dev/null
    value=${unit%/device}
    echo -n "LUN ${value##*:}"
    for file in "$unit"/{wwid,vendor,model,rev} "$unit"/block/*/{ro,size,queue/logical_block_size}; do
      read -r value <"$file"
      echo -n " ${file##*/}=$value"
    done
    echo " serial=$(tail -c +5 "$unit/vpd_pg80" | tr -d ' \0')"
  done
  iscsiadm "${at[@]}" --logout >/dev/null
}
