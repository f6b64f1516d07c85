<?xml version="1.0"?>
<resource-agent name="pool" version="1.0">
  <version>1.1</version>
  <shortdesc lang="en">Storage pool</shortdesc>
  <longdesc lang="en">Serves the volumes of a storage pool through its iSCSI target. Create this resource with `plinth pool create`. Built into plinthd.</longdesc>
  <parameters>
    <parameter name="pool" required="1">
      <shortdesc lang="en">The pool's name</shortdesc>
      <content type="string"/>
    </parameter>
    <parameter name="device" required="1">
      <shortdesc lang="en">The replicated device, such as /dev/drbd0, or the shared disk</shortdesc>
      <content type="string"/>
    </parameter>
    <parameter name="iqn" required="1">
      <shortdesc lang="en">The target's name</shortdesc>
      <content type="string"/>
    </parameter>
    <parameter name="portals" required="1">
      <shortdesc lang="en">The floating addresses, as ADDRESS[:PORT], separated by spaces</shortdesc>
      <content type="string"/>
    </parameter>
    <parameter name="uuid">
      <shortdesc lang="en">The pool's UUID, if and only if the device is a shared disk</shortdesc>
      <content type="string"/>
    </parameter>
    <parameter name="node_addresses">
      <shortdesc lang="en">Also accept logins at the serving node's own addresses</shortdesc>
      <content type="boolean" default="false"/>
    </parameter>
  </parameters>
  <actions>
    <action name="start" timeout="60s"/>
    <action name="stop" timeout="60s"/>
    <action name="monitor" timeout="20s" interval="2s"/>
  </actions>
</resource-agent>
