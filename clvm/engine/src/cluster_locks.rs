//! The other nodes of the cluster, and the locks that exclude them from changing or activating a clustered VG.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::lock;
use clvm_core::cluster::BackupStep;
use clvm_formats::metadata::{LogicalVolume, Uuid, VolumeGroup};

use crate::active_groups::ActiveGroups;
use crate::change_effects::{destructively_changed_lvs, remapped_lvs};
use crate::clustered::{can_be_shared, is_clustered};
use crate::error::{JoinError, VolumeError};
use crate::host::VolumeHost;

/// How long a request waits for this node to join the other nodes of a quorate cluster.
pub(crate) const CLUSTER_JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a request waits for another node's change, which may itself be waiting for a node to be fenced.
pub(crate) const CHANGE_LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the worker waits for a command or another node to release the lock of a VG that it needs to change.
pub(crate) const VG_LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// The engine's interface to the other nodes.
pub trait PeerNodes: Send + Sync {
    /// Suspends I/O to these volumes of a VG on the other nodes until [`PeerNodes::reload`] is called.
    ///
    /// # Errors
    /// A node cannot suspend them, or this node has no quorum or is being fenced.
    fn suspend(&self, group: Uuid, volumes: Vec<Uuid>) -> Result<(), VolumeError>;
    /// Makes the other nodes load the on-disk metadata. Returns a message for each node that failed.
    fn reload(&self, group: Uuid) -> Vec<String>;
    /// Makes the other nodes activate the named volumes of a VG. Returns a message for each node that failed.
    fn activate(&self, group: &str, volumes: &[String]) -> Vec<String>;
    /// Makes the other nodes deactivate the named volumes, or all volumes of the VG. Returns a message for each node that failed.
    fn deactivate(&self, group: &str, volumes: &[String]) -> Vec<String>;
    /// Makes the other nodes run a step of a volume's backup or restore. Returns a message for each node that failed.
    fn step(&self, volume: Uuid, step: BackupStep) -> Vec<String>;
    /// Returns this node's ID and the IDs of all members.
    fn nodes(&self) -> (u32, Vec<u32>);
    /// Takes a volume's activation lock in exclusive or shared mode, or converts the lock if it is already held. Returns whether
    /// it was exclusive before, or `None` if it was not held.
    ///
    /// # Errors
    /// Other nodes are using the volume, and the message names them. The lock is unchanged.
    fn claim(
        &self,
        group: &VolumeGroup,
        volume: &LogicalVolume,
        is_exclusive: bool,
    ) -> Result<Option<bool>, VolumeError>;
    /// Releases a volume's activation lock.
    fn release(&self, group: Uuid, volume: Uuid);
    /// Takes the VG lock for a change that the daemon itself makes. Dropping the result releases it.
    ///
    /// # Errors
    /// A command holds the lock.
    fn lock(&self, group: &VolumeGroup) -> Result<Box<dyn Send>, VolumeError>;
    /// Takes the VG's change lock. It prevents other nodes from changing the VG until this change or activation has finished, even
    /// if the command that holds the VG lock exits.
    ///
    /// # Errors
    /// Another node's change takes longer than `timeout`.
    fn lock_for_change(&self, group: &VolumeGroup, timeout: Duration) -> Result<Box<dyn Send>, VolumeError>;
}

/// The previous state of activation locks: whether each was exclusive, or `None` if it was not held.
pub(crate) type PreviousLockModes = Vec<(Uuid, Option<bool>)>;

/// The cluster locks that a change has acquired and must release.
#[derive(Default)]
pub(crate) struct ClusterChange {
    /// The other nodes, or `None` if the VG is not clustered.
    pub peers: Option<Arc<dyn PeerNodes>>,
    /// The previous lock modes of the LVs that can no longer be shared.
    exclusive_locks: PreviousLockModes,
    /// The previous lock modes of the LVs that are removed or reduced.
    destructive_locks: PreviousLockModes,
    /// The VG before the change.
    before: Option<VolumeGroup>,
}

