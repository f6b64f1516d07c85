<?xml version="1.0"?>
<resource-agent name="clvm" version="1.0">
  <version>1.1</version>
  <shortdesc lang="en">Clustered volume groups</shortdesc>
  <longdesc lang="en">Activates the clustered volume groups on this node. It starts no daemon, because plinthd does the locking. The volumes stay active after a stop. Built into plinthd.</longdesc>
  <parameters>
    <parameter name="activate_vgs">
      <shortdesc lang="en">Activate the volume groups</shortdesc>
      <longdesc lang="en">If true, a start runs vgchange -aay on all clustered volume groups.</longdesc>
      <content type="boolean" default="true"/>
    </parameter>
    <parameter name="with_cmirrord">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: there are no clvmd and cmirrord processes.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="daemon_options">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: there are no clvmd and cmirrord processes.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="exclusive">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: there are no clvmd and cmirrord processes.</longdesc>
      <content type="string"/>
    </parameter>
  </parameters>
  <actions>
    <action name="start" timeout="90s"/>
    <action name="stop" timeout="90s"/>
    <action name="monitor" timeout="90s" interval="30s"/>
  </actions>
</resource-agent>
