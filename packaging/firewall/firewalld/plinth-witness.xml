<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>Plinth witness</short>
  <description>Quorum votes, storage fencing, key rotation and web UI status for the nodes of a cluster.</description>
  <port port="5406" protocol="tcp"/>
  <port port="5407" protocol="tcp"/>
  <port port="5409" protocol="tcp"/>
</service>
