#!/bin/sh
# An OCF agent, an init script and systemctl in one. What runs is a file below the node's /run, and each change goes into the
# journal: from the beginning of a start to the end of a stop, a resource counts as running.
home=${PLINTH_ROOT%/root}
node=${home##*/}
all=${home%/*}
name=${OCF_RESKEY_name:-$OCF_RESOURCE_INSTANCE}
case $0 in */systemctl) for name; do name=${name%.service}; done ;; esac
runs=$PLINTH_ROOT/run/runs-$name
fault=$all/faults/$name.$node.$1
note() { echo "$1 $name $node $OCF_RESKEY_value" >> "$all/journal"; }
if [ "$1" = start ]; then note up; fi
if [ -f "$fault" ]; then . "$fault"; fi
case $1 in
start) : > "$runs" ;;
stop) rm -f "$runs"; note down ;;
monitor) [ -f "$runs" ] || exit 7 ;;
status) [ -f "$runs" ] || exit 3 ;;
show)
    echo LoadState=loaded; echo UnitFileState=enabled
    if [ -f "$runs" ]; then echo ActiveState=active; else echo ActiveState=inactive; fi ;;
*) exit 3 ;;
esac
