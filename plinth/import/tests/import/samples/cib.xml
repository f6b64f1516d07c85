<cib validate-with="pacemaker-3.7" epoch="9" num_updates="0" admin_epoch="0">
  <configuration>
    <crm_config>
      <cluster_property_set id="options"><nvpair id="o1" name="stonith-action" value="off"/></cluster_property_set>
    </crm_config>
    <nodes><node id="1" uname="n1"/><node id="2" uname="n2"/></nodes>
    <resources>
      <primitive id="power" class="stonith" type="fence_apc">
        <instance_attributes id="p">
          <nvpair id="p1" name="ip" value="192.0.2.9"/>
          <nvpair id="p2" name="password" value="SECRET-of-apc"/>
          <nvpair id="p3" name="pcmk_host_map" value="n1:1;n2:2"/>
        </instance_attributes>
      </primitive>
      <group id="web">
        <primitive id="address" class="ocf" provider="plinth" type="IPaddr2">
          <instance_attributes id="a"><nvpair id="a1" name="ip" value="192.0.2.200"/></instance_attributes>
          <operations><op id="a2" name="monitor" interval="10s"/><op id="a3" name="start" interval="0s" timeout="60s"/></operations>
        </primitive>
      </group>
      <!-- more resources -->
    </resources>
    <constraints>
      <rsc_location id="only-second" rsc="web">
        <rule id="r" score="-INFINITY"><expression id="e" attribute="#uname" operation="ne" value="n2"/></rule>
      </rsc_location>
      <!-- more constraints -->
    </constraints>
    <!-- more sections -->
  </configuration>
  <status/>
</cib>
