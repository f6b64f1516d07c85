//! Node records. Each names a target, a portal and an interface, and has the settings for their sessions.

use crate::records::field::{KeyAttribute, RecordField, fields};
use crate::records::iface::IfaceRecord;
use crate::records::record::{Record, RecordEntry};
use crate::records::value::{
    AuthMethod, BoundedString, ChapAlgorithms, DataPath, DerivedValue, Digest, Origin, RecordValue, Scan,
    Startup, Switch,
};

/// The value for an unknown portal group tag.
pub const GROUP_UNKNOWN: i32 = -1;

/// A node record. Each field is named after its key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct NodeRecord {
    pub name: BoundedString<223>,
    pub tpgt: i32,
    pub startup: Startup,
    pub leading_login: Switch,
    pub iface: IfaceRecord,
    pub discovery_address: BoundedString<255>,
    pub discovery_port: i32,
    pub discovery_type: Origin,
    pub session: SessionSettings,
    pub conn: ConnectionSettings,
    pub plinth: PlinthSettings,
    /// Unknown keys and their values.
    pub unknown: Vec<(String, String)>,
}

/// `node.session`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct SessionSettings {
    pub initial_cmdsn: i32,
    pub initial_login_retry_max: i32,
    pub xmit_thread_priority: i32,
    pub cmds_max: i32,
    pub queue_depth: i32,
    pub nr_sessions: i32,
    pub auth: AuthSettings,
    pub replacement_timeout: i32,
    pub abort_timeout: i32,
    pub lu_reset_timeout: i32,
    pub tgt_reset_timeout: i32,
    pub host_reset_timeout: i32,
    pub fast_abort: Switch,
    pub initial_r2t: Switch,
    pub immediate_data: Switch,
    pub first_burst_length: i32,
    pub max_burst_length: i32,
    pub default_time2retain: i32,
    pub default_time2wait: i32,
    pub max_connections: i32,
    pub max_outstanding_r2t: i32,
    pub erl: i32,
    pub scan: Scan,
    pub reopen_max: i32,
}

/// The authentication settings of a session or a discovery.
#[derive(Clone, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct AuthSettings {
    pub authmethod: AuthMethod,
    pub username: BoundedString<255>,
    pub password: BoundedString<255>,
    pub username_in: BoundedString<255>,
    pub password_in: BoundedString<255>,
    pub chap_algs: ChapAlgorithms,
    pub derived: DerivedValue,
}

impl std::fmt::Debug for AuthSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Auth({:?}, {}, {})", self.authmethod, self.username, self.username_in)
    }
}

/// `node.conn[0]`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct ConnectionSettings {
    pub address: BoundedString<255>,
    pub port: i32,
    pub startup: Startup,
    pub window_size: i32,
    pub type_of_service: i32,
    pub logout_timeout: i32,
    pub login_timeout: i32,
    pub auth_timeout: i32,
    pub noop_out_interval: i32,
    pub noop_out_timeout: i32,
    pub max_xmit_data_segment_length: i32,
    pub max_recv_data_segment_length: i32,
    pub header_digest: Digest,
    pub data_digest: Digest,
    pub ifmarker: Switch,
    pub ofmarker: Switch,
}

/// `node.plinth`: Plinth's extensions to open-iscsi's keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlinthSettings {
    /// Whether the session's disks are attached as block devices at login.
    pub attach: Switch,
    /// Whether other initiators write to the same LUNs. Since release 0.5, every LUN is treated that way.
    pub shared: Switch,
    /// What sends the session's commands.
    pub data_path: DataPath,
}

impl Default for NodeRecord {
    fn default() -> Self {
        NodeRecord {
            name: BoundedString::default(),
            tpgt: GROUP_UNKNOWN,
            startup: Startup::Manual,
            leading_login: Switch::No,
            iface: IfaceRecord::default_iface(),
            discovery_address: BoundedString::default(),
            discovery_port: 0,
            discovery_type: Origin::Static,
            session: SessionSettings::default(),
            conn: ConnectionSettings::default(),
            plinth: PlinthSettings { attach: Switch::Yes, shared: Switch::No, data_path: DataPath::User },
            unknown: Vec::new(),
        }
    }
}

