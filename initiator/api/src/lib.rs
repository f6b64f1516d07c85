//! The initiator engine's requests and replies, as plain data that can also be sent over the control socket.

pub mod operations;

use serde::{Deserialize, Serialize};

/// A session ID, as shown by `iscsiadm -m session`. A daemon never reuses one. On the kernel data path, it is the kernel's.
pub type Sid = u32;

/// A CHAP account.
#[derive(Clone, Serialize, Deserialize)]
pub struct Account {
    /// The user.
    pub user: String,
    /// The secret.
    pub secret: String,
}

impl std::fmt::Debug for Account {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Account({}, ***)", self.user)
    }
}

/// The parameters of a session, from a node record or a discovery record.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ConnectParams {
    /// The portal's host: an address or a name, IPv6 without brackets.
    pub host: String,
    /// The portal's port.
    pub port: u16,
    /// The record's portal group tag, or -1 if unknown. It is displayed, and checked against the tag that the target reports.
    pub group: i32,
    /// The target's name, or `None` for a discovery session.
    pub target: Option<String>,
    /// The name of the iface record, usually `default`.
    pub iface: String,
    /// `iface.net_ifacename`: the network device that connections are bound to.
    pub device: Option<String>,
    /// `iface.ipaddress`: the source address of connections.
    pub source: Option<std::net::IpAddr>,
    /// The initiator's iSCSI name.
    pub initiator: String,
    /// InitiatorAlias.
    pub alias: Option<String>,
    /// The account with which the initiator authenticates.
    pub account: Option<Account>,
    /// The account with which the target must authenticate.
    pub target_account: Option<Account>,
    /// `node.session.auth.chap_algs`: names of `iscsi::chap::Algorithm`, in order of preference. Empty means all.
    pub chap_algs: Vec<String>,
    /// The text keys to propose, such as `("ImmediateData", "Yes")`. Lists are comma-separated.
    pub keys: Vec<(String, String)>,
    /// The ISID qualifier, which distinguishes the sessions of a record with `node.session.nr_sessions` above 1.
    pub qualifier: u16,
    /// The number of connections in the session.
    pub connections: u16,
    /// The session's timeouts and limits.
    pub limits: SessionLimits,
    /// `node.plinth.shared`. Only releases up to 0.4 use it: without it, they send completed writes again.
    pub shared: bool,
}

impl ConnectParams {
    /// Creates parameters for a portal and `initiator`, with no target and defaults for everything else.
    pub fn new(host: impl Into<String>, port: u16, initiator: impl Into<String>) -> Self {
        ConnectParams {
            host: host.into(),
            port,
            group: -1,
            iface: "default".into(),
            initiator: initiator.into(),
            connections: 1,
            ..ConnectParams::default()
        }
    }
}

/// A session's timeouts (in seconds) and limits, named as in iscsid.conf.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct SessionLimits {
    pub login_timeout: u32,
    pub logout_timeout: u32,
    pub noop_out_interval: u32,
    pub noop_out_timeout: u32,
    pub abort_timeout: u32,
    pub lu_reset_timeout: u32,
    pub tgt_reset_timeout: u32,
    /// -1 means forever.
    pub replacement_timeout: i32,
    pub initial_login_retry_max: u32,
    pub cmds_max: u32,
    pub queue_depth: u32,
    /// `FastAbort = No`: on the kernel data path, R2Ts are still answered during a LUN reset.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_slow_abort: bool,
}

impl Default for SessionLimits {
    fn default() -> Self {
        SessionLimits {
            login_timeout: 15,
            logout_timeout: 15,
            noop_out_interval: 5,
            noop_out_timeout: 5,
            abort_timeout: 15,
            lu_reset_timeout: 30,
            tgt_reset_timeout: 30,
            replacement_timeout: 120,
            initial_login_retry_max: 8,
            cmds_max: 128,
            queue_depth: 32,
            has_slow_abort: false,
        }
    }
}

/// The category of an error. The numbers are the commands' exit codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InitiatorErrorKind {
    /// Any other error (1).
    Other,
    /// No such session (2).
    NoSession,
    /// The connection could not be made, or broke (4).
    Transport,
    /// The login failed (5).
    Login,
    /// An invalid argument or setting (7).
    Invalid,
    /// The transport timed out (8).
    TransportTimeout,
    /// The logout failed (10).
    Logout,
    /// A PDU got no response in time (11).
    PduTimeout,
    /// The session already exists (15).
    SessionExists,
    /// The target rejected the login permanently (19).
    FatalLogin,
    /// The host name is not known (23).
    HostNotFound,
    /// The authentication failed (24).
    Authentication,
    /// The session's disks are in use (28).
    Busy,
}

