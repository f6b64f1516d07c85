<?xml version="1.0"?>
<resource-agent name="IPaddr2" version="1.0">
  <version>1.1</version>
  <shortdesc lang="en">A virtual IPv4 or IPv6 address</shortdesc>
  <longdesc lang="en">An address that moves with its service. It is announced to its network, and its TCP connections are reset when it leaves. Part of plinthd.</longdesc>
  <parameters>
    <parameter name="ip" required="1" unique="1">
      <shortdesc lang="en">The address</shortdesc>
      <longdesc lang="en">The address, IPv4 or IPv6.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="nic">
      <shortdesc lang="en">Its interface</shortdesc>
      <longdesc lang="en">The interface. Without it, the one that has an address of the same subnet.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="cidr_netmask">
      <shortdesc lang="en">Its prefix</shortdesc>
      <longdesc lang="en">The length of the prefix, or a netmask. Without it, that of the interface's subnet.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="broadcast">
      <shortdesc lang="en">The broadcast address</shortdesc>
      <longdesc lang="en">The broadcast address, of IPv4. Without it, or with +, the last one of the subnet.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="iflabel">
      <shortdesc lang="en">Its label</shortdesc>
      <longdesc lang="en">What follows the name of the interface and a colon in the label of an IPv4 address.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="lease">
      <shortdesc lang="en">It goes with the daemon</shortdesc>
      <longdesc lang="en">The kernel takes the address away 3 seconds after plinthd has died, hung or lost its cluster.</longdesc>
      <content type="boolean" default="false"/>
    </parameter>
    <parameter name="monitor_link">
      <shortdesc lang="en">A link without carrier is a failure</shortdesc>
      <longdesc lang="en">Start and monitor fail while the interface has no carrier.</longdesc>
      <content type="boolean" default="false"/>
    </parameter>
    <parameter name="unique_clone_address">
      <shortdesc lang="en">An address for each instance</shortdesc>
      <longdesc lang="en">Each instance of a globally-unique clone adds its number to the address.</longdesc>
      <content type="boolean" default="false"/>
    </parameter>
    <parameter name="arp_count">
      <shortdesc lang="en">Announcements at a start</shortdesc>
      <longdesc lang="en">How many announcements are made at first. More follow after 1 and 5 seconds, and every 30 seconds.</longdesc>
      <content type="integer" default="5"/>
    </parameter>
    <parameter name="arp_interval">
      <shortdesc lang="en">Milliseconds between them</shortdesc>
      <longdesc lang="en">Milliseconds between the first announcements; about 250 at least.</longdesc>
      <content type="integer" default="200"/>
    </parameter>
    <parameter name="noprefixroute">
      <shortdesc lang="en">No route to its subnet</shortdesc>
      <longdesc lang="en">The address brings no route to its subnet.</longdesc>
      <content type="boolean" default="false"/>
    </parameter>
    <parameter name="preferred_lft">
      <shortdesc lang="en">Preferred lifetime</shortdesc>
      <longdesc lang="en">With 0, an IPv6 address is not chosen as the source of new connections.</longdesc>
      <content type="string" default="forever"/>
    </parameter>
    <parameter name="nodad">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: duplicates of an IPv6 address are never waited for.</longdesc>
      <content type="boolean" default="true"/>
    </parameter>
    <parameter name="arp_count_refresh">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: announcements are repeated anyway.</longdesc>
      <content type="integer"/>
    </parameter>
    <parameter name="arp_bg">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: a start never waits for announcements.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="arp_sender">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: plinthd sends them.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="send_arp_opts">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: plinthd sends them.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="flush_routes">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: the kernel forgets the routes of an address that goes.</longdesc>
      <content type="boolean"/>
    </parameter>
  </parameters>
  <actions>
    <action name="start" timeout="20s"/>
    <action name="stop" timeout="20s"/>
    <action name="monitor" timeout="20s" interval="10s"/>
  </actions>
</resource-agent>
