#!/bin/sh
# A power switch that takes no time: the other machine, whose processes are dead already, leaves the network.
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