/// Reaches the other nodes, and takes the cluster-wide locks of VGs and LVs.
pub(crate) struct ClusterLocks {
    host: Arc<dyn VolumeHost>,
    /// The other nodes, while this node is a cluster member.
    peer_nodes: Mutex<Option<Arc<dyn PeerNodes>>>,
}

impl ClusterLocks {
    pub fn new(host: Arc<dyn VolumeHost>) -> ClusterLocks {
        ClusterLocks { host, peer_nodes: Mutex::default() }
    }

    pub fn set_peer_nodes(&self, peers: Option<Arc<dyn PeerNodes>>) {
        *lock(&self.peer_nodes) = peers;
    }

    /// Waits until the other nodes can be reached, and returns them. Returns `None` if this node is not in a cluster.
    pub fn wait_for_peers(&self, timeout: Duration) -> Result<Option<Arc<dyn PeerNodes>>, JoinError> {
        let current_peers = || lock(&self.peer_nodes).clone();
        if let Some(peers) = current_peers() {
            return Ok(Some(peers));
        }

        let has_joined = self.host.wait_for_join(timeout)?;
        has_joined.then(|| current_peers().ok_or(JoinError::Evicted)).transpose()
    }

    /// Runs a request. If the request fails because this node has not joined the other nodes yet, waits for the join and retries once.
    /// No other change is blocked during the wait.
    pub fn retry_after_join<T>(
        &self,
        request: impl Fn() -> Result<T, VolumeError>,
    ) -> Result<T, VolumeError> {
        match request() {
            Err(e) if e.needs_cluster => {
                // If the node does not join, the second refusal says why.
                drop(self.wait_for_peers(CLUSTER_JOIN_TIMEOUT));
                request()
            }
            result => result,
        }
    }

    /// Returns the other nodes if a VG is clustered.
    ///
    /// # Errors
    /// The VG is clustered, and the other nodes cannot be reached now.
    pub fn peers_if_clustered(&self, group: &VolumeGroup) -> Result<Option<Arc<dyn PeerNodes>>, VolumeError> {
        if !is_clustered(group) {
            return Ok(None);
        }

        let peers = self.wait_for_peers(Duration::ZERO).and_then(|peers| peers.ok_or(JoinError::NoCluster));
        peers.map(Some).map_err(|reason| VolumeError {
            needs_cluster: true,
            ..VolumeError::new(format!("VG {} is clustered, but {reason}", group.name))
        })
    }

    /// Takes the change lock of a clustered VG before a local table swap. Without the lock, the swap could load metadata that
    /// another node is replacing, or resume volumes that are suspended for that node. The caller must not hold the `changes` lock,
    /// because the other node's change waits for this node to reload.
    pub fn exclude_peer_changes(
        &self,
        vg: &VolumeGroup,
        timeout: Duration,
    ) -> Result<Option<Box<dyn Send>>, VolumeError> {
        self.peers_if_clustered(vg)?.map(|peers| peers.lock_for_change(vg, timeout)).transpose()
    }

    /// Takes the activation locks of LVs, and returns the locks' previous modes. If any lock is refused, all are restored to their
    /// previous modes.
    pub fn claim(
        &self,
        vg: &VolumeGroup,
        lvs: &[Uuid],
        is_exclusive: bool,
    ) -> Result<PreviousLockModes, VolumeError> {
        let mut before = PreviousLockModes::new();
        let Some(peers) = self.peers_if_clustered(vg)? else { return Ok(before) };

        for lv in vg.lvs.iter().filter(|lv| lvs.contains(&lv.uuid)) {
            let needs_exclusive = is_exclusive || !can_be_shared(vg, &lv.name);
            match peers.claim(vg, lv, needs_exclusive) {
                Ok(was_exclusive) => before.push((lv.uuid, was_exclusive)),
                Err(e) => {
                    self.restore_lock_modes(vg, &before);
                    return Err(e);
                }
            }
        }

        Ok(before)
    }

