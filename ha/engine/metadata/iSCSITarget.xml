<?xml version="1.0"?>
<resource-agent name="iSCSITarget" version="1.0">
  <version>1.1</version>
  <shortdesc lang="en">iSCSI target</shortdesc>
  <longdesc lang="en">Manages a plinthd target that moves with its service. Initiators can log in once all of its iSCSILogicalUnit resources are running. Built into plinthd.</longdesc>
  <parameters>
    <parameter name="iqn" required="1" unique="1">
      <shortdesc lang="en">Target IQN</shortdesc>
      <longdesc lang="en">The iSCSI name of the target.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="portals">
      <shortdesc lang="en">Portals</shortdesc>
      <longdesc lang="en">A space-separated list of ADDRESS[:PORT][,GROUP]. Discovery reports these portals, and the target is reachable only through them. Defaults to all addresses on which plinthd listens. A clone needs an address on each of its nodes.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="allowed_initiators">
      <shortdesc lang="en">Allowed initiators</shortdesc>
      <longdesc lang="en">A space-separated list of iSCSI names, addresses and networks. If it contains both names and addresses, an initiator must match one of each. By default, all initiators may log in.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="incoming_username">
      <shortdesc lang="en">Incoming CHAP user name</shortdesc>
      <longdesc lang="en">The user name with which initiators authenticate.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="incoming_password">
      <shortdesc lang="en">Incoming CHAP password</shortdesc>
      <longdesc lang="en">The password for incoming_username.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="incoming_accounts">
      <shortdesc lang="en">Additional CHAP accounts</shortdesc>
      <longdesc lang="en">A space-separated list of USER=PASSWORD.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="outgoing_username">
      <shortdesc lang="en">Outgoing CHAP user name</shortdesc>
      <longdesc lang="en">The user name with which the target authenticates, for mutual CHAP.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="outgoing_password">
      <shortdesc lang="en">Outgoing CHAP password</shortdesc>
      <longdesc lang="en">The password for outgoing_username.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="additional_parameters">
      <shortdesc lang="en">Additional iSCSI parameters</shortdesc>
      <longdesc lang="en">A space-separated list of the NAME=VALUE parameters that tgtadm accepts for a target.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="tid" unique="1">
      <shortdesc lang="en">Target ID</shortdesc>
      <longdesc lang="en">The target ID that tgtadm shows. Defaults to a free ID of 100001 or higher.</longdesc>
      <content type="integer"/>
    </parameter>
    <parameter name="implementation">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: plinthd's own target is always used.</longdesc>
      <content type="string"/>
    </parameter>
  </parameters>
  <actions>
    <action name="start" timeout="20s"/>
    <action name="stop" timeout="60s"/>
    <action name="monitor" timeout="20s" interval="10s"/>
  </actions>
</resource-agent>
