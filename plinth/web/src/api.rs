//! The web UI's JSON API, under `/api/v1`.
//!
//! | request | body | reply |
//! |---|---|---|
//! | `POST session` | [`LoginCredentials`] | [`Session`], and a cookie |
//! | `GET session` | | [`Session`] |
//! | `DELETE session` | | [`Distribution`] |
//! | `POST session/password` | [`PasswordChange`] | [`Session`], and a new cookie |
//! | `GET users` | | [`Users`]; this and the next three only for superusers |
//! | `POST users` | [`NewUser`] | [`Distribution`] |
//! | `PATCH users/id/ID?version=VERSION` | [`UserUpdate`] | [`Distribution`]; also `users/NAME`, and without a version |
//! | `DELETE users/id/ID?version=VERSION` | | [`Distribution`] |
//! | `GET ca`, `GET ca.crt` | | [`CertificateAuthority`], or only its PEM text |
//! | `GET overview` | | [`Overview`] |
//! | `GET overview?brief=true` | | [`Overview`] with empty lists in [`Target::units`] and [`VolumeGroup::volumes`] |
//! | `GET history` | | [`History`] of the last hour, from memory |
//! | `GET history?kind=pool&name=POOL&seconds=N` | | [`History`] of up to a week; also `kind=volume&name=POOL/VOLUME` |
//! | `GET events` | | [`Events`] |
//! | `GET configuration` | | The objects that a [`ConfEdit`] changes; only for superusers |
//! | `POST explain` | [`ExplainTopic`] | [`Explanation`] |
//! | `POST plan` | [`Action`] | [`Plan`]: nothing is changed |
//! | `POST confirm` | [`Confirm`] | [`Job`], immediately; [`Overview::jobs`] reports the result |
//!
//! All requests except the login and the CA need the cookie. Those that are not `GET` also need the header `X-Plinth-Csrf` with
//! [`Session::csrf`]. Bodies are `application/json`. A rejected request returns an [`Error`]: status 400, 401 (login required),
//! 403, 404, 409 (not possible now), 413, 429 (with `Retry-After`) or 503.
//!
//! Times are Unix timestamps in milliseconds, from the clock of the host that made the observation. Later releases may add fields
//! and values, but never remove any.
#![allow(missing_docs, reason = "a field is documented only if its name does not explain it")]

use serde::{Deserialize, Serialize};

/// The path prefix of the API.
pub const PREFIX: &str = "/api/v1";
/// The CSRF header, which only the web UI itself can send.
pub const CSRF_HEADER: &str = "x-plinth-csrf";

macro_rules! data {
    ($($item:item)*) => { $(#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)] #[serde(default)] $item)* };
}

/// A health level. Worse levels compare as greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthLevel {
    #[default]
    Ok,
    /// Working, but degraded.
    Warn,
    /// Failed or blocked.
    Bad,
}

/// The subject of an explanation. To request an explanation, the UI posts the `explain` field of an object that it has received.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainTopic {
    pub kind: TopicKind,
    /// The host to query.
    #[serde(rename = "machine")]
    pub host: String,
    #[serde(default)]
    pub name: String,
}

impl ExplainTopic {
    pub(crate) fn new(kind: TopicKind, host: &str, name: &str) -> ExplainTopic {
        ExplainTopic { kind, host: host.to_owned(), name: name.to_owned() }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TopicKind {
    /// The overall status of a host.
    #[default]
    #[serde(rename = "machine")]
    Host,
    Cluster,
    Node,
    Service,
    Replica,
    VolumeGroup,
    FileSystem,
    Locks,
    Device,
    Target,
    Balancer,
}

/// An administrative action, such as `{"kind": "move", "service": "service:web", "to": "web2"}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Action {
    Move {
        service: String,
        to: String,
    },
    Drain {
        node: String,
    },
    Undrain {
        node: String,
    },
    Verify {
        #[serde(rename = "machine")]
        host: String,
        resource: String,
    },
    Drill,
    /// Needs a superuser.
    Configure(ConfEdit),
}

/// A kind of object in cluster.conf.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ObjectKind {
    /// A `fencedevice`.
    FenceDevice,
    /// The `fence` and `unfence` elements of a node.
    NodeFencing,
    /// A `failoverdomain`.
    FailoverDomain,
    /// A `service`.
    Service,
}

/// An XML element.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ConfElement {
    pub(crate) tag: String,
    pub(crate) attributes: Vec<(String, String)>,
    pub(crate) children: Vec<ConfElement>,
}