impl Default for SessionSettings {
    fn default() -> Self {
        SessionSettings {
            initial_cmdsn: 0,
            initial_login_retry_max: 4,
            xmit_thread_priority: -20,
            cmds_max: 128,
            queue_depth: 32,
            nr_sessions: 1,
            auth: AuthSettings::default(),
            replacement_timeout: 120,
            abort_timeout: 15,
            lu_reset_timeout: 30,
            tgt_reset_timeout: 30,
            host_reset_timeout: 60,
            fast_abort: Switch::Yes,
            initial_r2t: Switch::No,
            immediate_data: Switch::Yes,
            first_burst_length: 262_144,
            max_burst_length: 16_776_192,
            default_time2retain: 0,
            default_time2wait: 2,
            max_connections: 1,
            max_outstanding_r2t: 1,
            erl: 0,
            scan: Scan::Auto,
            reopen_max: 0,
        }
    }
}

impl Default for ConnectionSettings {
    fn default() -> Self {
        ConnectionSettings {
            address: BoundedString::default(),
            port: 3260,
            startup: Startup::Manual,
            window_size: 524_288,
            type_of_service: 0,
            logout_timeout: 15,
            login_timeout: 30,
            auth_timeout: 45,
            noop_out_interval: 5,
            noop_out_timeout: 5,
            max_xmit_data_segment_length: 0,
            max_recv_data_segment_length: 262_144,
            header_digest: Digest::Never,
            data_digest: Digest::Never,
            ifmarker: Switch::No,
            ofmarker: Switch::No,
        }
    }
}

/// The keys that precede the interface's keys.
static FIELDS_BEFORE_IFACE: &[RecordField<NodeRecord>] = fields! { NodeRecord;
    "node.name" => name, Immutable;
    "node.tpgt" => tpgt, Immutable;
    "node.startup" => startup, Editable;
    "node.leading_login" => leading_login, Editable;
};

