<?xml version="1.0"?>
<resource-agent name="IPaddr2" version="1.0">
  <version>1.1</version>
  <shortdesc lang="en">Virtual IPv4 or IPv6 address</shortdesc>
  <longdesc lang="en">Manages an address that moves with its service. The address is announced on its network, and its TCP connections are reset when it is removed from a node. Built into plinthd.</longdesc>
  <parameters>
    <parameter name="ip" required="1" unique="1">
      <shortdesc lang="en">IP address</shortdesc>
      <longdesc lang="en">The IPv4 or IPv6 address.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="nic">
      <shortdesc lang="en">Network interface</shortdesc>
      <longdesc lang="en">The interface to add the address to. Defaults to the interface that has an address in the same subnet.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="cidr_netmask">
      <shortdesc lang="en">Prefix length</shortdesc>
      <longdesc lang="en">The prefix length or netmask. Defaults to that of the interface's subnet.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="broadcast">
      <shortdesc lang="en">Broadcast address</shortdesc>
      <longdesc lang="en">The IPv4 broadcast address. If omitted or +, the last address of the subnet is used.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="iflabel">
      <shortdesc lang="en">Interface label</shortdesc>
      <longdesc lang="en">The label of an IPv4 address. It is appended to the interface name, after a colon.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="lease">
      <shortdesc lang="en">Remove the address if the daemon fails</shortdesc>
      <longdesc lang="en">If true, the kernel removes the address 3 seconds after plinthd dies, hangs or loses its cluster.</longdesc>
      <content type="boolean" default="false"/>
    </parameter>
    <parameter name="monitor_link">
      <shortdesc lang="en">Fail if the link has no carrier</shortdesc>
      <longdesc lang="en">If true, start and monitor fail while the interface has no carrier.</longdesc>
      <content type="boolean" default="false"/>
    </parameter>
    <parameter name="unique_clone_address">
      <shortdesc lang="en">Separate address for each clone instance</shortdesc>
      <longdesc lang="en">If true, each instance of a globally-unique clone adds its instance number to the address.</longdesc>
      <content type="boolean" default="false"/>
    </parameter>
    <parameter name="arp_count">
      <shortdesc lang="en">Number of initial announcements</shortdesc>
      <longdesc lang="en">The number of announcements to send at start. More follow after 1 and 5 seconds, and then every 30 seconds.</longdesc>
      <content type="integer" default="5"/>
    </parameter>
    <parameter name="arp_interval">
      <shortdesc lang="en">Interval between announcements (ms)</shortdesc>
      <longdesc lang="en">The interval between the initial announcements, in milliseconds. The effective minimum is about 250.</longdesc>
      <content type="integer" default="200"/>
    </parameter>
    <parameter name="noprefixroute">
      <shortdesc lang="en">Do not add a subnet route</shortdesc>
      <longdesc lang="en">If true, no route to the address's subnet is added.</longdesc>
      <content type="boolean" default="false"/>
    </parameter>
    <parameter name="preferred_lft">
      <shortdesc lang="en">Preferred lifetime</shortdesc>
      <longdesc lang="en">The preferred lifetime. If 0, an IPv6 address is not used as the source address of new connections.</longdesc>
      <content type="string" default="forever"/>
    </parameter>
    <parameter name="nodad">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: the agent never waits for IPv6 duplicate address detection.</longdesc>
      <content type="boolean" default="true"/>
    </parameter>
    <parameter name="arp_count_refresh">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: announcements are always repeated.</longdesc>
      <content type="integer"/>
    </parameter>
    <parameter name="arp_bg">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: a start never waits for announcements.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="arp_sender">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: plinthd sends the announcements itself.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="send_arp_opts">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: plinthd sends the announcements itself.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="flush_routes">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: the kernel drops an address's routes when the address is removed.</longdesc>
      <content type="boolean"/>
    </parameter>
  </parameters>
  <actions>
    <action name="start" timeout="20s"/>
    <action name="stop" timeout="20s"/>
    <action name="monitor" timeout="20s" interval="10s"/>
  </actions>
</resource-agent>
