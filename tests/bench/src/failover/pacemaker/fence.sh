#!/bin/sh
# A fence agent that succeeds immediately. The other host's processes are already dead, so it only takes that host's link down.
action=$(sed -n 's/^action=//p')
case $action in
off | reboot) exec nsenter --net=/run/other ip link set eth0 down ;;
monitor) ;;
metadata)
    echo '<resource-agent name="fence_bench"><parameters><parameter name="action"/><parameter name="port"/></parameters>'
    echo '<actions><action name="off"/><action name="reboot"/><action name="monitor"/><action name="metadata"/></actions></resource-agent>'
    ;;
*) exit 1 ;;
esac
