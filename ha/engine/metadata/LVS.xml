<?xml version="1.0"?>
<resource-agent name="LVS" version="1.0">
  <version>1.1</version>
  <shortdesc lang="en">Load balancer readiness</shortdesc>
  <longdesc lang="en">Place this resource before the virtual addresses in their group. It starts once the node's director has virtual services and has received the connections of the other directors. It fails if that director is not forwarding. The table itself is always present on all nodes. Built into plinthd.</longdesc>
  <parameters/>
  <actions>
    <action name="start" timeout="40s"/>
    <action name="stop" timeout="20s"/>
    <action name="monitor" timeout="20s" interval="10s"/>
  </actions>
</resource-agent>
