//! The engine's error type. Its message says what failed and what to do.

use base::invariant::Violation;
use clvm_api::store::ScanResult;
use clvm_api::store::scanner::DuplicatePv;
use clvm_formats::metadata::{LogicalVolume, VolumeGroup};
use clvm_formats::volume::VgChangeError;

/// The reason why a request was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct VolumeError {
    /// The object is in use.
    pub is_busy: bool,
    /// The request needs the other nodes, which cannot be reached yet. Nothing was done.
    pub needs_cluster: bool,
    /// The message: what failed, where, and what to do.
    pub message: String,
}

impl VolumeError {
    /// Creates a refusal with this message.
    pub fn new(message: impl Into<String>) -> VolumeError {
        VolumeError { is_busy: false, needs_cluster: false, message: message.into() }
    }

    /// Creates a refusal because the object is in use.
    pub fn busy(message: impl Into<String>) -> VolumeError {
        VolumeError { is_busy: true, needs_cluster: false, message: message.into() }
    }

    pub(crate) fn unsupported_type(group: &VolumeGroup, lv: &LogicalVolume, kind: &str) -> VolumeError {
        VolumeError::new(format!(
            "Logical volume {}/{} has unsupported type {kind}. This node supports linear, striped, raid1, raid10, thin and snapshot volumes.",
            group.name, lv.name
        ))
    }

    pub(crate) fn duplicates(group: &VolumeGroup, scan: &ScanResult) -> VolumeError {
        let advice: Vec<String> = scan.duplicates_of(group).map(DuplicatePv::advice).collect();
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

    /// The refusal to activate a VG with the same name as the VG `active`, because their devices would have
    /// the same names.
    pub(crate) fn name_in_use(active: &VolumeGroup) -> VolumeError {
        VolumeError::busy(format!(
            "another volume group named {} (UUID {}) has active volumes",
            active.name, active.uuid
        ))
    }
}

impl From<VgChangeError> for VolumeError {
    fn from(refusal: VgChangeError) -> VolumeError {
        VolumeError::new(refusal.to_string())
    }
}

impl From<Violation> for VolumeError {
    fn from(violation: Violation) -> VolumeError {
        VolumeError::new(violation.to_string())
    }
}

/// An error of another subsystem, which the engine only includes in its own messages.
pub type HostError = Box<dyn std::error::Error + Send + Sync>;

/// Why the engine cannot reach the other nodes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The node is not in a cluster.
    #[error("this node is not in a cluster; run `cman_tool join` to join one")]
    NoCluster,
    /// The node has no quorum. The text is the cluster engine's explanation.
    #[error("this node has {0}")]
    NoQuorum(String),
    /// The node has quorum, but has not been admitted.
    #[error(
        "this node has not been admitted to the cluster yet; run `fence_tool ls` to see the pending fencing"
    )]
    NotAdmitted,
    /// The node was evicted immediately after it joined.
    #[error("this node has just been evicted from the cluster")]
    Evicted,
    /// The daemon is shutting down.
    #[error("the node daemon is shutting down")]
    ShuttingDown,
}
