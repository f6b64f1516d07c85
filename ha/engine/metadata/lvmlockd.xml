<?xml version="1.0"?>
<resource-agent name="lvmlockd" version="1.0">
  <version>1.1</version>
  <shortdesc lang="en">Locking for shared volume groups</shortdesc>
  <longdesc lang="en">Does nothing, because plinthd locks shared volume groups on every cluster member. Volumes can be ordered after it. Built into plinthd.</longdesc>
  <parameters>
    <parameter name="pidfile">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: there is no lvmlockd process.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="socket_path">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: there is no lvmlockd process.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="syslog_priority">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: there is no lvmlockd process.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="adopt">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: there is no lvmlockd process.</longdesc>
      <content type="string"/>
    </parameter>
  </parameters>
  <actions>
    <action name="start" timeout="90s"/>
    <action name="stop" timeout="100s"/>
    <action name="monitor" timeout="90s" interval="30s"/>
  </actions>
</resource-agent>