/// The keys that follow the interface's keys.
static FIELDS_AFTER_IFACE: &[RecordField<NodeRecord>] = fields! { NodeRecord;
    "node.discovery_address" => discovery_address, Immutable;
    "node.discovery_port" => discovery_port, Immutable;
    "node.discovery_type" => discovery_type, Immutable;
    "node.session.initial_cmdsn" => session.initial_cmdsn, Editable;
    "node.session.initial_login_retry_max" => session.initial_login_retry_max, Editable;
    "node.session.xmit_thread_priority" => session.xmit_thread_priority, Editable;
    "node.session.cmds_max" => session.cmds_max, Editable;
    "node.session.queue_depth" => session.queue_depth, Editable;
    "node.session.nr_sessions" => session.nr_sessions, Editable;
    "node.session.auth.authmethod" => session.auth.authmethod, Editable;
    "node.session.auth.username" => session.auth.username, Editable;
    "node.session.auth.password" => session.auth.password, Secret;
    "node.session.auth.password_length" => session.auth.derived, Hidden;
    "node.session.auth.username_in" => session.auth.username_in, Editable;
    "node.session.auth.password_in" => session.auth.password_in, Secret;
    "node.session.auth.password_in_length" => session.auth.derived, Hidden;
    "node.session.auth.chap_algs" => session.auth.chap_algs, Editable;
    "node.session.timeo.replacement_timeout" => session.replacement_timeout, Editable;
    "node.session.err_timeo.abort_timeout" => session.abort_timeout, Editable;
    "node.session.err_timeo.lu_reset_timeout" => session.lu_reset_timeout, Editable;
    "node.session.err_timeo.tgt_reset_timeout" => session.tgt_reset_timeout, Editable;
    "node.session.err_timeo.host_reset_timeout" => session.host_reset_timeout, Editable;
    "node.session.iscsi.FastAbort" => session.fast_abort, Editable;
    "node.session.iscsi.InitialR2T" => session.initial_r2t, Editable;
    "node.session.iscsi.ImmediateData" => session.immediate_data, Editable;
    "node.session.iscsi.FirstBurstLength" => session.first_burst_length, Editable;
    "node.session.iscsi.MaxBurstLength" => session.max_burst_length, Editable;
    "node.session.iscsi.DefaultTime2Retain" => session.default_time2retain, Editable;
    "node.session.iscsi.DefaultTime2Wait" => session.default_time2wait, Editable;
    "node.session.iscsi.MaxConnections" => session.max_connections, Editable;
    "node.session.iscsi.MaxOutstandingR2T" => session.max_outstanding_r2t, Editable;
    "node.session.iscsi.ERL" => session.erl, Editable;
    "node.session.scan" => session.scan, Editable;
    "node.session.reopen_max" => session.reopen_max, Editable;
    "node.conn[0].address" => conn.address, Immutable;
    "node.conn[0].port" => conn.port, Immutable;
    "node.conn[0].startup" => conn.startup, Editable;
    "node.conn[0].tcp.window_size" => conn.window_size, Editable;
    "node.conn[0].tcp.type_of_service" => conn.type_of_service, Editable;
    "node.conn[0].timeo.logout_timeout" => conn.logout_timeout, Editable;
    "node.conn[0].timeo.login_timeout" => conn.login_timeout, Editable;
    "node.conn[0].timeo.auth_timeout" => conn.auth_timeout, Editable;
    "node.conn[0].timeo.noop_out_interval" => conn.noop_out_interval, Editable;
    "node.conn[0].timeo.noop_out_timeout" => conn.noop_out_timeout, Editable;
    "node.conn[0].iscsi.MaxXmitDataSegmentLength" => conn.max_xmit_data_segment_length, Editable;
    "node.conn[0].iscsi.MaxRecvDataSegmentLength" => conn.max_recv_data_segment_length, Editable;
    "node.conn[0].iscsi.HeaderDigest" => conn.header_digest, Editable;
    "node.conn[0].iscsi.DataDigest" => conn.data_digest, Editable;
    "node.conn[0].iscsi.IFMarker" => conn.ifmarker, Editable;
    "node.conn[0].iscsi.OFMarker" => conn.ofmarker, Editable;
    "node.plinth.attach" => plinth.attach, Extension;
    "node.plinth.shared" => plinth.shared, Extension;
    "node.plinth.data_path" => plinth.data_path, Extension;
};

impl NodeRecord {
    fn entries_with_iface<'a>(&'a self, iface: Vec<RecordEntry<'a>>) -> Vec<RecordEntry<'a>> {
        let entries_of =
            |fields: &'static [RecordField<NodeRecord>]| fields.iter().map(|f| RecordEntry::of(f, self));
        entries_of(FIELDS_BEFORE_IFACE).chain(iface).chain(entries_of(FIELDS_AFTER_IFACE)).collect()
    }

    /// Whether `--loginall` and `--logoutall` with the argument `when` select this record.
    pub fn starts(&self, when: Startup) -> bool {
        self.startup == when || self.conn.startup == when
    }
}

impl Record for NodeRecord {
    fn entries(&self) -> Vec<RecordEntry<'_>> {
        self.entries_with_iface(self.iface.entries_in_node())
    }

    fn display_entries(&self) -> Vec<RecordEntry<'_>> {
        self.entries_with_iface(self.iface.entries())
    }

    fn value_mut(&mut self, key: &str) -> Option<(KeyAttribute, &mut dyn RecordValue)> {
        match FIELDS_BEFORE_IFACE.iter().chain(FIELDS_AFTER_IFACE).find(|f| f.key == key) {
            Some(field) => Some((field.attribute, (field.get_mut)(self))),
            None => self.iface.value_mut(key),
        }
    }

    fn unknown(&self) -> &[(String, String)] {
        &self.unknown
    }

    fn unknown_mut(&mut self) -> &mut Vec<(String, String)> {
        &mut self.unknown
    }
}
