<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>Plinth NVMe over TCP target</short>
  <description>Connections and discovery from NVMe hosts.</description>
  <port port="4420" protocol="tcp"/>
  <port port="8009" protocol="tcp"/>
</service>
