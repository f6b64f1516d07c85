//! The engine's error type. Its message says what failed and what to do.

use clvm_metadata::{LogicalVolume, VolumeGroup};
use clvm_store::ScanResult;
use clvm_store::scanner::DuplicatePv;
use clvm_volume::VgChangeError;

/// The reason why a request was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{words}")]
pub struct VolumeError {
    /// The object is in use.
    pub is_busy: bool,
    /// The request needs the other nodes, which cannot be reached yet. Nothing was done.
    pub is_early: bool,
    /// The message: what failed, where, and what to do.
    pub words: String,
}

impl VolumeError {
    /// Creates a refusal with this message.
    pub fn new(words: impl Into<String>) -> VolumeError {
        VolumeError { is_busy: false, is_early: false, words: words.into() }
    }

    /// Creates a refusal because the object is in use.
    pub fn busy(words: impl Into<String>) -> VolumeError {
        VolumeError { is_busy: true, is_early: false, words: words.into() }
    }

    pub(crate) fn kind(group: &VolumeGroup, lv: &LogicalVolume, kind: &str) -> VolumeError {
        VolumeError::new(format!(
            "Logical volume {}/{} has type {kind}, which this node cannot use. Linear, striped, raid1, thin and snapshot volumes work.",
            group.name, lv.name
        ))
    }

    pub(crate) fn duplicates(group: &VolumeGroup, looked: &ScanResult) -> VolumeError {
        let advice: Vec<String> = looked.duplicates_of(group).map(DuplicatePv::advice).collect();
        let name = &group.name;
        VolumeError::new(format!(
            "Cannot activate LVs in VG {name} while PVs appear on duplicate devices. {}",
            advice.join(" ")
        ))
    }

    pub(crate) fn partial(group: &VolumeGroup, name: &str) -> VolumeError {
        VolumeError::new(format!(
            "Refusing activation of partial LV {}/{name}.  Use '--activationmode partial' to override.",
            group.name
        ))
    }
}

impl From<VgChangeError> for VolumeError {
    fn from(refusal: VgChangeError) -> VolumeError {
        VolumeError::new(refusal.to_string())
    }
}

/// An error of another subsystem, which the engine only includes in its own messages.
pub type HostError = Box<dyn std::error::Error + Send + Sync>;

/// Why the engine cannot reach the other nodes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The node is not in a cluster.
    #[error("this node is in no cluster; `cman_tool join` brings it in")]
    NoCluster,
    /// The node has no quorum. The text is the cluster engine's explanation.
    #[error("this node has {0}")]
    NoQuorum(String),
    /// The node has quorum, but has not been admitted.
    #[error(
        "this node is not let in among the others yet; `fence_tool ls` says which fencing that waits for"
    )]
    NotAdmitted,
    /// The node was evicted immediately after it joined.
    #[error("this node was put out of its cluster just now")]
    Evicted,
    /// The daemon is shutting down.
    #[error("the node daemon ends")]
    ShuttingDown,
}
