<?xml version="1.0"?>
<resource-agent name="Stateful" version="1.0">
  <version>1.1</version>
  <shortdesc lang="en">Placeholder resource with two roles</shortdesc>
  <longdesc lang="en">Does nothing except record its role. Use it to test promotable clones. Built into plinthd.</longdesc>
  <parameters>
    <parameter name="state">
      <shortdesc lang="en">State file</shortdesc>
      <longdesc lang="en">The file that exists while the resource runs. Remove it to simulate a failure.</longdesc>
      <content type="string"/>
    </parameter>
  </parameters>
  <actions>
    <action name="start" timeout="20s"/>
    <action name="stop" timeout="20s"/>
    <action name="promote" timeout="10s"/>
    <action name="demote" timeout="10s"/>
    <action name="monitor" timeout="20s" interval="10s" role="Promoted"/>
    <action name="monitor" timeout="20s" interval="11s" role="Unpromoted"/>
  </actions>
</resource-agent>
