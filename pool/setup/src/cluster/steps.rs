//! The changes that a procedure can make on a host.
use ha_admin::files::Installation;
use linux::disks::DiskIdentity;
use pool_api::operations::{DiskAction, DiskRequest};
use replicator_cli::admin::ReplicaChange;
use serde::{Deserialize, Serialize};

use crate::cluster::erasure::Erasure;

/// The state of a host's daemon when the plan was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DaemonState {
    /// It runs with this process ID.
    Running(u32),
    /// systemd has not started it.
    StoppedUnit,
    /// It is not running, and the host has no unit for it.
    Stopped,
}

/// One volume of a resource.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaId {
    /// Its name.
    pub name: String,
    /// The minor number of its device.
    pub minor: u32,
    /// Its number, if the resource has several volumes.
    #[serde(default)]
    pub volume: Option<u16>,
}

impl ReplicaId {
    /// The step that applies `change`.
    pub fn step(&self, change: ReplicaChange) -> Step {
        Step::Replica(self.clone(), change)
    }

    /// The name of its device.
    pub fn device(&self) -> String {
        format!("/dev/drbd{}", self.minor)
    }
}

/// A change or a wait. It does not implement `Debug`, because it may contain a key.
#[derive(Clone, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Step {
    /// Writes a configuration file.
    WriteFile { path: String, text: String, mode: u32 },
    /// Removes a configuration file.
    RemoveFile(String),
    /// Makes the host a node of a cluster.
    InstallCluster(Installation),
    /// Makes the host the witness of a cluster.
    AddWitnessKey { cluster: String, key: Vec<u8> },
    /// Makes the daemon start at boot.
    EnableDaemon,
    /// Makes the daemon run these engines.
    StartDaemon { state: DaemonState, engines: Vec<String> },
    /// Formats a quorum disk.
    FormatQuorumDisk { path: String, label: String },
    /// Erases the start and the end of an unused disk, if it is still the one that was checked.
    WipeDisk { path: String, identity: Option<DiskIdentity>, has_metadata: bool },
    /// Erases the rest of a disk.
    Erase(Erasure),
    /// Marks a replica's former disk as outdated.
    RetireDisk(String),
    /// Makes a resync compare all of a disk that returns to its replica.
    InvalidateDisk(String),
    /// Prepares an unused disk as a further volume of a replica. `disk_bytes` is the size of the smaller of the volume's two disks.
    CreateBlankVolume { path: String, identity: Option<DiskIdentity>, generation: u64, disk_bytes: u64 },
    /// Returns the disks of a deleted resource to the host.
    ForgetDisks(String),
    /// Changes a replica.
    Replica(ReplicaId, ReplicaChange),
    /// Changes a pool's disk.
    PoolDisk(DiskRequest),
    /// Makes the cluster adopt this cluster.conf.
    UpdateCluster(String),
    /// Clears the failures of a cluster resource.
    CleanUp(String),
    /// Waits for quorum.
    WaitForQuorum,
    /// Waits until a replica is connected.
    WaitForPeer(ReplicaId),
    /// Waits until a service accepts logins.
    WaitForService(String),
}

impl Step {
    /// What the step does, for someone who does not need the equivalent command.
    pub fn description(&self) -> String {
        match self {
            Step::WriteFile { path, .. } => format!("write {path}"),
            Step::RemoveFile(path) => format!("remove {path}"),
            Step::InstallCluster(_) => "install the cluster's configuration and key".to_owned(),
            Step::AddWitnessKey { cluster, .. } => format!("become the witness of cluster {cluster}"),
            Step::EnableDaemon => "make plinthd start at boot".to_owned(),
            Step::StartDaemon { .. } => "make plinthd run the configuration".to_owned(),
            Step::FormatQuorumDisk { path, .. } => format!("format the quorum disk {path}"),
            Step::WipeDisk { path, .. } => format!("erase {path}"),
            Step::Erase(Erasure::Verify { path, .. }) => format!("check that all of {path} is blank"),
            Step::Erase(erasure) => format!("erase the old data on {}", erasure.path()),
            Step::RetireDisk(path) => format!("mark {path} as outdated"),
            Step::InvalidateDisk(path) => format!("mark all of {path} for a resync"),
            Step::CreateBlankVolume { path, .. } => format!("erase {path}, and prepare it for replication"),
            Step::ForgetDisks(name) => format!("return the disks of {name} to the host"),
            Step::Replica(ReplicaId { name, .. }, change) => {
                let action = match change {
                    ReplicaChange::CreateMetadata => "prepare the disk of",
                    ReplicaChange::Adjust | ReplicaChange::DropVolumes => "configure",
                    ReplicaChange::ReleaseVolumes => "release the removed disk of",
                    ReplicaChange::Attach => "attach the disk of",
                    ReplicaChange::Detach => "detach the disk of",
                    ReplicaChange::SkipInitialSync => "skip the initial sync of",
                    ReplicaChange::StartInitialSync => "start the initial sync of",
                    ReplicaChange::Promote => "promote",
                    ReplicaChange::Demote => "demote",
                    ReplicaChange::Grow => "grow",
                    ReplicaChange::EnableChecksums => "turn on the checksums of",
                };
                format!("{action} replica {name}")
            }
            Step::PoolDisk(DiskRequest { pool, action, .. }) => match action {
                DiskAction::FormatReplica(device) => format!("format {device} as pool {pool}"),
                DiskAction::EraseReplica(disk) | DiskAction::EraseShared(disk) => format!("erase {disk}"),
                DiskAction::Release => format!("pause pool {pool}, and close its disks"),
                _ => format!("change the disks of pool {pool}"),
            },
            Step::UpdateCluster(_) => "update the cluster's configuration".to_owned(),
            Step::CleanUp(resource) => format!("clear the failures of {resource}"),
            Step::WaitForQuorum => "wait for quorum".to_owned(),
            Step::WaitForPeer(ReplicaId { name, .. }) => format!("wait until replica {name} is connected"),
            Step::WaitForService(name) => format!("wait until {name} accepts logins"),
        }
    }
}

/// A host that takes part in a procedure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// Its name or address.
    pub name: String,
    /// Whether it is the host that runs the procedure.
    pub is_local: bool,
}

impl Host {
    /// This host.
    pub fn local() -> Host {
        Host { name: ha_admin::names::host_name(), is_local: true }
    }

    /// Another host.
    pub fn remote(name: &str) -> Host {
        Host { name: name.to_owned(), is_local: false }
    }
}

/// Steps in the order of execution.
#[derive(Clone, Default)]
pub struct Plan {
    /// Each step with its host.
    pub steps: Vec<(Host, Step)>,
}

impl Plan {
    /// Appends a step.
    pub fn add(&mut self, host: &Host, step: Step) {
        self.steps.push((host.clone(), step));
    }
}
