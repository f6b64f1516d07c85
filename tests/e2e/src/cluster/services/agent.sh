#!/bin/sh
# Acts as an OCF agent, an init script and systemctl. A file in the node's /run marks a running resource, and each change is
# recorded in the journal. A resource counts as running from the beginning of its start to the end of its stop.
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