    /// Restores activation locks to their previous state.
    pub fn restore_lock_modes(&self, vg: &VolumeGroup, before: &PreviousLockModes) {
        let Some(peers) = lock(&self.peer_nodes).clone().filter(|_| is_clustered(vg)) else { return };
        for (uuid, was_exclusive) in before {
            let lv = vg.lvs.iter().find(|lv| lv.uuid == *uuid);
            match (was_exclusive, lv) {
                (Some(was_exclusive), Some(lv)) => {
                    if let Err(e) = peers.claim(vg, lv, *was_exclusive) {
                        tracing::warn!(vg = %vg.name, error = %e, "cannot restore the previous mode of an activation lock");
                    }
                }
                _ => peers.release(vg.uuid, *uuid),
            }
        }
    }

    /// Takes exclusive locks on the LVs that a change removes or reduces, and on those that can no longer be shared afterwards,
    /// for example because they get a snapshot.
    pub fn lock_lvs_exclusively(
        &self,
        before: &VolumeGroup,
        next: Option<&VolumeGroup>,
        change: &mut ClusterChange,
    ) -> Result<(), VolumeError> {
        change.before = Some(before.clone());
        change.destructive_locks = self.claim(before, &destructively_changed_lvs(before, next), true)?;

        let Some(next) = next else { return Ok(()) };
        let becomes_unshareable =
            |lv: &&LogicalVolume| can_be_shared(before, &lv.name) && !can_be_shared(next, &lv.name);
        let unshareable: Vec<Uuid> = next.lvs.iter().filter(becomes_unshareable).map(|lv| lv.uuid).collect();

        change.exclusive_locks = self.claim(next, &unshareable, true)?;
        Ok(())
    }

    /// Finishes a change, whether or not it was committed: restores the locks and makes the other nodes reload. Returns a message
    /// for each node that failed.
    pub fn finish_cluster_change(
        &self,
        groups: &ActiveGroups,
        group: Uuid,
        change: &ClusterChange,
        is_committed: bool,
    ) -> Vec<String> {
        let Some(peers) = &change.peers else { return Vec::new() };
        let active_lvs: Vec<Uuid> = groups
            .view()
            .iter()
            .filter(|active_group| active_group.vg.uuid == group)
            .flat_map(|active_group| active_group.requested_lvs.keys().copied())
            .collect();

        let is_retained = |(lv, _): &(Uuid, Option<bool>)| !is_committed || active_lvs.contains(lv);
        let (retained, released): (PreviousLockModes, PreviousLockModes) =
            change.destructive_locks.iter().partition(|lv_lock| is_retained(lv_lock));

        if let Some(before) = &change.before {
            if !is_committed {
                self.restore_lock_modes(before, &change.exclusive_locks);
            }
            self.restore_lock_modes(before, &retained);
        }

        let released =
            released.iter().chain(change.exclusive_locks.iter().filter(|lv_lock| !is_retained(lv_lock)));
        for (lv, _) in released {
            peers.release(group, *lv);
        }

        peers.reload(group)
    }

    /// Releases the activation locks of deactivated LVs.
    pub fn release(&self, vg: &VolumeGroup, lvs: &[Uuid]) {
        let Some(peers) = lock(&self.peer_nodes).clone().filter(|_| is_clustered(vg)) else { return };
        for lv in lvs.iter() {
            peers.release(vg.uuid, *lv);
        }
    }
}

/// Makes the other nodes suspend the volumes that a change moves.
pub(crate) fn suspend_on_peers(
    peers: &dyn PeerNodes,
    old: &VolumeGroup,
    next: Option<&VolumeGroup>,
) -> Result<(), VolumeError> {
    let all = || old.lvs.iter().map(|lv| lv.uuid).collect();
    let moved = next.map_or_else(all, |next| remapped_lvs(old, next));
    if moved.is_empty() { Ok(()) } else { peers.suspend(old.uuid, moved) }
}
