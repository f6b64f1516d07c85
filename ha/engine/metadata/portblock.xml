<?xml version="1.0"?>
<resource-agent name="portblock" version="1.0">
  <version>1.1</version>
  <shortdesc lang="en">Blocks and unblocks ports</shortdesc>
  <longdesc lang="en">Drops the packets for a service's ports while the service starts or stops, so that clients retry instead of being refused. Put a resource with action=block before the address, and one with action=unblock after the server. Requires iptables or nft. Built into plinthd.</longdesc>
  <parameters>
    <parameter name="protocol" required="1">
      <shortdesc lang="en">Protocol</shortdesc>
      <longdesc lang="en">Either tcp or udp.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="portno" required="1">
      <shortdesc lang="en">Ports</shortdesc>
      <longdesc lang="en">A comma-separated list of ports and FIRST:LAST ranges.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="action" required="1">
      <shortdesc lang="en">Action</shortdesc>
      <longdesc lang="en">With block, a start blocks the ports and a stop unblocks them. With unblock, it is the reverse.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="ip">
      <shortdesc lang="en">Address</shortdesc>
      <longdesc lang="en">The local address or network whose ports are blocked.</longdesc>
      <content type="string" default="0.0.0.0/0"/>
    </parameter>
    <parameter name="direction">
      <shortdesc lang="en">Direction</shortdesc>
      <longdesc lang="en">The packets to drop: in, out or both.</longdesc>
      <content type="string" default="in"/>
    </parameter>
  </parameters>
  <actions>
    <action name="start" timeout="20s"/>
    <action name="stop" timeout="20s"/>
    <action name="monitor" timeout="10s" interval="10s"/>
  </actions>
</resource-agent>
