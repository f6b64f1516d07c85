# Helpers for both boots of the guest.
diagnostics() { plinth status || true; journalctl -b -u 'plinth*' -u 'srv-*' -n 60 --no-pager -o short-monotonic; }
fail() { echo "$*"; diagnostics 2>&1 | tail -n 90; echo "peer-failed: $*"; exit 1; }
trap 'fail "line $LINENO: $BASH_COMMAND: status $?"' ERR
wait_for() { for _ in $(seq 180); do eval "$1" && return; sleep 1; done; fail "timed out waiting for: $1"; }
pid() { systemctl show -P MainPID "$1"; }
lun() { echo "/dev/disk/by-path/ip-$portal-iscsi-$iqn-lun-$1"; }
mirrored() { [ "$(drbdadm cstate r0) $(drbdadm dstate r0)" = "Connected UpToDate/UpToDate" ]; }
served() { systemctl -q is-active web && ip -o address | grep -q ' 10.0.2.80/'; }

# Writes to each of these directories until `unload`. Each file is synced before its checksum is recorded.
load() {
  local dir
  rm -f /tmp/enough; writers=
  for dir; do
    (
      last=
      until [ -n "$last" ]; do
        [ ! -e /tmp/enough ] || last=1
        file=$dir/$RANDOM$SRANDOM
        head -c 20000 /dev/urandom | tee "$file" | sha256sum | { read -r sum _; sync "$file"; echo "$sum  $file" >>/root/sums; }
        sleep 1
      done
    ) &
    writers="$writers $!"
    wait_for "grep -qs '  $dir/' /root/sums"
  done
}
unload() {
  local writer
  touch /tmp/enough
  for writer in $writers; do wait_for "! kill -0 $writer 2>/dev/null"; wait "$writer" || fail "a writer has failed"; done
}
intact() {
  local dir
  echo 3 >/proc/sys/vm/drop_caches
  for dir; do grep "  $dir/" /root/sums | sha256sum -c --quiet || fail "files of $dir differ"; done
  none "$(dmesg | grep -i 'I/O error\|EXT4-fs error\|EXT4-fs.*recover' || true)"
}
