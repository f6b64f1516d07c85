<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>Plinth cluster node</short>
  <description>Membership, administration, web UI status, replication, load balancer synchronization and locks between the nodes of a cluster.</description>
  <port port="5405" protocol="udp"/>
  <port port="5407" protocol="tcp"/>
  <port port="5409" protocol="tcp"/>
  <port port="7788-7851" protocol="tcp"/>
  <port port="8848" protocol="udp"/>
  <port port="21064" protocol="tcp"/>
</service>
