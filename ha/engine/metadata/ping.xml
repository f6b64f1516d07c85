<?xml version="1.0"?>
<resource-agent name="ping" version="1.0">
  <version>1.1</version>
  <shortdesc lang="en">Node connectivity</shortdesc>
  <longdesc lang="en">Sets a node attribute to the number of hosts that reply to ping, times the multiplier. Run it as a clone, and use the attribute in a location rule. Built into plinthd.</longdesc>
  <parameters>
    <parameter name="host_list" required="1">
      <shortdesc lang="en">Hosts</shortdesc>
      <longdesc lang="en">A space-separated list of the hosts to ping.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="name">
      <shortdesc lang="en">Attribute name</shortdesc>
      <longdesc lang="en">The node attribute to set.</longdesc>
      <content type="string" default="pingd"/>
    </parameter>
    <parameter name="multiplier">
      <shortdesc lang="en">Multiplier</shortdesc>
      <longdesc lang="en">The number of points for each host that replies.</longdesc>
      <content type="integer" default="1"/>
    </parameter>
    <parameter name="dampen">
      <shortdesc lang="en">Dampening delay</shortdesc>
      <longdesc lang="en">How long the cluster waits for further changes before it acts on a new value.</longdesc>
      <content type="string" default="5s"/>
    </parameter>
    <parameter name="attempts">
      <shortdesc lang="en">Attempts</shortdesc>
      <longdesc lang="en">The number of requests sent to each host.</longdesc>
      <content type="integer" default="3"/>
    </parameter>
    <parameter name="timeout">
      <shortdesc lang="en">Timeout</shortdesc>
      <longdesc lang="en">How long to wait for a reply, in seconds.</longdesc>
      <content type="string" default="2"/>
    </parameter>
    <parameter name="options">
      <shortdesc lang="en">Options for ping</shortdesc>
      <longdesc lang="en">Further arguments for the ping program.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="failure_score">
      <shortdesc lang="en">Failure threshold</shortdesc>
      <longdesc lang="en">The resource fails if the value is lower than this.</longdesc>
      <content type="integer" default="0"/>
    </parameter>
    <parameter name="pidfile">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: the agent has no process of its own.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="use_fping">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: the agent always runs ping.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="debug">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: unreachable hosts are always logged at debug level.</longdesc>
      <content type="string"/>
    </parameter>
  </parameters>
  <actions>
    <action name="start" timeout="60s"/>
    <action name="stop" timeout="20s"/>
    <action name="monitor" timeout="60s" interval="10s"/>
  </actions>
</resource-agent>
