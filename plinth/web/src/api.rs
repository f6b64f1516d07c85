//! What the page asks, and what it is answered. All of it is JSON below `/api/v1`.
//!
//! | request | body | answer |
//! |---|---|---|
//! | `POST session` | [`Login`] | [`Session`], and a cookie |
//! | `GET session` | | [`Session`] |
//! | `DELETE session` | | `{}` |
//! | `GET overview` | | [`Overview`] |
//! | `GET history` | | [`History`] |
//! | `GET events` | | [`Events`] |
//! | `POST explain` | [`Topic`] | [`Explanation`] |
//! | `POST plan` | [`Action`] | [`Plan`]: nothing is changed |
//! | `POST confirm` | [`Confirm`] | [`Job`], at once; [`Overview::jobs`] tells how it ends |
//!
//! All but the login need the cookie, and all that are no `GET` the header `X-Plinth-Csrf` with [`Session::csrf`]. A body is
//! `application/json`. A refusal is an [`Error`]: 400, 401 (log in), 403, 404, 409 (not possible now), 413, 429 (with `Retry-After`), 503.
//!
//! Times are milliseconds since 1970 by the clock of the machine that saw the thing. Later releases add fields and words, and take none away.
#![allow(missing_docs, reason = "a field has a text where its name does not say it all")]

use serde::{Deserialize, Serialize};

/// Where all of it is.
pub const PREFIX: &str = "/api/v1";
/// The header that only the page can send.
pub const CSRF_HEADER: &str = "x-plinth-csrf";

