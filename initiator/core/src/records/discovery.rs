//! Discovery records, which describe a portal to query for targets, or an iSNS server.

use crate::records::field::{KeyAttribute, RecordField, fields};
use crate::records::node::AuthSettings;
use crate::records::record::{Record, RecordEntry};
use crate::records::value::{BoundedString, Method, RecordValue, Startup, Switch};

/// A discovery record. Each field is named after its key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct DiscoveryRecord {
    pub startup: Startup,
    pub method: Method,
    pub address: BoundedString<255>,
    pub port: i32,
    pub auth: AuthSettings,
    pub login_timeout: i32,
    pub use_discoveryd: Switch,
    pub discoveryd_poll_inval: i32,
    pub reopen_max: i32,
    pub auth_timeout: i32,
    pub active_timeout: i32,
    pub max_recv_data_segment_length: i32,
    /// Unknown keys and their values.
    pub unknown: Vec<(String, String)>,
}

impl Default for DiscoveryRecord {
    fn default() -> Self {
        DiscoveryRecord {
            startup: Startup::Manual,
            method: Method::SendTargets,
            address: BoundedString::default(),
            port: 0,
            auth: AuthSettings::default(),
            login_timeout: 15,
            use_discoveryd: Switch::No,
            discoveryd_poll_inval: 30,
            reopen_max: 5,
            auth_timeout: 45,
            active_timeout: 30,
            max_recv_data_segment_length: 32_768,
            unknown: Vec::new(),
        }
    }
}

static SEND_TARGETS: &[RecordField<DiscoveryRecord>] = fields! { DiscoveryRecord;
    "discovery.startup" => startup, Editable;
    "discovery.type" => method, Immutable;
    "discovery.sendtargets.address" => address, Immutable;
    "discovery.sendtargets.port" => port, Immutable;
    "discovery.sendtargets.auth.authmethod" => auth.authmethod, Editable;
    "discovery.sendtargets.auth.username" => auth.username, Editable;
    "discovery.sendtargets.auth.password" => auth.password, Secret;
    "discovery.sendtargets.auth.password_length" => auth.derived, Hidden;
    "discovery.sendtargets.auth.username_in" => auth.username_in, Editable;
    "discovery.sendtargets.auth.password_in" => auth.password_in, Secret;
    "discovery.sendtargets.auth.password_in_length" => auth.derived, Hidden;
    "node.session.auth.chap_algs" => auth.chap_algs, Editable;
    "discovery.sendtargets.timeo.login_timeout" => login_timeout, Editable;
    "discovery.sendtargets.use_discoveryd" => use_discoveryd, Editable;
    "discovery.sendtargets.discoveryd_poll_inval" => discoveryd_poll_inval, Editable;
    "discovery.sendtargets.reopen_max" => reopen_max, Editable;
    "discovery.sendtargets.timeo.auth_timeout" => auth_timeout, Editable;
    "discovery.sendtargets.timeo.active_timeout" => active_timeout, Editable;
    "discovery.sendtargets.iscsi.MaxRecvDataSegmentLength" => max_recv_data_segment_length, Editable;
};

/// open-iscsi writes the address of an iSNS server under SendTargets' keys.
static ISNS: &[RecordField<DiscoveryRecord>] = fields! { DiscoveryRecord;
    "discovery.startup" => startup, Editable;
    "discovery.type" => method, Immutable;
    "discovery.sendtargets.address" => address, Immutable;
    "discovery.sendtargets.port" => port, Immutable;
    "discovery.isns.use_discoveryd" => use_discoveryd, Editable;
    "discovery.isns.discoveryd_poll_inval" => discoveryd_poll_inval, Editable;
};

impl Record for DiscoveryRecord {
    fn entries(&self) -> Vec<RecordEntry<'_>> {
        let fields = match self.method {
            Method::SendTargets => SEND_TARGETS,
            Method::Isns => ISNS,
        };
        fields.iter().map(|f| RecordEntry::of(f, self)).collect()
    }

    fn value_mut(&mut self, key: &str) -> Option<(KeyAttribute, &mut dyn RecordValue)> {
        SEND_TARGETS.iter().chain(ISNS).find(|f| f.key == key).map(|f| (f.attribute, (f.get_mut)(self)))
    }

    fn unknown(&self) -> &[(String, String)] {
        &self.unknown
    }

    fn unknown_mut(&mut self) -> &mut Vec<(String, String)> {
        &mut self.unknown
    }
}
