<?xml version="1.0"?>
<resource-agent name="iSCSILogicalUnit" version="1.0">
  <version>1.1</version>
  <shortdesc lang="en">A disk of an iSCSI target</shortdesc>
  <longdesc lang="en">A logical unit of an iSCSITarget resource. Its identity and its reservations are the same on whichever node it runs. Part of plinthd.</longdesc>
  <parameters>
    <parameter name="target_iqn" required="1">
      <shortdesc lang="en">Its target</shortdesc>
      <longdesc lang="en">The iSCSI name of the target.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="lun" required="1">
      <shortdesc lang="en">Its number</shortdesc>
      <longdesc lang="en">The logical unit number, from 1 on.</longdesc>
      <content type="integer"/>
    </parameter>
    <parameter name="path" required="1">
      <shortdesc lang="en">What stands behind it</shortdesc>
      <longdesc lang="en">A replicated device (/dev/drbd0), a logical volume, a disk or a file.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="scsi_sn" unique="1">
      <shortdesc lang="en">Its serial number</shortdesc>
      <longdesc lang="en">Without it, one that follows from the name of the target and the number.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="scsi_id" unique="1">
      <shortdesc lang="en">Its SCSI id</shortdesc>
      <longdesc lang="en">What its NAA id is made of, too. Without it, one that follows from the serial number.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="vendor_id">
      <shortdesc lang="en">Its vendor</shortdesc>
      <longdesc lang="en">The vendor that INQUIRY names.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="product_id">
      <shortdesc lang="en">Its product</shortdesc>
      <longdesc lang="en">The product that INQUIRY names.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="block_size">
      <shortdesc lang="en">Bytes of a block</shortdesc>
      <longdesc lang="en">512, or another power of two up to 65536.</longdesc>
      <content type="integer"/>
    </parameter>
    <parameter name="readonly">
      <shortdesc lang="en">It refuses writes</shortdesc>
      <longdesc lang="en">It refuses writes.</longdesc>
      <content type="boolean"/>
    </parameter>
    <parameter name="thin_provisioning">
      <shortdesc lang="en">It takes UNMAP</shortdesc>
      <longdesc lang="en">It takes UNMAP, and says so.</longdesc>
      <content type="boolean"/>
    </parameter>
    <parameter name="emulate_tpu">
      <shortdesc lang="en">The same as thin_provisioning</shortdesc>
      <longdesc lang="en">The same as thin_provisioning.</longdesc>
      <content type="boolean"/>
    </parameter>
    <parameter name="write_cache">
      <shortdesc lang="en">on or off</shortdesc>
      <longdesc lang="en">With off, each write is on the medium before it is answered.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="iops_limit">
      <shortdesc lang="en">Requests a second at most</shortdesc>
      <longdesc lang="en">Reads and writes a second at most.</longdesc>
      <content type="integer"/>
    </parameter>
    <parameter name="bps_limit">
      <shortdesc lang="en">Bytes a second at most</shortdesc>
      <longdesc lang="en">Bytes read and written a second at most.</longdesc>
      <content type="integer"/>
    </parameter>
    <parameter name="tgt_bstype">
      <shortdesc lang="en">How its store is run</shortdesc>
      <longdesc lang="en">rdwr or aio, as for tgtadm.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="tgt_bsoflags">
      <shortdesc lang="en">How its store is opened</shortdesc>
      <longdesc lang="en">sync or direct, as for tgtadm.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="tgt_bsopts">
      <shortdesc lang="en">Options of its store</shortdesc>
      <longdesc lang="en">As for tgtadm. cluster=NAME is the name by which the cluster remembers its reservations; without it, the id of the resource.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="tgt_device_type">
      <shortdesc lang="en">Its type</shortdesc>
      <longdesc lang="en">disk is the only one.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="additional_parameters">
      <shortdesc lang="en">More parameters</shortdesc>
      <longdesc lang="en">NAME=VALUE as tgtadm takes them for a unit, with blanks between them.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="implementation">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: the target is that of plinthd.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="emulate_3pc">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: EXTENDED COPY is always there.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="emulate_caw">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: COMPARE AND WRITE is always there.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="lio_iblock">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: it is for LIO.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="liot_bstype">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: it is for LIO.</longdesc>
      <content type="string"/>
    </parameter>
  </parameters>
  <actions>
    <action name="start" timeout="20s"/>
    <action name="stop" timeout="60s"/>
    <action name="monitor" timeout="20s" interval="10s"/>
  </actions>
</resource-agent>
