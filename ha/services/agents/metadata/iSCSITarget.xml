<?xml version="1.0"?>
<resource-agent name="iSCSITarget" version="1.0">
  <version>1.1</version>
  <shortdesc lang="en">An iSCSI target</shortdesc>
  <longdesc lang="en">A target of plinthd that moves with its service. Initiators log in once all of its iSCSILogicalUnit resources run. Part of plinthd.</longdesc>
  <parameters>
    <parameter name="iqn" required="1" unique="1">
      <shortdesc lang="en">Its name</shortdesc>
      <longdesc lang="en">The iSCSI name of the target.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="portals">
      <shortdesc lang="en">Where it is reached</shortdesc>
      <longdesc lang="en">ADDRESS[:PORT][,GROUP], with blanks between them. A discovery names them, and the target is reached at no others. Without it, wherever plinthd listens. A clone needs an address of each of its nodes.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="allowed_initiators">
      <shortdesc lang="en">Who may log in</shortdesc>
      <longdesc lang="en">iSCSI names, addresses and networks, with blanks between them. With names and addresses, one of each has to match. Without it, everybody.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="incoming_username">
      <shortdesc lang="en">An account for CHAP</shortdesc>
      <longdesc lang="en">The name by which initiators prove who they are.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="incoming_password">
      <shortdesc lang="en">Its password</shortdesc>
      <longdesc lang="en">The password of incoming_username.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="incoming_accounts">
      <shortdesc lang="en">More accounts</shortdesc>
      <longdesc lang="en">USER=PASSWORD, with blanks between them.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="outgoing_username">
      <shortdesc lang="en">The account of the target</shortdesc>
      <longdesc lang="en">The name by which the target proves who it is, for mutual CHAP.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="outgoing_password">
      <shortdesc lang="en">Its password</shortdesc>
      <longdesc lang="en">The password of outgoing_username.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="additional_parameters">
      <shortdesc lang="en">iSCSI keys</shortdesc>
      <longdesc lang="en">NAME=VALUE as tgtadm takes them for a target, with blanks between them.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="tid" unique="1">
      <shortdesc lang="en">Its id</shortdesc>
      <longdesc lang="en">The number by which tgtadm shows it. Without it, a free one from 100001 on.</longdesc>
      <content type="integer"/>
    </parameter>
    <parameter name="implementation">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: the target is that of plinthd.</longdesc>
      <content type="string"/>
    </parameter>
  </parameters>
  <actions>
    <action name="start" timeout="20s"/>
    <action name="stop" timeout="60s"/>
    <action name="monitor" timeout="20s" interval="10s"/>
  </actions>
</resource-agent>
