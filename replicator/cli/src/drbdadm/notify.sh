#!/bin/sh
# Replaces drbd-utils' notify-EVENT.sh [-l FACILITY] [RECIPIENT] if that package is not installed. $0 is the script's path.
recipient=root
while [ $# -gt 0 ]; do
    case $1 in
    -l | --logfacility) facility=$2 && shift ;;
    *) recipient=$1 ;;
    esac
    shift
done
event=${0##*/notify-}
subject="DRBD event ${event%.sh} on resource $DRBD_RESOURCE at $(uname -n)"
logger -t "${0##*/}" -p "${facility:-local5}.info" "$subject"
echo "$subject. The peer is ${DRBD_PEER:-unknown}. Run 'plinth replica explain $DRBD_RESOURCE' for details." |
    mail -s "$subject" "$recipient"
