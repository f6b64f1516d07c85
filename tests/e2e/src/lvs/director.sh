#!/bin/sh
# A director for direct routing, in the style of a traditional init script with shell health checks.
VIP=10.1.0.77
RULES=$PLINTH_ROOT/etc/ipvsadm.rules
case "$1" in
start)
    set -e
    ip address add $VIP/32 broadcast $VIP dev eth0 label eth0:0
    echo 0 > /proc/sys/net/ipv4/ip_forward
    echo 1 > /proc/sys/net/ipv4/conf/all/send_redirects
    ipvsadm -C
    ipvsadm --set 30 5 60
    ipvsadm -A -t $VIP:http -s wrr
    for n in 1 2 3; do
        ipvsadm -a -t $VIP:80 -r 10.2.0.2$n -g -w $n
    done
    ;;
check)
    for rip in 10.2.0.21 10.2.0.22 10.2.0.23; do
        if curl --noproxy '*' -sf -m 20 -o /dev/null "http://$rip/"; then
            ipvsadm -L -n | grep -q "$rip:80" || ipvsadm -a -t $VIP:80 -r $rip:80 -g -w "${rip#10.2.0.2}"
        elif [ "$(ipvsadm -ln | grep -c "$rip:80")" -ne 0 ]; then
            ipvsadm -d -t $VIP:80 -r $rip:80
        fi
    done
    ;;
status) ipvsadm -ln --sort | awk '/^(TCP|UDP)/ { print $2 } /Route/ { print $2, $4, $5 }' ;;
save) ipvsadm-save -n > "$RULES" ;;
load) ipvsadm -C && ipvsadm-restore < "$RULES" ;;
stop) ipvsadm -C && ip address del $VIP/32 dev eth0 ;;
esac
