//! Interface records, which determine how connections leave the host.
//!
//! Software iSCSI uses only the interface name, the network device, the address and the initiator name. The other keys configure
//! adapters with their own iSCSI engine. Plinth preserves those keys, so that records stay complete on hosts with such adapters.

use crate::records::field::{KeyAttribute, RecordField, fields};
use crate::records::record::{Record, RecordEntry};
use crate::records::value::{BoundedString, RecordValue};

/// The interface that always exists. It is not bound to a network device or an address, so the routing table selects them.
pub const DEFAULT: &str = "default";
/// The transport name of software iSCSI.
pub const TRANSPORT: &str = "tcp";

/// An interface record. Each field is named after its key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct IfaceRecord {
    pub name: BoundedString<64>,
    pub device: BoundedString<15>,
    pub ipaddress: BoundedString<255>,
    pub prefix_len: u8,
    pub hwaddress: BoundedString<17>,
    pub transport: BoundedString<15>,
    pub initiator: BoundedString<223>,
    pub state: BoundedString<79>,
    pub vlan_id: u16,
    pub vlan_priority: u8,
    pub vlan_state: BoundedString<79>,
    pub iface_num: i32,
    pub mtu: u16,
    pub port: u16,
    pub bootproto: BoundedString<79>,
    pub subnet_mask: BoundedString<255>,
    pub gateway: BoundedString<255>,
    pub dhcp_alt_client_id_state: BoundedString<79>,
    pub dhcp_alt_client_id: BoundedString<79>,
    pub dhcp_dns: BoundedString<79>,
    pub dhcp_learn_iqn: BoundedString<79>,
    pub dhcp_req_vendor_id_state: BoundedString<79>,
    pub dhcp_vendor_id_state: BoundedString<79>,
    pub dhcp_vendor_id: BoundedString<79>,
    pub dhcp_slp_da: BoundedString<79>,
    pub fragmentation: BoundedString<79>,
    pub gratuitous_arp: BoundedString<79>,
    pub incoming_forwarding: BoundedString<79>,
    pub tos_state: BoundedString<79>,
    pub tos: u8,
    pub ttl: u8,
    pub ipv6_autocfg: BoundedString<79>,
    pub linklocal_autocfg: BoundedString<79>,
    pub router_autocfg: BoundedString<79>,
    pub ipv6_linklocal: BoundedString<255>,
    pub ipv6_router: BoundedString<255>,
    pub dup_addr_detect_cnt: u8,
    pub flow_label: u32,
    pub gratuitous_neighbor_adv: BoundedString<79>,
    pub hop_limit: u8,
    pub mld: BoundedString<79>,
    pub nd_reachable_tmo: u32,
    pub nd_rexmit_time: u32,
    pub nd_stale_tmo: u32,
    pub router_adv_link_mtu: u32,
    pub traffic_class: u8,
    pub delayed_ack: BoundedString<79>,
    pub tcp_nagle: BoundedString<79>,
    pub tcp_wsf_state: BoundedString<79>,
    pub tcp_wsf: u8,
    pub tcp_timer_scale: u8,
    pub tcp_timestamp: BoundedString<79>,
    pub redirect: BoundedString<79>,
    pub def_task_mgmt_timeout: u16,
    pub header_digest: BoundedString<79>,
    pub data_digest: BoundedString<79>,
    pub immediate_data: BoundedString<79>,
    pub initial_r2t: BoundedString<79>,
    pub data_seq_inorder: BoundedString<79>,
    pub data_pdu_inorder: BoundedString<79>,
    pub erl: u8,
    pub max_receive_data_len: u32,
    pub first_burst_len: u32,
    pub max_outstanding_r2t: u16,
    pub max_burst_len: u32,
    pub chap_auth: BoundedString<79>,
    pub bidi_chap: BoundedString<79>,
    pub strict_login_compliance: BoundedString<79>,
    pub discovery_auth: BoundedString<79>,
    pub discovery_logout: BoundedString<79>,
    /// Unknown keys and their values.
    pub unknown: Vec<(String, String)>,
}

