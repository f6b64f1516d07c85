<?xml version="1.0"?>
<resource-agent name="controld" version="1.0">
  <version>1.1</version>
  <shortdesc lang="en">Lock manager (built into plinthd)</shortdesc>
  <longdesc lang="en">Does nothing, because the lock manager runs on every node whose plinthd is a cluster member. It exists so that configurations that order file systems and volumes after it keep working.</longdesc>
  <parameters>
    <parameter name="args">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: there is no dlm_controld process.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="daemon">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: there is no dlm_controld process.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="configdir">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: there is no dlm_controld process.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="allow_stonith_disabled">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: a failed node must always be fenced.</longdesc>
      <content type="string"/>
    </parameter>
  </parameters>
  <actions>
    <action name="start" timeout="90s"/>
    <action name="stop" timeout="100s"/>
    <action name="monitor" timeout="20s" interval="10s"/>
  </actions>
</resource-agent>