/// Creates, replaces or deletes one object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfEdit {
    /// The `config_version` on which the edit is based.
    pub(crate) version: u64,
    pub(crate) object: ObjectKind,
    pub(crate) name: String,
    /// Null deletes the object.
    #[serde(deserialize_with = "Option::deserialize")]
    pub(crate) content: Option<ConfElement>,
}

/// What a user may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// View everything.
    ViewOnly,
    /// Also run actions, and change volumes and hosts.
    Admin,
    /// Also change pools, users and cluster.conf, which can run any program as root.
    Superuser,
}

impl Role {
    pub(crate) const ALL: [Role; 3] = [Role::ViewOnly, Role::Admin, Role::Superuser];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Role::ViewOnly => "view-only",
            Role::Admin => "admin",
            Role::Superuser => "superuser",
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobState {
    #[default]
    Running,
    Done,
    Failed,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct LoginCredentials {
    pub user: String,
    pub password: String,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PasswordChange {
    pub current_password: String,
    pub password: String,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewUser {
    pub name: String,
    pub password: String,
    pub role: Role,
}

/// Changes the fields that are present, and ends the user's sessions.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UserUpdate {
    pub password: Option<String>,
    pub role: Option<Role>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct UserView {
    /// Differs from that of an earlier or later user of the same name.
    pub id: String,
    /// Changes with the role and the password. A request with another version is refused.
    pub version: String,
    pub name: String,
    pub role: Role,
}

data! {
    pub struct Users {
        pub users: Vec<UserView>,
    }

    /// The reply to a change, which is in effect on every node that admits anyone.
    pub struct Distribution {
        /// Always empty.
        pub pending_nodes: Vec<String>,
    }

    pub struct CertificateAuthority {
        /// The certificates that a client must trust.
        pub pem: String,
        /// The SHA-256 fingerprint of the first one.
        pub fingerprint: String,
        /// False if the node presents the administrator's certificate, or uses no TLS.
        pub in_use: bool,
        /// True if the CA was created by release 0.4, and is valid for any name until all nodes are upgraded.
        pub unrestricted: bool,
    }

    pub struct Error {
        /// One of `invalid`, `login`, `forbidden`, `not_found`, `refused`, `too_large`, `throttled` or `unavailable`.
        pub kind: String,
        pub message: String,
    }

    pub struct Session {
        pub user: String,
        pub view_only: bool,
        pub superuser: bool,
        pub csrf: String,
        /// The host that serves the UI.
        pub machine: String,
        pub version: String,
    }

    /// The state of the whole SAN. A list is empty if nothing of its kind exists.
    pub struct Overview {
        pub at_ms: u64,
        /// The host that serves the UI.
        pub machine: String,
        /// Hosts whose data is missing or stale, because they have not finished polling since a viewer connected. If this list is not
        /// empty, repeat the request.
        pub pending: Vec<String>,
        /// The worst level in `problems`.
        pub level: HealthLevel,
        /// The problems, worst first.
        pub problems: Vec<Problem>,
        pub cluster: Option<Cluster>,
        /// The cluster nodes in ID order, followed by the other hosts.
        pub machines: Vec<Machine>,
        pub services: Vec<Service>,
        pub replicas: Vec<Replica>,
        pub volume_groups: Vec<VolumeGroup>,
        pub file_systems: Vec<FileSystem>,
        pub lock_waits: Vec<LockWait>,
        pub targets: Vec<Target>,
        pub disks: Vec<Disk>,
        pub balancers: Vec<Balancer>,
        /// The most recent actions that were confirmed on this host, newest first.
        pub jobs: Vec<Job>,
    }

    pub struct Problem {
        pub level: HealthLevel,
        /// The hosts that report the problem. Empty if it concerns the whole SAN.
        pub machines: Vec<String>,
        pub text: String,
        pub explain: Option<ExplainTopic>,
    }

    /// The cluster, as seen by the host that serves the UI.
    pub struct Cluster {
        pub name: String,
        pub level: HealthLevel,
        pub quorate: bool,
        pub votes: u32,
        pub expected_votes: u32,
        pub quorum_votes: u32,
        /// How many more nodes can fail simultaneously without a loss of quorum, regardless of which nodes fail.
        #[serde(rename = "may_lose")]
        pub tolerated_failures: Option<u32>,
        /// The epoch of the current view.
        pub generation: u64,
        pub config_version: u64,
        /// The quorum disk or witness.
        pub arbiter: Option<Arbiter>,
        /// The failover budget after a node fails.
        pub budget: FailoverTimes,
        pub explain: ExplainTopic,
    }

    pub struct Arbiter {
        pub device: String,
        pub level: HealthLevel,
        pub state: String,
    }

    pub struct FailoverTimes {
        pub detect_ms: u64,
        pub agree_ms: u64,
        pub delay_ms: u64,
        /// The duration of the most recent fence operation.
        pub fence_ms: Option<u64>,
    }

    pub struct Machine {
        pub name: String,
        /// `node`, `storage` (not in a cluster, but serves this one) or `alone`.
        pub role: String,
        pub level: HealthLevel,
        /// For a node: `member`, `joining`, `stale`, `away`, `unclean` (away and not fenced yet) or `fenced`. For other hosts:
        /// `up` or `silent`.
        pub state: String,
        /// Why the host is not reporting its status. While this is set, the host's objects are omitted from all lists.
        pub silent: Option<String>,
        /// Whether it is in standby, and so takes no services.
        pub drained: bool,
        /// The URL of its web UI.
        pub page: Option<String>,
        /// The effect that its failure would have on quorum.
        #[serde(rename = "if_lost")]
        pub failure_effect: Option<String>,
        pub id: Option<u32>,
        pub votes: Option<u32>,
        pub addresses: Vec<String>,
        pub round_trip_us: Option<u64>,
        pub fence_methods: Vec<String>,
        pub version: Option<String>,
        pub uptime_s: Option<u64>,
        pub engines: Vec<String>,
        pub explain: ExplainTopic,
    }

    pub struct Service {
        pub name: String,
        pub level: HealthLevel,
        /// `started`, `starting`, `stopping`, `stopped`, `disabled`, `recoverable`, `recovering` or `failed`. It is `unknown` if
        /// the service does not run on this node, and this node has no information from the others.
        pub state: String,
        pub owners: Vec<String>,
        pub frozen: bool,
        pub changed_ms: Option<u64>,
        /// Each node, and whether the service may run there.
        #[serde(rename = "places")]
        pub placements: Vec<Placement>,
        /// How long the service is unavailable if its node fails.
        pub failover_ms: Option<u64>,
        pub failures: Vec<String>,
        pub explain: ExplainTopic,
    }

    pub struct Placement {
        pub node: String,
        pub allowed: bool,
        /// Whether the service moves to this node if its current node fails.
        pub next: bool,
        pub why: String,
    }

    /// A replicated device, with one side for each host that reports it.
    pub struct Replica {
        pub resource: String,
        pub volume: u32,
        pub level: HealthLevel,
        pub size_bytes: u64,
        pub sides: Vec<ReplicaSide>,
    }

    pub struct ReplicaSide {
        pub machine: String,
        pub level: HealthLevel,
        pub device: String,
        /// The role, in DRBD's terms. The disk and connection states also use DRBD's terms.
        pub role: String,
        pub disk: String,
        pub connection: String,
        pub peer_role: String,
        pub peer_disk: String,
        pub suspended: bool,
        pub out_of_sync_bytes: Option<u64>,
        pub progress: Option<Progress>,
        pub explain: ExplainTopic,
    }

    pub struct Progress {
        /// `resync` or `verify`.
        pub what: String,
        /// The completed fraction, from 0 to 1.
        pub ratio: f64,
        pub bytes_per_second: f64,
        pub seconds_left: Option<f64>,
    }

    pub struct VolumeGroup {
        pub name: String,
        pub level: HealthLevel,
        pub clustered: bool,
        pub size_bytes: u64,
        pub free_bytes: u64,
        pub physical_volumes: u32,
        pub missing_volumes: u32,
        /// The hosts that see the group.
        pub machines: Vec<String>,
        pub volumes: Vec<Volume>,
        pub explain: ExplainTopic,
    }

    pub struct Volume {
        pub name: String,
        /// The lvm2 segment type, such as `linear`, `striped`, `raid1` or `thin-pool`.
        pub layout: String,
        pub size_bytes: u64,
        pub active_on: Vec<String>,
        /// How full a pool or snapshot is, from 0 to 1.
        pub full: Option<f64>,
        /// The progress while images are being synced, from 0 to 1.
        pub copied: Option<f64>,
    }

    pub struct FileSystem {
        /// `CLUSTER:NAME`, or the device if the file system has no lock table.
        pub name: String,
        pub level: HealthLevel,
        pub size_bytes: u64,
        /// `None` until a node has read the totals.
        pub free_bytes: Option<u64>,
        pub journals: u32,
        pub mounts: Vec<Mount>,
    }

    pub struct Mount {
        pub machine: String,
        pub level: HealthLevel,
        pub path: String,
        pub device: String,
        /// `mounting`, `mounted`, `frozen`, `withdrawn` or `unmounting`.
        pub state: String,
        pub journal: Option<u32>,
        /// Why the mount is withdrawn, or what it is waiting for.
        pub why: Option<String>,
        pub glocks: u64,
        pub open_files: u64,
        pub explain: ExplainTopic,
    }

    /// A lock that has waiters.
    pub struct LockWait {
        pub lockspace: String,
        pub resource: String,
        pub level: HealthLevel,
        pub holders: Vec<LockClient>,
        pub waiters: Vec<LockClient>,
        pub explain: ExplainTopic,
    }

    pub struct LockClient {
        pub machine: String,
        pub pid: u32,
        pub command: String,
        /// The mode that it holds or requests, such as `EX` or `PR`.
        pub mode: String,
        pub seconds: f64,
        /// Whether its node has failed and is not fenced yet.
        pub lost: bool,
    }

    pub struct Target {
        pub machine: String,
        pub name: String,
        pub level: HealthLevel,
        pub portals: Vec<String>,
        pub units: Vec<Unit>,
        pub sessions: Vec<TargetSession>,
        pub explain: ExplainTopic,
    }

    pub struct Unit {
        pub lun: u64,
        pub path: String,
        pub size_bytes: u64,
        pub online: bool,
    }

    pub struct TargetSession {
        pub id: u64,
        pub initiator: String,
        /// The cluster to which the initiator says that it belongs.
        pub cluster: Option<String>,
        pub addresses: Vec<String>,
    }

    /// A disk of a host's initiator.
    pub struct Disk {
        pub machine: String,
        pub device: String,
        pub level: HealthLevel,
        pub size_bytes: u64,
        pub paths: Vec<DiskPath>,
        pub explain: ExplainTopic,
    }

    pub struct DiskPath {
        pub target: String,
        pub portal: String,
        pub lun: u64,
        pub state: String,
    }

    /// A virtual service of the load balancer.
    pub struct Balancer {
        pub machine: String,
        pub name: String,
        pub level: HealthLevel,
        pub scheduler: String,
        pub servers: Vec<Server>,
        pub explain: ExplainTopic,
    }

    pub struct Server {
        pub address: String,
        pub up: bool,
        pub weight: u32,
        pub connections: u64,
    }

    pub struct History {
        pub at_ms: u64,
        /// For stored history: the interval between points. The newest points are closer together.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub step_ms: Option<u64>,
        pub series: Vec<TrafficSeries>,
    }

    /// The time series of one object's traffic.
    pub struct TrafficSeries {
        /// `target`, `replica`, `file_system`, `balancer`, `pool` or `volume`.
        pub kind: String,
        pub machine: String,
        /// The object's name: [`Target::name`], `RESOURCE/VOLUME`, [`FileSystem::name`] or [`Balancer::name`].
        pub name: String,
        /// The names of the values that follow the time in each point. A name's suffix gives the unit: `_bytes` is bytes per second,
        /// `_ops` is operations per second, `_us` is microseconds, and `_space` is bytes.
        pub columns: Vec<String>,
        /// `[at_ms, value...]`, oldest first, at irregular intervals. A latency is null if there were no requests.
        pub points: Vec<Vec<Option<f64>>>,
    }

    pub struct Events {
        /// The events, newest first.
        pub events: Vec<Event>,
    }

    pub struct Event {
        pub at_ms: u64,
        /// The host that observed the event.
        pub machine: String,
        /// `daemon`, `view`, `fence`, `service`, `replica`, `file_system`, `session`, `balancer` or `action`.
        pub kind: String,
        pub level: HealthLevel,
        pub text: String,
        /// For an action, the user who confirmed it.
        pub user: Option<String>,
    }

    pub struct Explanation {
        pub machine: String,
        /// The shell command that prints the same text on that host.
        pub command: String,
        /// Multi-line text, which may contain tables.
        pub text: String,
    }

    pub struct Plan {
        /// The confirmation token. It is valid once, in this session, for `valid_s` seconds.
        pub token: String,
        pub valid_s: u64,
        pub title: String,
        /// What will happen, in order.
        pub steps: Vec<String>,
        pub warnings: Vec<String>,
        /// The equivalent shell command, or empty.
        pub command: String,
    }

    pub struct Confirm {
        pub token: String,
    }

    pub struct Job {
        pub id: u64,
        pub at_ms: u64,
        pub user: String,
        pub title: String,
        pub state: JobState,
        /// The result as multi-line text, which may contain tables.
        pub result: String,
    }
}