/// Every key, in the order of interface records.
pub static FIELDS: &[RecordField<IfaceRecord>] = fields! { IfaceRecord;
    "iface.iscsi_ifacename" => name, Immutable;
    "iface.net_ifacename" => device, Editable;
    "iface.ipaddress" => ipaddress, Editable;
    "iface.prefix_len" => prefix_len, Editable;
    "iface.hwaddress" => hwaddress, Editable;
    "iface.transport_name" => transport, Editable;
    "iface.initiatorname" => initiator, Editable;
    "iface.state" => state, Editable;
    "iface.vlan_id" => vlan_id, Editable;
    "iface.vlan_priority" => vlan_priority, Editable;
    "iface.vlan_state" => vlan_state, Editable;
    "iface.iface_num" => iface_num, Editable;
    "iface.mtu" => mtu, Editable;
    "iface.port" => port, Editable;
    "iface.bootproto" => bootproto, V4;
    "iface.subnet_mask" => subnet_mask, V4;
    "iface.gateway" => gateway, V4;
    "iface.dhcp_alt_client_id_state" => dhcp_alt_client_id_state, V4;
    "iface.dhcp_alt_client_id" => dhcp_alt_client_id, V4;
    "iface.dhcp_dns" => dhcp_dns, V4;
    "iface.dhcp_learn_iqn" => dhcp_learn_iqn, V4;
    "iface.dhcp_req_vendor_id_state" => dhcp_req_vendor_id_state, V4;
    "iface.dhcp_vendor_id_state" => dhcp_vendor_id_state, V4;
    "iface.dhcp_vendor_id" => dhcp_vendor_id, V4;
    "iface.dhcp_slp_da" => dhcp_slp_da, V4;
    "iface.fragmentation" => fragmentation, V4;
    "iface.gratuitous_arp" => gratuitous_arp, V4;
    "iface.incoming_forwarding" => incoming_forwarding, V4;
    "iface.tos_state" => tos_state, V4;
    "iface.tos" => tos, V4;
    "iface.ttl" => ttl, V4;
    "iface.ipv6_autocfg" => ipv6_autocfg, V6;
    "iface.linklocal_autocfg" => linklocal_autocfg, V6;
    "iface.router_autocfg" => router_autocfg, V6;
    "iface.ipv6_linklocal" => ipv6_linklocal, V6;
    "iface.ipv6_router" => ipv6_router, V6;
    "iface.dup_addr_detect_cnt" => dup_addr_detect_cnt, V6;
    "iface.flow_label" => flow_label, V6;
    "iface.gratuitous_neighbor_adv" => gratuitous_neighbor_adv, V6;
    "iface.hop_limit" => hop_limit, V6;
    "iface.mld" => mld, V6;
    "iface.nd_reachable_tmo" => nd_reachable_tmo, V6;
    "iface.nd_rexmit_time" => nd_rexmit_time, V6;
    "iface.nd_stale_tmo" => nd_stale_tmo, V6;
    "iface.router_adv_link_mtu" => router_adv_link_mtu, V6;
    "iface.traffic_class" => traffic_class, V6;
    "iface.delayed_ack" => delayed_ack, Editable;
    "iface.tcp_nagle" => tcp_nagle, Editable;
    "iface.tcp_wsf_state" => tcp_wsf_state, Editable;
    "iface.tcp_wsf" => tcp_wsf, Editable;
    "iface.tcp_timer_scale" => tcp_timer_scale, Editable;
    "iface.tcp_timestamp" => tcp_timestamp, Editable;
    "iface.redirect" => redirect, Editable;
    "iface.def_task_mgmt_timeout" => def_task_mgmt_timeout, Editable;
    "iface.header_digest" => header_digest, Editable;
    "iface.data_digest" => data_digest, Editable;
    "iface.immediate_data" => immediate_data, Editable;
    "iface.initial_r2t" => initial_r2t, Editable;
    "iface.data_seq_inorder" => data_seq_inorder, Editable;
    "iface.data_pdu_inorder" => data_pdu_inorder, Editable;
    "iface.erl" => erl, Editable;
    "iface.max_receive_data_len" => max_receive_data_len, Editable;
    "iface.first_burst_len" => first_burst_len, Editable;
    "iface.max_outstanding_r2t" => max_outstanding_r2t, Editable;
    "iface.max_burst_len" => max_burst_len, Editable;
    "iface.chap_auth" => chap_auth, Editable;
    "iface.bidi_chap" => bidi_chap, Editable;
    "iface.strict_login_compliance" => strict_login_compliance, Editable;
    "iface.discovery_auth" => discovery_auth, Editable;
    "iface.discovery_logout" => discovery_logout, Editable;
};

/// The keys that come first in a node record.
const NODE_LEADING_KEYS: [&str; 7] = [
    "iface.hwaddress",
    "iface.ipaddress",
    "iface.iscsi_ifacename",
    "iface.net_ifacename",
    "iface.gateway",
    "iface.subnet_mask",
    "iface.prefix_len",
];

impl IfaceRecord {
    /// Creates a software iSCSI interface with this name.
    pub fn named(name: BoundedString<64>) -> IfaceRecord {
        IfaceRecord { name, transport: BoundedString::literal(TRANSPORT), ..IfaceRecord::default() }
    }

    /// Returns the [`DEFAULT`] interface.
    pub fn default_iface() -> IfaceRecord {
        IfaceRecord::named(BoundedString::literal(DEFAULT))
    }

    /// Whether the record has the IPv6 keys instead of the IPv4 keys. open-iscsi's library checks whether the interface name contains
    /// `ipv6`, and rejects the keys of the other address family. Plinth does the same, so that open-iscsi can read the records.
    pub fn is_v6(&self) -> bool {
        self.name.contains("ipv6")
    }

    fn has_key_with(&self, attribute: KeyAttribute) -> bool {
        match attribute {
            KeyAttribute::V4 => !self.is_v6(),
            KeyAttribute::V6 => self.is_v6(),
            _ => true,
        }
    }

    /// Returns the entries in the order in which they appear in a node record.
    pub(crate) fn entries_in_node(&self) -> Vec<RecordEntry<'_>> {
        let first = NODE_LEADING_KEYS.iter().filter_map(|key| FIELDS.iter().find(|f| f.key == *key));
        let rest =
            FIELDS.iter().filter(|f| !NODE_LEADING_KEYS.contains(&f.key) && self.has_key_with(f.attribute));
        first.chain(rest).map(|f| RecordEntry::of(f, self)).collect()
    }
}

impl Record for IfaceRecord {
    fn entries(&self) -> Vec<RecordEntry<'_>> {
        FIELDS.iter().filter(|f| self.has_key_with(f.attribute)).map(|f| RecordEntry::of(f, self)).collect()
    }

    fn value_mut(&mut self, key: &str) -> Option<(KeyAttribute, &mut dyn RecordValue)> {
        FIELDS.iter().find(|f| f.key == key).map(|f| (f.attribute, (f.get_mut)(self)))
    }

    fn unknown(&self) -> &[(String, String)] {
        &self.unknown
    }

    fn unknown_mut(&mut self) -> &mut Vec<(String, String)> {
        &mut self.unknown
    }
}
