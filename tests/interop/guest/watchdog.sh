# The daemon feeds softdog, and disarms it when it exits. If the daemon is frozen, softdog resets the guest.
modprobe softdog
state() { [ "$(cat /sys/class/watchdog/watchdog0/state)" = "$1" ]; }
start() {
  plinth plinthd -f --watchdog /dev/watchdog --watchdog-timeout 8 &>/tmp/plinthd.log &
  daemon=$!
  retry 120 plinth status >/dev/null
  state active || fail "the watchdog is not armed"
}

start
sleep 10
kill $daemon; wait $daemon
state inactive || fail "a clean shutdown left the watchdog armed"

start
kill -STOP $daemon
mark frozen
sleep 600
