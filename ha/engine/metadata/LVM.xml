<?xml version="1.0"?>
<resource-agent name="LVM" version="1.0">
  <version>1.1</version>
  <shortdesc lang="en">LVM volume group</shortdesc>
  <longdesc lang="en">Activates a volume group with Plinth's LVM commands. Built into plinthd.</longdesc>
  <parameters>
    <parameter name="volgrpname" required="1">
      <shortdesc lang="en">Volume group</shortdesc>
      <longdesc lang="en">The name of the volume group.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="exclusive">
      <shortdesc lang="en">Exclusive activation</shortdesc>
      <longdesc lang="en">If true, the group is activated with an exclusive lock. A group without cluster locking gets the tag instead.</longdesc>
      <content type="boolean" default="false"/>
    </parameter>
    <parameter name="tag">
      <shortdesc lang="en">Ownership tag</shortdesc>
      <longdesc lang="en">The tag for the exclusive activation of a group without cluster locking.</longdesc>
      <content type="string" default="pacemaker"/>
    </parameter>
    <parameter name="partial_activation">
      <shortdesc lang="en">Allow missing disks</shortdesc>
      <longdesc lang="en">If true, the group is activated even if some of its physical volumes are missing.</longdesc>
      <content type="boolean" default="false"/>
    </parameter>
  </parameters>
  <actions>
    <action name="start" timeout="30s"/>
    <action name="stop" timeout="30s"/>
    <action name="monitor" timeout="30s" interval="10s"/>
  </actions>
</resource-agent>
