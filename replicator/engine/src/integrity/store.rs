//! Puts the checksum stores into use that other threads have opened.

use std::sync::Arc;

use block::BlockDevice;
use checksums::{Access, ChecksumDevice, Placement};
use replicator_formats::wire::DiskState;
use runtime::task;
use scrub::{CheckedDisk, Scrubber, Settings};

use super::{IntegrityError, StoreHistory, VolumeChecksums, WriteHistory};
use crate::disk::OpenChecksums;

/// How many rounds of the disk watch pass before settings that have failed are applied again.
const RETRY_ROUNDS: u64 = 30;

/// The checksums for a disk that is about to be attached.
#[derive(Default)]
pub(crate) struct PreparedChecksums {
    pub settings: Option<Settings>,
    pub file: String,
    pub open: Option<OpenChecksums>,
    pub error: Option<String>,
    pub needs_scrub: bool,
    pub history: StoreHistory,
    /// Only for an attach.
    pub writes: Option<WriteHistory>,
}

/// A volume's state before a change of its settings.
pub(crate) struct CurrentChecksums {
    pub settings: Option<Settings>,
    /// The scrubber, and whether the disk has extents for the store.
    pub open: Option<(Arc<Scrubber>, bool)>,
    pub disk: CheckedDisk,
    pub state: DiskState,
    pub placement: Option<Placement>,
    pub history: StoreHistory,
}

impl VolumeChecksums<'_> {
    /// Returns `None` without a disk.
    pub fn current(&self) -> Option<CurrentChecksums> {
        let disk = self.cx.volume.disk.as_ref()?;

        Some(CurrentChecksums {
            settings: self.integrity.wanted_settings(),
            open: self
                .checksums()
                .map(|open| (Arc::clone(&open.scrubber), open.device.placement().is_some())),
            disk: CheckedDisk {
                device: Arc::clone(&disk.checksums.disk),
                uncached: disk.checksums.uncached.clone(),
                bytes: disk.data_sectors * 512,
            },
            state: self.state().disk,
            placement: self.declaration().and_then(|pool| pool.placement),
            history: self.integrity.history,
        })
    }

    /// The checksum layer if it covers less than `data_bytes`, and whether its store is on the disk.
    pub fn layer_smaller_than(
        &self,
        data_bytes: u64,
    ) -> Result<Option<(ChecksumDevice, bool)>, IntegrityError> {
        let disk = self.cx.volume.disk.as_ref().ok_or(IntegrityError::NoDisk)?;
        let open = disk.checksums.open.as_ref().filter(|_| disk.data_sectors * 512 < data_bytes);

        Ok(open.map(|open| (open.device.clone(), open.scrubber.status().is_on_disk)))
    }

    /// The checksums of a disk that is rejoining its pool.
    pub fn rejoining_sums(&self) -> Option<Arc<dyn BlockDevice>> {
        let open = self.checksums().filter(|_| self.integrity.history == StoreHistory::Rejoining)?;
        Some(open.device.with_access(Access::Sums))
    }

    /// Returns the stamp that the disk must have from now on, or `None` without a disk.
    pub fn install(&mut self, prepared: PreparedChecksums) -> Option<u64> {
        let PreparedChecksums { settings, file, open, mut error, needs_scrub, history, writes } = prepared;
        let (env, volume) = (&*self.cx.env, &mut *self.cx.volume);
        let is_idle = env.disks.pending(self.cx.machine.key(), volume.number) == 0;
        let layer = &mut volume.disk.as_mut()?.checksums;

        if let Some(open) = &open {
            open.device.set_resync_target(volume.reported_state.disk == DiskState::Inconsistent);
        }
        if open.is_some() || layer.stamp() != 0 && settings.is_none_or(|settings| !settings.enabled) {
            error = layer
                .switch(open, env.disks.round(), &env.ring.channel_context())
                .err()
                .map(|error| error.to_string());
            volume.read_path.set_disk(Some(layer.fast_path_disk()));
        }
        if let Some(settings) = settings {
            layer.finish_switch(if is_idle { u64::MAX } else { 0 }, settings);
            layer.set_schedule(settings);
        }

        let integrity = &mut *self.integrity;
        integrity.needs_scrub |= needs_scrub;
        integrity.history = history;
        integrity.writes = writes.or(integrity.writes.take());
        integrity.settings = settings;
        integrity.file = file;
        integrity.error = error;

        Some(layer.stamp())
    }

    /// Changes the checksums of a disk that is in use. Returns `None` if `disk` has been exchanged in the meantime.
    pub fn replace(&mut self, disk: &Arc<dyn BlockDevice>, prepared: PreparedChecksums) -> Option<()> {
        self.cx.volume.disk.as_ref().filter(|attached| Arc::ptr_eq(&attached.checksums.disk, disk))?;
        let stamp = self.install(prepared)?;
        self.cx.with_state_machine(|m, cx, number| m.set_checksum_stamp(cx, number, stamp));

        Some(())
    }

    /// Records a scrubber's new stamp, unless its store has been replaced.
    pub fn advance_stamp(&mut self, stamp: u64) {
        let open = self.cx.volume.disk.as_mut().and_then(|disk| disk.checksums.open.as_mut());

        if let Some(open) = open.filter(|open| scrub::is_same_series(open.stamp, stamp)) {
            open.stamp = stamp;
            self.cx.with_state_machine(|m, cx, number| m.set_checksum_stamp(cx, number, stamp));
        }
    }

    /// Runs once per round of the disk watch. `oldest_round` is that of the disk's oldest request.
    pub fn finish_switch(&mut self, oldest_round: u64) {
        if let Some((disk, settings)) = self.cx.volume.disk.as_mut().zip(self.integrity.settings) {
            disk.checksums.finish_switch(oldest_round, settings);
        }
    }

    /// Applies the peer's settings if they are newer, or retries the local ones.
    pub(super) fn follow_settings(&mut self) -> Option<()> {
        let worker = self.cx.env.checksum_worker.clone().filter(|_| self.cx.volume.disk.is_some())?;
        let can_create = self.needs_store()
            && self.state().disk == DiskState::UpToDate
            && !self.integrity.history.awaits_rebuild();
        let state = &mut *self.integrity;
        if self.cx.env.disks.round() < state.next_change_round
            || state.settings == Some(state.wanted_settings()?) && state.error.is_none() && !can_create
        {
            return None;
        }

        // If no thread can start, the next round tries again.
        let minor = self.cx.volume.minor;
        task::detach("replica-checksum", move || worker.follow_settings(minor)).ok()?;
        state.next_change_round = u64::MAX;

        Some(())
    }

    /// Records the result of a background change, and allows the next one.
    pub fn finish_change(&mut self, result: &Result<(), IntegrityError>) {
        let state = &mut *self.integrity;
        state.next_change_round = self.cx.env.disks.round() + if result.is_ok() { 0 } else { RETRY_ROUNDS };

        if let Err(error @ IntegrityError::Store(_)) = result {
            state.settings = state.wanted_settings();
            state.error = Some(error.to_string());
        }
    }
}