macro_rules! data {
    ($($item:item)*) => { $(#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)] #[serde(default)] $item)* };
}

/// How something does. The worse one is the greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Level {
    #[default]
    Ok,
    /// It works, and not as it should.
    Warn,
    /// It does not work, or waits.
    Bad,
}

/// What is to be explained: the page sends back what an `explain` field has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topic {
    pub kind: TopicKind,
    /// Who is asked.
    pub machine: String,
    #[serde(default)]
    pub name: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TopicKind {
    /// All that a machine does.
    #[default]
    Machine,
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

/// What can be done: `{"kind": "move", "service": "service:web", "to": "web2"}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Action {
    Move { service: String, to: String },
    Drain { node: String },
    Undrain { node: String },
    Verify { machine: String, resource: String },
    Drill,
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
pub struct Login {
    pub user: String,
    pub password: String,
}

data! {
    pub struct Error {
        /// `invalid`, `login`, `forbidden`, `not_found`, `refused`, `too_large`, `throttled`, `unavailable`.
        pub kind: String,
        pub message: String,
    }

    pub struct Session {
        pub user: String,
        pub view_only: bool,
        pub csrf: String,
        /// Who serves the page.
        pub machine: String,
        pub version: String,
    }

    /// The whole SAN. A list is empty where there is no such thing.
    pub struct Overview {
        pub at_ms: u64,
        /// Who serves the page.
        pub machine: String,
        /// Machines whose part is missing or old, since they have not been through it since somebody began to look: ask again.
        pub pending: Vec<String>,
        /// The worst of `problems`.
        pub level: Level,
        /// The worst first.
        pub problems: Vec<Problem>,
        pub cluster: Option<Cluster>,
        /// Nodes by their ids, then the others.
        pub machines: Vec<Machine>,
        pub services: Vec<Service>,
        pub replicas: Vec<Replica>,
        pub volume_groups: Vec<VolumeGroup>,
        pub file_systems: Vec<FileSystem>,
        pub lock_waits: Vec<LockWait>,
        pub targets: Vec<Target>,
        pub disks: Vec<Disk>,
        pub balancers: Vec<Balancer>,
        /// The last actions that were confirmed here, the newest first.
        pub jobs: Vec<Job>,
    }

    pub struct Problem {
        pub level: Level,
        /// Who says so; none: it is about all.
        pub machines: Vec<String>,
        pub text: String,
        pub explain: Option<Topic>,
    }

    /// As the machine that serves the page sees it.
    pub struct Cluster {
        pub name: String,
        pub level: Level,
        pub quorate: bool,
        pub votes: u32,
        pub expected_votes: u32,
        pub quorum_votes: u32,
        /// So many more nodes may die at a time, whichever they are, and there is quorum still.
        pub may_lose: Option<u32>,
        /// The number of the view.
        pub generation: u64,
        pub config_version: u64,
        /// The quorum disk or witness.
        pub arbiter: Option<Arbiter>,
        /// After a node's death.
        pub budget: Budget,
        pub explain: Topic,
    }

    pub struct Arbiter {
        pub device: String,
        pub level: Level,
        pub state: String,
    }

    pub struct Budget {
        pub detect_ms: u64,
        pub agree_ms: u64,
        pub delay_ms: u64,
        /// What the last fence took.
        pub fence_ms: Option<u64>,
    }

    pub struct Machine {
        pub name: String,
        /// `node`, `storage` (it is in no cluster, and serves this one) or `alone`.
        pub role: String,
        pub level: Level,
        /// `member`, `joining`, `stale`, `away`, `unclean` (away and not fenced yet), `fenced`; of others than nodes `up` or `silent`.
        pub state: String,
        /// Why it tells nothing. What it has is left out of all lists then.
        pub silent: Option<String>,
        /// It takes no services.
        pub drained: bool,
        /// Where a browser finds its page.
        pub page: Option<String>,
        /// What its death would mean for quorum.
        pub if_lost: Option<String>,
        pub id: Option<u32>,
        pub votes: Option<u32>,
        pub addresses: Vec<String>,
        pub round_trip_us: Option<u64>,
        pub fence_methods: Vec<String>,
        pub version: Option<String>,
        pub uptime_s: Option<u64>,
        pub engines: Vec<String>,
        pub explain: Topic,
    }

    pub struct Service {
        pub name: String,
        pub level: Level,
        /// `started`, `starting`, `stopping`, `stopped`, `disabled`, `recoverable`, `recovering`, `failed`; `unknown`: it does
        /// not run on this node, which has no word of the others.
        pub state: String,
        pub owners: Vec<String>,
        pub frozen: bool,
        pub changed_ms: Option<u64>,
        /// Each node, and whether the service may go there.
        pub places: Vec<Place>,
        /// How long it is away if its node dies.
        pub failover_ms: Option<u64>,
        pub failures: Vec<String>,
        pub explain: Topic,
    }

    pub struct Place {
        pub node: String,
        pub allowed: bool,
        /// It goes there if its node dies.
        pub next: bool,
        pub why: String,
    }

    /// One device, with a side for each machine that tells of it.
    pub struct Replica {
        pub resource: String,
        pub volume: u32,
        pub level: Level,
        pub size_bytes: u64,
        pub sides: Vec<Side>,
    }

    pub struct Side {
        pub machine: String,
        pub level: Level,
        pub device: String,
        /// DRBD's words.
        pub role: String,
        pub disk: String,
        pub connection: String,
        pub peer_role: String,
        pub peer_disk: String,
        pub suspended: bool,
        pub out_of_sync_bytes: Option<u64>,
        pub progress: Option<Progress>,
        pub explain: Topic,
    }

    pub struct Progress {
        /// `resync` or `verify`.
        pub what: String,
        /// From 0 to 1.
        pub ratio: f64,
        pub bytes_per_second: f64,
        pub seconds_left: Option<f64>,
    }

    pub struct VolumeGroup {
        pub name: String,
        pub level: Level,
        pub clustered: bool,
        pub size_bytes: u64,
        pub free_bytes: u64,
        pub physical_volumes: u32,
        pub missing_volumes: u32,
        /// Who sees it.
        pub machines: Vec<String>,
        pub volumes: Vec<Volume>,
        pub explain: Topic,
    }

    pub struct Volume {
        pub name: String,
        /// lvm2's word: `linear`, `striped`, `raid1`, `thin-pool`...
        pub layout: String,
        pub size_bytes: u64,
        pub active_on: Vec<String>,
        /// Of a pool or a snapshot, from 0 to 1.
        pub full: Option<f64>,
        /// While images are copied, from 0 to 1.
        pub copied: Option<f64>,
    }

    pub struct FileSystem {
        /// `CLUSTER:NAME`, or the device of one that has no lock table.
        pub name: String,
        pub level: Level,
        pub size_bytes: u64,
        /// None until a node has read the totals.
        pub free_bytes: Option<u64>,
        pub journals: u32,
        pub mounts: Vec<Mount>,
    }

    pub struct Mount {
        pub machine: String,
        pub level: Level,
        pub path: String,
        pub device: String,
        /// `mounting`, `mounted`, `frozen`, `withdrawn`, `unmounting`.
        pub state: String,
        pub journal: Option<u32>,
        /// Why it is withdrawn, or what it waits for.
        pub why: Option<String>,
        pub glocks: u64,
        pub open_files: u64,
        pub explain: Topic,
    }

    /// A lock that somebody waits for.
    pub struct LockWait {
        pub lockspace: String,
        pub resource: String,
        pub level: Level,
        pub holders: Vec<Party>,
        pub waiters: Vec<Party>,
        pub explain: Topic,
    }

    pub struct Party {
        pub machine: String,
        pub pid: u32,
        pub command: String,
        /// What it holds, or waits for: `EX`, `PR`...
        pub mode: String,
        pub seconds: f64,
        /// Its node is lost, and not fenced yet.
        pub lost: bool,
    }

    pub struct Target {
        pub machine: String,
        pub name: String,
        pub level: Level,
        pub portals: Vec<String>,
        pub units: Vec<Unit>,
        pub sessions: Vec<TargetSession>,
        pub explain: Topic,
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
        pub addresses: Vec<String>,
    }

    /// What a machine's initiator has.
    pub struct Disk {
        pub machine: String,
        pub device: String,
        pub level: Level,
        pub size_bytes: u64,
        pub paths: Vec<DiskPath>,
        pub explain: Topic,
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
        pub level: Level,
        pub scheduler: String,
        pub servers: Vec<Server>,
        pub explain: Topic,
    }

    pub struct Server {
        pub address: String,
        pub up: bool,
        pub weight: u32,
        pub connections: u64,
    }

    pub struct History {
        pub at_ms: u64,
        pub series: Vec<Series>,
    }

    /// What went through one thing.
    pub struct Series {
        /// `target`, `replica`, `file_system` or `balancer`.
        pub kind: String,
        pub machine: String,
        /// [`Target::name`], `RESOURCE/VOLUME`, [`FileSystem::name`], [`Balancer::name`].
        pub name: String,
        /// What a point has behind its time. A name ends in its unit: `_bytes` and `_ops` a second, or `_us`.
        pub columns: Vec<String>,
        /// `[at_ms, value...]`, the oldest first, at uneven distances. A latency is null where nothing was asked.
        pub points: Vec<Vec<Option<f64>>>,
    }

    pub struct Events {
        /// The newest first.
        pub events: Vec<Event>,
    }

    pub struct Event {
        pub at_ms: u64,
        /// Who saw it.
        pub machine: String,
        /// `daemon`, `view`, `fence`, `service`, `replica`, `file_system`, `session`, `balancer` or `action`.
        pub kind: String,
        pub level: Level,
        pub text: String,
        /// Of an action.
        pub user: Option<String>,
    }

    pub struct Explanation {
        pub machine: String,
        /// What says the same in a shell there.
        pub command: String,
        /// Lines; some are tables.
        pub text: String,
    }

    pub struct Plan {
        /// Valid once, in this session, for `valid_s`.
        pub token: String,
        pub valid_s: u64,
        pub title: String,
        /// What will happen, in order.
        pub steps: Vec<String>,
        pub warnings: Vec<String>,
        /// What does the same in a shell.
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
        /// What came of it: lines; some are tables.
        pub result: String,
    }
}
