<?xml version="1.0"?>
<resource-agent name="iSCSILogicalUnit" version="1.0">
  <version>1.1</version>
  <shortdesc lang="en">iSCSI logical unit</shortdesc>
  <longdesc lang="en">Manages a logical unit of an iSCSITarget resource. The unit has the same identity and reservations on every node that runs it. Built into plinthd.</longdesc>
  <parameters>
    <parameter name="target_iqn" required="1">
      <shortdesc lang="en">Target IQN</shortdesc>
      <longdesc lang="en">The iSCSI name of the target.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="lun" required="1">
      <shortdesc lang="en">Logical unit number</shortdesc>
      <longdesc lang="en">The logical unit number, starting at 0.</longdesc>
      <content type="integer"/>
    </parameter>
    <parameter name="path" required="1">
      <shortdesc lang="en">Backing store</shortdesc>
      <longdesc lang="en">A replicated device (/dev/drbd0), a logical volume, a disk or a file.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="allowed_initiators">
      <shortdesc lang="en">Allowed initiators</shortdesc>
      <longdesc lang="en">A space-separated list of the iSCSI names that see this unit. By default, all initiators that the target admits see it.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="scsi_sn" unique="1">
      <shortdesc lang="en">SCSI serial number</shortdesc>
      <longdesc lang="en">The unit's serial number. By default, it is derived from the target name and the LUN.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="scsi_id" unique="1">
      <shortdesc lang="en">SCSI ID</shortdesc>
      <longdesc lang="en">The unit's SCSI ID, from which its NAA identifier is also derived. By default, it is derived from the serial number.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="vendor_id">
      <shortdesc lang="en">Vendor ID</shortdesc>
      <longdesc lang="en">The vendor that INQUIRY reports.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="product_id">
      <shortdesc lang="en">Product ID</shortdesc>
      <longdesc lang="en">The product that INQUIRY reports.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="block_size">
      <shortdesc lang="en">Block size</shortdesc>
      <longdesc lang="en">The block size in bytes: a power of two from 512 to 65536.</longdesc>
      <content type="integer"/>
    </parameter>
    <parameter name="readonly">
      <shortdesc lang="en">Read-only</shortdesc>
      <longdesc lang="en">If true, the unit rejects writes.</longdesc>
      <content type="boolean"/>
    </parameter>
    <parameter name="thin_provisioning">
      <shortdesc lang="en">Thin provisioning</shortdesc>
      <longdesc lang="en">If true, the unit advertises and accepts UNMAP.</longdesc>
      <content type="boolean"/>
    </parameter>
    <parameter name="emulate_tpu">
      <shortdesc lang="en">Alias for thin_provisioning</shortdesc>
      <longdesc lang="en">An alias for thin_provisioning.</longdesc>
      <content type="boolean"/>
    </parameter>
    <parameter name="write_cache">
      <shortdesc lang="en">Write cache</shortdesc>
      <longdesc lang="en">Either on or off. If off, each write reaches stable storage before it is acknowledged.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="iops_limit">
      <shortdesc lang="en">IOPS limit</shortdesc>
      <longdesc lang="en">The maximum number of reads and writes per second.</longdesc>
      <content type="integer"/>
    </parameter>
    <parameter name="bps_limit">
      <shortdesc lang="en">Bandwidth limit</shortdesc>
      <longdesc lang="en">The maximum number of bytes read and written per second.</longdesc>
      <content type="integer"/>
    </parameter>
    <parameter name="tgt_bstype">
      <shortdesc lang="en">Backing store type</shortdesc>
      <longdesc lang="en">The backing store type, as in tgtadm: rdwr or aio.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="tgt_bsoflags">
      <shortdesc lang="en">Backing store open flags</shortdesc>
      <longdesc lang="en">The flags for opening the backing store, as in tgtadm: sync or direct.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="tgt_bsopts">
      <shortdesc lang="en">Backing store options</shortdesc>
      <longdesc lang="en">The backing store options, as in tgtadm. cluster=NAME sets the name under which the cluster stores the unit's reservations; it defaults to the resource ID.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="tgt_device_type">
      <shortdesc lang="en">Device type</shortdesc>
      <longdesc lang="en">The device type. Only disk is supported.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="additional_parameters">
      <shortdesc lang="en">Additional parameters</shortdesc>
      <longdesc lang="en">A space-separated list of the NAME=VALUE parameters that tgtadm accepts for a logical unit.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="implementation">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: plinthd's own target is always used.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="emulate_3pc">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: EXTENDED COPY is always supported.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="emulate_caw">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: COMPARE AND WRITE is always supported.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="lio_iblock">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: this parameter applies only to LIO.</longdesc>
      <content type="string"/>
    </parameter>
    <parameter name="liot_bstype">
      <shortdesc lang="en">No effect</shortdesc>
      <longdesc lang="en">No effect: this parameter applies only to LIO.</longdesc>
      <content type="string"/>
    </parameter>
  </parameters>
  <actions>
    <action name="start" timeout="20s"/>
    <action name="stop" timeout="60s"/>
    <action name="monitor" timeout="20s" interval="10s"/>
  </actions>
</resource-agent>
