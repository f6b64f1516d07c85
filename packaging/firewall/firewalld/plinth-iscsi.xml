<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>Plinth iSCSI target</short>
  <description>Connections from iSCSI initiators.</description>
  <port port="3260" protocol="tcp"/>
</service>
