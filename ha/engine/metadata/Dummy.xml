<?xml version="1.0"?>
<resource-agent name="Dummy" version="1.0">
  <version>1.1</version>
  <shortdesc lang="en">Placeholder resource</shortdesc>
  <longdesc lang="en">Does nothing except record whether it is running. Use it for tests and as an anchor for constraints. Built into plinthd.</longdesc>
  <parameters>
    <parameter name="state">
      <shortdesc lang="en">State file</shortdesc>
      <longdesc lang="en">The file that exists while the resource runs. Remove it to simulate a failure.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="fake">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: change it to test how the cluster applies a new parameter.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="passwd">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: change it to test how the cluster applies a new parameter.</longdesc>
      <content type="string"/>
    </parameter>
  </parameters>
  <actions>
    <action name="start" timeout="20s"/>
    <action name="stop" timeout="20s"/>
    <action name="monitor" timeout="20s" interval="10s"/>
  </actions>
</resource-agent>
