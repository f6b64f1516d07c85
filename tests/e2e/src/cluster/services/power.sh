#!/bin/sh
# A power switch that kills the node's daemon and deletes its /run. Only the test powers a node on again.
all=@ALL@
while IFS== read -r key value; do
    case $key in action) action=$value ;; port) node=$value ;; esac
done
[ "$action" = off ] || exit 0
if [ -f "$all/faults/switch" ]; then
    echo "stuck - $node" >> "$all/journal"
    exit 1
fi
root=$all/$node/root
pid=$(cat "$root/run/plinth/plinthd.pid")
while grep -qs "$root" "/proc/$pid/environ"; do kill -9 "$pid"; sleep 0.01; done
rm -rf "$root/run"
echo "off - $node" >> "$all/journal"
