//! The data that `plinth status` shows.

use std::collections::BTreeMap;

use attach::Attachment;
pub use attach::api::DeviceView;
use initiator_engine::api::{DiskView, Sid};
use runtime::control;
use runtime::health::{StorageId, Verdict};
use serde::{Deserialize, Serialize};
use target_config::summary::TargetSummary;

/// The operation that returns the full status.
pub type GetStatus = control::GetStatus<DaemonStatus>;

/// A node's status.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DaemonStatus {
    /// The daemon's version.
    pub version: String,
    /// The daemon's PID.
    pub pid: u32,
    /// The configuration root.
    pub root: String,
    /// Seconds since the daemon started.
    pub uptime_s: u64,
    /// All engines, including those that are not running.
    pub engines: Vec<EngineView>,
    /// The target's summary, or `None` if it is not running.
    pub target: Option<TargetSummary>,
    /// The witness and storage fencing service for clusters, if it is running.
    #[serde(default)]
    pub witness: Option<WitnessView>,
    /// The initiator's sessions.
    pub sessions: Vec<SessionSummary>,
    /// The initiator's disks.
    pub disks: Vec<DiskView>,
    /// The open NBD exports and Ceph images.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remotes: Vec<remote::RemoteDiskStatus>,
    /// The attached block devices.
    pub attachments: Vec<Attachment>,
    /// When and why this node was evicted from its cluster.
    #[serde(default)]
    pub evicted: Option<EvictionRecord>,
    /// The current problems, with their causes.
    pub degraded: Vec<String>,
    /// Work in progress that is not a problem, but that `plinth status --wait` waits for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pending: Vec<String>,
    /// Set until the daemon has resumed the mounts that its predecessor left. The text is also in `pending`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resuming: Option<String>,
    /// The devices that the problems in `degraded` concern.
    #[serde(default)]
    pub problem_subjects: ProblemSubjects,
    /// Summary lines of other subsystems, by section title. Their own commands show the details.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "more")]
    pub sections: BTreeMap<String, Vec<String>>,
}

impl DaemonStatus {
    /// Lists the problems of health probes before all others, and records their subjects.
    pub fn add_probe_problems(&mut self, verdict: &Verdict) {
        let mut problems = Vec::new();

        for reading in verdict.problems() {
            let problem = reading.to_string();
            for storage in &reading.storage {
                if let Some(name) = device_name(storage, self.target.as_ref()) {
                    self.problem_subjects.add(name, &problem);
                }
            }

            problems.push(problem);
        }

        problems.dedup();
        self.degraded.splice(..0, problems);
    }
}

/// The name of the device that `storage` refers to. A LUN is resolved to its backing store.
fn device_name<'a>(storage: &'a StorageId, summary: Option<&'a TargetSummary>) -> Option<&'a str> {
    match storage {
        StorageId::Device(name) => Some(name.as_str()),
        StorageId::Lun { target, lun } => {
            let target = summary?.targets.iter().find(|candidate| candidate.name == *target)?;
            target.units.iter().find(|unit| unit.lun == *lun)?.path.as_deref()
        }
    }
}

/// Problems, grouped so that causes are listed before their effects.
#[derive(Debug, Default)]
pub struct Problems {
    /// Components that were working and have failed.
    pub failures: Vec<String>,
    /// Components that the configuration requires but that have not appeared yet.
    pub missing: Vec<String>,
    /// LUNs and attachments whose backing device is missing.
    pub without_device: Vec<String>,
    /// The objects that these problems are about.
    pub subjects: ProblemSubjects,
}

impl Problems {
    /// All problems, in order.
    pub fn into_lines(self) -> impl Iterator<Item = String> {
        self.failures.into_iter().chain(self.missing).chain(self.without_device)
    }
}

/// The object that a problem is about.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum ProblemSubject {
    /// A device that is in the registry, or should be.
    Device {
        name: String,
        /// The device's aliases, and any other devices that the problem is about.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        other_names: Vec<String>,
    },
    /// A kind of subject that a later release has added.
    #[serde(other)]
    Unknown,
}

/// The subjects of problems, keyed by the problem's message.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ProblemSubjects(BTreeMap<String, ProblemSubject>);

impl ProblemSubjects {
    /// Records that `problem` is about the device `name`. Returns `problem`, so that the caller can add it to one of the lists in
    /// [`Problems`].
    #[must_use]
    pub fn device(&mut self, name: &str, problem: String) -> String {
        self.add(name, &problem);
        problem
    }

    /// Records that `problem` is about `device`, in addition to the devices that are already recorded for it.
    pub fn add(&mut self, device: &str, problem: &str) {
        let first = || ProblemSubject::Device { name: device.to_owned(), other_names: Vec::new() };
        if let ProblemSubject::Device { name, other_names } =
            self.0.entry(problem.to_owned()).or_insert_with(first)
            && name.as_str() != device
            && !other_names.iter().any(|other| other == device)
        {
            other_names.push(device.to_owned());
        }
    }

    /// Records that `problem` is about each of `devices`.
    pub fn add_all(&mut self, devices: impl IntoIterator<Item = String>, problem: &str) {
        for device in devices {
            self.add(&device, problem);
        }
    }

    /// Whether `problem` was recorded as being about `device`.
    pub fn is_about(&self, problem: &str, device: &str) -> bool {
        let Some(ProblemSubject::Device { name, other_names }) = self.0.get(problem) else { return false };
        std::iter::once(name).chain(other_names).any(|name| name == device || remote::is_same(name, device))
    }
}

/// Records that a node's incarnation has ended, either because the node was fenced or because the other nodes continued without it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvictionRecord {
    /// The incarnation that ended, as `CLUSTER/NODE/INCARNATION/EPOCH`.
    #[serde(rename = "life")]
    pub incarnation: String,
    /// The time, as a Unix timestamp.
    pub unix: u64,
    /// The reason.
    #[serde(rename = "why")]
    pub reason: String,
    /// Whether the node has rejoined its cluster.
    #[serde(rename = "back")]
    pub has_rejoined: bool,
}

/// The witness and fence service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WitnessView {
    /// The listen address.
    pub address: String,
    /// The clusters whose keys this host has.
    pub clusters: Vec<ServedCluster>,
    /// The number of requests served.
    pub requests: u64,
    /// The number of connections refused.
    pub refused: u64,
}

/// A cluster that the witness serves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServedCluster {
    /// The cluster's name.
    pub name: String,
    /// The node that has the witness's vote.
    pub vote: Option<base::NodeId>,
}

/// The status of an engine.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EngineView {
    /// The engine's name.
    pub engine: String,
    /// Whether it is running.
    pub running: bool,
    /// Whether it is not running only because this host does not use it.
    #[serde(default)]
    pub unused: bool,
    /// Why it is not running, and how to start it.
    #[serde(rename = "why")]
    pub down_reason: Option<String>,
}

/// The summary of a session.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SessionSummary {
    /// The session ID.
    pub sid: Sid,
    /// The target's name.
    pub target: String,
    /// The current portal.
    pub portal: String,
    /// The state, as the kernel names it.
    pub state: String,
    /// The incarnation that owns the session, or `None` if the node was not in a cluster.
    #[serde(default)]
    #[serde(rename = "life")]
    pub incarnation: Option<String>,
    /// Why the session is not logged in.
    #[serde(rename = "why")]
    pub down_reason: Option<String>,
    /// The number of disks.
    pub disks: usize,
}
