#!/bin/sh
# The agents of the transcripts, selected by the name of this file. They only print their metadata.
name=${0##*/}
case "$name ${1:-$(cat)}" in *meta-data* | *metadata*) ;; *) exit 0 ;; esac
parameter() {
    echo "<parameter name='$1' $2><longdesc lang='en'>The $1 of it.</longdesc><shortdesc lang='en'>Its $1</shortdesc><content $3/></parameter>"
}
echo "<?xml version='1.0'?><resource-agent name='$name'><version>1.0</version>"
echo "<longdesc lang='en'>It stands for a real agent.</longdesc><shortdesc lang='en'>A stand-in</shortdesc><parameters>"
case $name in
Thing)
    parameter name "required='1' unique='1'" "type='string'"
    parameter note "" "type='string'"
    parameter size "" "type='integer' default='1'"
    ;;
fence_plinth)
    parameter ipaddr "required='1'" "type='string'"
    parameter initiator "" "type='string'"
    ;;
*) parameter state "" "type='string'" ;;
esac
echo "</parameters><actions>"
case $name in
fence_plinth) echo "<action name='on'/><action name='off'/><action name='reboot'/><action name='metadata'/>" ;;
Pair)
    echo "<action name='start' timeout='20s'/><action name='stop' timeout='20s'/><action name='promote' timeout='10s'/><action name='demote' timeout='10s'/>"
    echo "<action name='monitor' timeout='20s' interval='10s' role='Promoted'/><action name='monitor' timeout='20s' interval='11s' role='Unpromoted'/>"
    ;;
*) echo "<action name='start' timeout='20s'/><action name='stop' timeout='20s'/><action name='monitor' timeout='20s' interval='10s' depth='0'/><action name='meta-data' timeout='5s'/>" ;;
esac
echo "</actions></resource-agent>"
