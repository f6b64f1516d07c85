<?xml version="1.0"?>
<resource-agent name="LVM-activate" version="1.0">
  <version>1.1</version>
  <shortdesc lang="en">LVM volume activation</shortdesc>
  <longdesc lang="en">Activates one or all logical volumes of a volume group with Plinth's lvm commands. A volume group with a missing disk is rejected, and is never repaired. Built into plinthd.</longdesc>
  <parameters>
    <parameter name="vgname" required="1">
      <shortdesc lang="en">Volume group name</shortdesc>
      <longdesc lang="en">The name of the volume group.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="lvname">
      <shortdesc lang="en">Logical volume name</shortdesc>
      <longdesc lang="en">The logical volume to activate. Defaults to all volumes in the volume group.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="vg_access_mode" required="1">
      <shortdesc lang="en">Volume group access mode</shortdesc>
      <longdesc lang="en">The mechanism that protects the volume group from other nodes: lvmlockd, clvmd, system_id or tagging. It must match the volume group's configuration.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="activation_mode">
      <shortdesc lang="en">Activation mode</shortdesc>
      <longdesc lang="en">Either exclusive or shared. Shared activation requires lvmlockd or clvmd.</longdesc>
      <content type="string" default="exclusive"/>
    </parameter>
    <parameter name="tag">
      <shortdesc lang="en">Ownership tag</shortdesc>
      <longdesc lang="en">In tagging mode, the tag that is set on the volume group while it is active.</longdesc>
      <content type="string" default="pacemaker"/>
    </parameter>
    <parameter name="partial_activation">
      <shortdesc lang="en">Activate despite missing disks</shortdesc>
      <longdesc lang="en">If true, the usable volumes of a volume group with missing disks are activated.</longdesc>
      <content type="boolean" default="false"/>
    </parameter>
  </parameters>
  <actions>
    <action name="start" timeout="90s"/>
    <action name="stop" timeout="90s"/>
    <action name="monitor" timeout="90s" interval="30s"/>
  </actions>
</resource-agent>
