# Helpers for all package test scripts. The packages are in /job.
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin DEBIAN_FRONTEND=noninteractive LC_ALL=C
set +h
cd /job
ours() { local name; for name; do [ "$(command -v "$name")" -ef /usr/bin/plinth ] || fail "$name is not Plinth's"; done; }
theirs() {
  local name
  for name; do [ -x "$(command -v "$name")" ] && ! [ "$(command -v "$name")" -ef /usr/bin/plinth ] || fail "$name is not the stock tool"; done
}
mark() { echo "at $SECONDS s"; echo "peer-mark: $*"; }
none() { [ -z "$*" ] || fail "expected no output: $*"; }
# expect_output STATUS TEXT COMMAND...
expect_output() {
  local wanted=$1 text=$2 code=0; shift 2
  output=$("$@" 2>&1) || code=$?
  [ "$code" = "$wanted" ] && [[ $output == *"$text"* ]] || fail "$*: status $code, expected $wanted with '$text': $output"
}
no_trace() {
  none "$(find /etc /usr /var /run \( -path /var/log -o -path /var/cache -o -path /etc/iscsi -o -path /run/systemd -o -path /run/udev \
    -o -path /var/lib/plinth -o -path /etc/plinth \) -prune -o \( -name '*plinth*' -o -lname '*plinth*' \) -print)"
  none "$(find /usr/sbin /usr/local /etc/alternatives /usr/share/man/man8 -xtype l)"
}
