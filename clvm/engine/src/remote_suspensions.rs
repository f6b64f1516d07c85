//! Tracks the volumes that are suspended for a change on another node.
//!
//! Suspend and reload requests run on different threads, so they can overtake each other. Their positions in the
//! cluster's message order show which change each one belongs to.

use std::collections::BTreeMap;
use std::sync::Mutex;

use base::lock;
use clvm_formats::metadata::Uuid;
use runtime::health;

use crate::error::VolumeError;
use crate::probes;
use crate::table_swap::SuspendedVolumes;

#[derive(Default)]
struct SuspensionState {
    /// All suspend requests up to this position in the cluster's message order have been processed.
    processed_position: u64,
    /// The positions of changes after `processed_position` that have already finished, by VG.
    finished_positions: BTreeMap<Uuid, u64>,
    /// The suspended volumes by VG, with the position of the suspend request.
    volumes: BTreeMap<Uuid, (u64, SuspendedVolumes, health::InFlight)>,
    /// The position of the latest suspend request that was accepted, by VG. Its volumes may still be draining.
    suspend_positions: BTreeMap<Uuid, u64>,
    /// The position of the latest reload request, by VG.
    reload_positions: BTreeMap<Uuid, u64>,
    /// The VG that is being reloaded, or that is being activated for another node.
    reloading_group: Option<Uuid>,
}

/// The volumes that are suspended for changes on other nodes.
pub(crate) struct RemoteSuspensions {
    state: Mutex<SuspensionState>,
    probe: health::Probe,
}

impl RemoteSuspensions {
    pub fn new() -> RemoteSuspensions {
        RemoteSuspensions { state: Mutex::default(), probe: probes::suspension_probe() }
    }

    /// Accepts a suspend request, before its volumes drain.
    pub fn accept_suspend(&self, group: Uuid, position: u64) -> Result<(), VolumeError> {
        let mut suspension = lock(&self.state);

        // The reload would resume the volumes. Do not wait for it, because that would block the requests for
        // other VGs.
        if suspension.reloading_group == Some(group) {
            return Err(VolumeError::busy(
                "an earlier change to the volume group is still being loaded; try again",
            ));
        }

        let latest_position = suspension.suspend_positions.entry(group).or_default();
        *latest_position = position.max(*latest_position);
        Ok(())
    }

    /// Keeps volumes suspended until their change is reloaded. `drained` is the result of suspending them.
    pub fn hold(
        &self,
        group: Uuid,
        position: u64,
        suspended: SuspendedVolumes,
        drained: Result<(), VolumeError>,
    ) -> Result<(), VolumeError> {
        let mut suspension = lock(&self.state);

        // If an earlier change has not been reloaded, its volumes still have stale tables. Merge the earlier
        // and the new set of suspended volumes. The sets may overlap, so dropping either one could resume the
        // stale volumes.
        if let Some((latest_position, earlier, _)) = suspension.volumes.get_mut(&group) {
            *latest_position = position.max(*latest_position);
            earlier.merge(suspended);
            return drained;
        }

        drained?;

        // The change may have finished in the meantime.
        if suspension.finished_positions.get(&group).is_none_or(|finished| *finished < position) {
            suspension.volumes.insert(group, (position, suspended, self.probe.track_request()));
        }
        Ok(())
    }

    /// Records that all suspend requests for earlier positions have been handled.
    pub fn mark_processed(&self, position: u64) {
        let mut suspension = lock(&self.state);
        suspension.processed_position = suspension.processed_position.max(position);
        suspension.finished_positions.retain(|_, finished| *finished > position);
    }

    /// Accepts a reload request, before it waits for the change in progress.
    pub fn accept_reload(&self, group: Uuid, position: u64) {
        let mut suspension = lock(&self.state);
        if position > suspension.processed_position {
            suspension.finished_positions.insert(group, position);
        }

        suspension.reload_positions.insert(group, position);
    }

    /// Resumes the volumes that were suspended before `position`.
    pub fn resume(&self, group: Uuid, position: u64) {
        let mut suspension = lock(&self.state);

        // Do not resume volumes that the next change has already suspended.
        let is_this_change =
            suspension.volumes.get(&group).is_some_and(|(suspend_position, ..)| *suspend_position < position);
        let volumes = if is_this_change { suspension.volumes.remove(&group) } else { None };
        drop(suspension);
        drop(volumes);
    }

    /// Resumes all volumes and forgets all positions, which mean nothing once this node has left its cluster.
    pub fn clear(&self) {
        *lock(&self.state) = SuspensionState::default();
    }

    /// Returns the VGs that have suspended volumes.
    pub fn groups(&self) -> Vec<Uuid> {
        lock(&self.state).volumes.keys().copied().collect()
    }

    /// Runs `reload`, and refuses suspend requests for the VG until it returns. Returns `None` instead if another node has
    /// suspended the VG and has not requested a reload yet, because a table swap would resume the volumes during that node's
    /// change. The caller must hold the `changes` lock.
    pub fn reload_unless_superseded<T>(&self, group: Uuid, reload: impl FnOnce() -> T) -> Option<T> {
        {
            let mut suspension = lock(&self.state);
            if suspension.suspend_positions.get(&group) > suspension.reload_positions.get(&group) {
                return None;
            }

            suspension.reloading_group = Some(group);
        }

        let result = reload();
        lock(&self.state).reloading_group = None;
        Some(result)
    }
}