/// An error from the initiator engine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct InitiatorError {
    /// The kind.
    pub kind: InitiatorErrorKind,
    /// The message, which says what failed, where, and how to correct it.
    pub message: String,
}

/// A target that a discovery found, at one portal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiscoveredTarget {
    /// The target's iSCSI name.
    pub target: String,
    /// The portal's host.
    pub host: String,
    /// The portal's port.
    pub port: u16,
    /// The portal group tag.
    pub group: u16,
    /// If set, this entry is not a target, but describes an invalid part of the portal's response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "odd")]
    pub invalid_entry: Option<String>,
}

/// The status of a session's LUN.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitView {
    /// The LUN number.
    pub lun: u32,
    /// Peripheral device type; 0 is a disk.
    pub device_type: u8,
    /// The device's name in the registry, or the kernel's block device on the kernel data path. It is `None` if the LUN is not a disk.
    pub device: Option<String>,
    /// The vendor identification.
    pub vendor: String,
    /// The product identification.
    pub product: String,
    /// The product revision.
    pub revision: String,
    /// The size in bytes.
    pub size_bytes: u64,
    /// `running`, `blocked` (the session is lost and may recover) or `offline`.
    pub state: String,
}

/// The status of a session.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SessionView {
    /// The session ID.
    pub sid: Sid,
    /// On the kernel data path: the number of the session's SCSI host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kernel_host: Option<u32>,
    /// The session's parameters, without secrets.
    pub connect: ConnectParams,
    /// The cluster node's incarnation that the session declared, as `CLUSTER/NODE/INCARNATION/EPOCH`. If `None`, the session
    /// belongs to no cluster, and storage fencing does not affect it.
    #[serde(default)]
    #[serde(rename = "life")]
    pub incarnation: Option<String>,
    /// The host of the current portal, which differs from the configured one after a redirection.
    pub current_host: String,
    /// The current portal's port.
    pub current_port: u16,
    /// Portal group tag.
    pub group: i32,
    /// The session's source address.
    pub local: Option<std::net::IpAddr>,
    /// The connection state in iscsid's terms: `LOGGED IN`, `FREE`, `FAILED`, `TRANSPORT WAIT`, `IN LOGIN` or `IN LOGOUT`.
    pub connection_state: String,
    /// The session state in the kernel's terms: `LOGGED_IN`, `FAILED` or `FREE`.
    pub session_state: String,
    /// iscsid's internal session state: `NO CHANGE` or `REOPEN`.
    pub internal_state: String,
    /// The negotiated keys, by name.
    pub negotiated: Vec<(String, String)>,
    /// The session's LUNs.
    #[serde(rename = "units")]
    pub luns: Vec<UnitView>,
    /// The counters, with the names and order of `iscsiadm --stats`.
    pub stats: Vec<(String, u64)>,
    /// The reason why the session is not logged in, if it is not.
    #[serde(rename = "why")]
    pub down_reason: Option<String>,
    /// Whether every LUN has answered the latest scan. This is not sent over the control socket.
    #[serde(skip)]
    pub is_scanned: bool,
}

impl SessionView {
    /// Whether the session can carry commands.
    pub fn is_logged_in(&self) -> bool {
        self.session_state == "LOGGED_IN"
    }
}

/// The status of a disk's path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathView {
    /// The session.
    pub sid: Sid,
    /// The LUN number in that session.
    pub lun: u32,
    /// The portal, `address:port`.
    pub portal: String,
    /// The path's state: `active`, `failed` or `standby`.
    pub state: String,
    /// The ALUA state, in SPC-4's terms.
    pub access: String,
    /// Commands in flight.
    pub commands: u32,
    /// The number of commands that have completed on this path.
    pub done: u64,
    /// The number of commands that failed on this path and were retried.
    pub failed: u64,
}

impl PathView {
    /// Whether the path has not failed.
    pub fn is_usable(&self) -> bool {
        self.state != "failed"
    }
}

/// The status of a disk with one or several paths.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskView {
    /// The disk's name in the registry.
    pub device: String,
    /// An ID that is the same on every node that reaches the disk. It is not sent over the control socket.
    #[serde(skip)]
    pub id: u64,
    /// The disk's other names in the registry.
    pub aliases: Vec<String>,
    /// The designator, in the format of scsi_id.
    pub wwid: String,
    /// The vendor identification.
    pub vendor: String,
    /// The product identification.
    pub product: String,
    /// The size in bytes.
    pub size_bytes: u64,
    /// The disk's paths.
    pub paths: Vec<PathView>,
}

impl DiskView {
    /// Whether `name` is one of the disk's names, or its WWID.
    pub fn matches_name(&self, name: &str) -> bool {
        self.device == name || self.wwid == name || self.aliases.iter().any(|alias| alias == name)
    }
}
