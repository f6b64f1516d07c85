<?xml version="1.0"?>
<resource-agent name="LVS" version="1.0">
  <version>1.1</version>
  <shortdesc lang="en">The load balancer is ready</shortdesc>
  <longdesc lang="en">Stands before the virtual addresses in their group. It starts once the director of its node has services, and the connections of the other directors; it fails where that director forwards nothing. The table itself is there on all nodes, all the time. Part of plinthd.</longdesc>
  <parameters/>
  <actions>
    <action name="start" timeout="40s"/>
    <action name="stop" timeout="20s"/>
    <action name="monitor" timeout="20s" interval="10s"/>
  </actions>
</resource-agent>
