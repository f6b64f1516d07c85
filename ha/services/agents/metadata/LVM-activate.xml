<?xml version="1.0"?>
<resource-agent name="LVM-activate" version="1.0">
  <version>1.1</version>
  <shortdesc lang="en">The volumes of a group</shortdesc>
  <longdesc lang="en">Activates the volumes of a group, or one of them, with Plinth's lvm commands. A group with a missing disk is refused, and never repaired. Part of plinthd.</longdesc>
  <parameters>
    <parameter name="vgname" required="1">
      <shortdesc lang="en">The volume group</shortdesc>
      <longdesc lang="en">The volume group.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="lvname">
      <shortdesc lang="en">One volume</shortdesc>
      <longdesc lang="en">One volume of it. Without it, all.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="vg_access_mode" required="1">
      <shortdesc lang="en">How other nodes are kept out</shortdesc>
      <longdesc lang="en">How other nodes are kept out: lvmlockd, clvmd, system_id or tagging. It has to fit the group.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="activation_mode">
      <shortdesc lang="en">exclusive or shared</shortdesc>
      <longdesc lang="en">exclusive, or with lvmlockd and clvmd also shared.</longdesc>
      <content type="string" default="exclusive"/>
    </parameter>
    <parameter name="tag">
      <shortdesc lang="en">The tag</shortdesc>
      <longdesc lang="en">With tagging: the tag that the group has while it is active.</longdesc>
      <content type="string" default="pacemaker"/>
    </parameter>
    <parameter name="partial_activation">
      <shortdesc lang="en">Start with missing disks</shortdesc>
      <longdesc lang="en">Activates what can be used of a group with missing disks.</longdesc>
      <content type="boolean" default="false"/>
    </parameter>
  </parameters>
  <actions>
    <action name="start" timeout="90s"/>
    <action name="stop" timeout="90s"/>
    <action name="monitor" timeout="90s" interval="30s"/>
  </actions>
</resource-agent>
