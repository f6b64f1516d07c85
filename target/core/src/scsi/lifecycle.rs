//! LUN events that do not come from commands: configuration and size changes, nexuses attaching and detaching, resets, and state
//! that outlives the daemon.

use std::sync::Arc;

use block::{Features, Geometry};

use crate::scsi::commands::inquiry;
use crate::scsi::config::ConfigError;
use crate::scsi::flush_errors::ReportedFlushErrors;
use crate::scsi::logical_unit::NexusEntry;
use crate::scsi::nexus::{AttachedNexus, ItNexusLun};
use crate::scsi::sense::Asc;
use crate::scsi::unit_attention::UnitAttentionQueue;
use crate::scsi::{AbortScope, LogicalUnit, LuChange, LuConfig, LuKind, Nexus, NexusId};

/// The cause of a LUN reset (SAM-5 6.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResetKind {
    /// LOGICAL UNIT RESET.
    LogicalUnit,
    /// TARGET WARM RESET.
    TargetWarm,
    /// TARGET COLD RESET.
    TargetCold,
}

impl LogicalUnit {
    /// Creates the storage array controller at LUN 0 of every target. It has no medium.
    pub fn controller(config: LuConfig) -> Arc<Self> {
        let geometry = Geometry {
            size_bytes: 0,
            logical_block_bytes: 512,
            physical_block_bytes: 512,
            optimal_io_bytes: 0,
            discard_granularity_bytes: 0,
        };
        LogicalUnit::new(LuConfig { kind: LuKind::Controller, ..config }, geometry, Features::default())
    }

    /// Attaches a nexus to the LUN. Its first command gets a unit attention (SAM-5 5.14.5).
    pub fn attach(self: &Arc<Self>, nexus: &Nexus) -> ItNexusLun {
        let mut attentions = UnitAttentionQueue::default();
        attentions.raise(Asc::RESET_OCCURRED);

        self.attach_with(nexus, attentions)
    }

    /// Attaches one of several NVMe queues that share a nexus. The nexus lasts until each of them has [detached](Self::detach), and
    /// gets no unit attentions, because NVMe reports changes in other ways.
    pub fn attach_queue(self: &Arc<Self>, nexus: &Nexus) -> ItNexusLun {
        self.attach_with(nexus, UnitAttentionQueue::muted())
    }

    fn attach_with(self: &Arc<Self>, nexus: &Nexus, attentions: UnitAttentionQueue) -> ItNexusLun {
        let mut state = self.lock();
        if let Some(entry) = state.nexuses.get_mut(&nexus.id).filter(|_| attentions.is_muted())
            && let Some(attached) = entry.attached.upgrade().and_then(|shared| shared.downcast().ok())
        {
            entry.further_queues += 1;
            return ItNexusLun { attached };
        }

        let predecessor = state.predecessor_of(nexus);
        let delivered = match predecessor {
            Some((_, replaced)) => replaced.reported_failures.delivered_failures(),
            None => self.failures.count(),
        };
        let predecessor = predecessor.map(|(id, _)| id);

        let delivered = state.flush_errors_by_port.record_connect(&nexus.initiator, delivered);
        let reported = Arc::new(ReportedFlushErrors::new(delivered));

        let attached =
            Arc::new(AttachedNexus::new(Arc::clone(self), nexus.clone(), Arc::clone(&reported), predecessor));
        let entry = NexusEntry {
            attached: Arc::<AttachedNexus>::downgrade(&attached),
            further_queues: 0,
            port: Arc::clone(&nexus.initiator),
            reported_failures: reported,
            attentions,
            prevents_removal: false,
            is_write_protected: false,
            deferred: None,
            replaced_at: None,
        };

        state.nexuses.insert(nexus.id, entry);
        state.reservations.lock().attach(nexus);
        state.alua.add_group(nexus.target.portal_group);
        drop(state);
        self.advance_epoch();
        self.submit_to_cluster(crate::scsi::logical_unit::cluster::ClusterRequest::Refresh);

        ItNexusLun { attached }
    }

    /// Sets or clears write protection for one nexus.
    pub fn set_nexus_write_protect(&self, nexus: NexusId, on: bool) {
        let mut state = self.lock();
        if let Some(entry) = state.nexuses.get_mut(&nexus).filter(|entry| entry.is_write_protected != on) {
            entry.is_write_protected = on;
            drop(state);
            self.advance_epoch();
        }
    }

    /// Records that the nexus is logging out, so every reply sent to it has arrived.
    pub fn logged_out(&self, nexus: NexusId) {
        if let Some(entry) = self.lock().nexuses.get(&nexus) {
            entry.reported_failures.mark_delivered();
        }
    }

    /// Handles the loss of a nexus (SAM-5 6.3.4), releasing its non-persistent state.
    pub fn detach(&self, nexus: NexusId) {
        let mut state = self.lock();
        if let Some(entry) = state.nexuses.get_mut(&nexus).filter(|entry| entry.further_queues > 0) {
            entry.further_queues -= 1;
            return;
        }

        if let Some(entry) = state.nexuses.remove(&nexus).filter(|entry| entry.replaced_at.is_none()) {
            state
                .flush_errors_by_port
                .record_disconnect(&entry.port, entry.reported_failures.delivered_failures());
        }

        let reservations = Arc::clone(&state.reservations);
        state.copies.detach(nexus);

        // Under the lock, because another queue may attach the same nexus again immediately.
        reservations.lock().detach(nexus);
        drop(state);
        reservations.advance_epoch();
        self.submit_to_cluster(crate::scsi::logical_unit::cluster::ClusterRequest::Refresh);
    }

    /// Changes a running LUN. If the change is refused, nothing changes. After turning the write cache off, the caller must flush
    /// the device, because earlier writes may still be cached.
    pub fn update(&self, change: &LuChange) -> Result<(), ConfigError> {
        let mut state = self.lock();
        let before = state.config.clone();
        state.config.apply(change)?;

        if before.is_cluster_managed {
            // Do not copy `config` into the defaults. The initiators' MODE SELECT changes must stay distinguishable, because the next
            // node that serves the LUN must receive them.
            state.defaults.apply(change)?;
        } else {
            state.defaults = state.config.clone();
        }

        let new = state.config.clone();
        let old = before;
        if inquiry_settings(&new) != inquiry_settings(&old) {
            state.raise(Asc::INQUIRY_DATA_CHANGED, None);
        }

        if (new.thin, new.lbppbe, new.la_lba) != (old.thin, old.lbppbe, old.la_lba) {
            state.raise(Asc::CAPACITY_CHANGED, None);
        }

        if mode_settings(&new) != mode_settings(&old) {
            state.raise(Asc::MODE_PARAMETERS_CHANGED, None);
        }

        if new.online && !old.online {
            state.raise(Asc::MEDIUM_MAY_HAVE_CHANGED, None);
        }

        self.set_write_through(!new.write_cache);
        drop(state);
        self.advance_epoch();
        self.submit_to_cluster(crate::scsi::logical_unit::cluster::ClusterRequest::Refresh);
        Ok(())
    }

    /// The LUN's current configuration.
    pub fn config(&self) -> LuConfig {
        self.lock().config.clone()
    }

    /// See [`LuConfig::is_standby`].
    pub fn is_standby(&self) -> bool {
        self.lock().config.is_standby
    }

    /// Records the device's new size.
    pub fn resized(&self, geometry: Geometry) {
        let mut state = self.lock();
        let changed = state.geometry.size_bytes >> self.shift != geometry.size_bytes >> self.shift;
        state.geometry = geometry;
        self.set_blocks(geometry.size_bytes >> self.shift);

        if changed {
            state.raise(Asc::CAPACITY_CHANGED, None);
        }

        drop(state);
        self.advance_epoch();
    }

    /// Resets the LUN (SAM-5 6.3.3): raises a unit attention for all nexuses, restores the configured mode parameters, and allows
    /// medium removal again.
    pub fn reset(&self, by: ResetKind) {
        let mut state = self.lock();
        for entry in state.nexuses.values_mut() {
            entry.prevents_removal = false;
            entry.attentions.raise(match by {
                ResetKind::LogicalUnit => Asc::UNIT_RESET,
                ResetKind::TargetWarm => Asc::TARGET_RESET,
                ResetKind::TargetCold => Asc::POWER_ON,
            });
        }

        let reservations = Arc::clone(&state.reservations);
        state.copies.reset();
        state.config = state.defaults.clone();
        self.set_write_through(!state.config.write_cache);
        drop(state);
        reservations.lock().reset();
        reservations.advance_epoch();
    }

    /// Raises a unit attention for `victims` after `by` aborted their tasks (SAM-5 5.14). A victim gets it even if it had no command
    /// in flight.
    pub fn tasks_cleared(&self, by: NexusId, victims: &AbortScope) {
        let mut state = self.lock();
        match victims {
            AbortScope::All => state.raise(Asc::COMMANDS_CLEARED, Some(by)),
            AbortScope::Nexuses(ids) => {
                for id in ids.iter().filter(|id| **id != by) {
                    state.raise_for(*id, Asc::COMMANDS_CLEARED);
                }
            }
        }

        drop(state);
        self.advance_epoch();
    }

    /// Raises a unit attention after another node has cleared the task set.
    pub fn tasks_cleared_remotely(&self) {
        self.lock().raise(Asc::COMMANDS_CLEARED, None);
        self.advance_epoch();
    }

    /// Raises a unit attention because the target's set of LUNs has changed.
    pub fn luns_changed(&self) {
        self.lock().raise(Asc::LUNS_DATA_CHANGED, None);
        self.advance_epoch();
    }

    /// Like [`Self::luns_changed`], for a change that only one nexus can see.
    pub fn luns_changed_for(&self, nexus: NexusId) {
        self.lock().raise_for(nexus, Asc::LUNS_DATA_CHANGED);
        self.advance_epoch();
    }

    /// Whether some nexus prevents the removal of the medium.
    pub fn removal_prevented(&self) -> bool {
        self.lock().nexuses.values().any(|n| n.prevents_removal)
    }

    /// Whether the medium is present, that is, not ejected.
    pub fn medium_present(&self) -> bool {
        !self.lock().ejected
    }

    /// Whether `value` is a designator of this LUN with DESIGNATOR TYPE `kind` (SPC-4 7.8.6).
    pub fn has_designator(&self, kind: u8, value: &[u8]) -> bool {
        let state = self.lock();
        match kind {
            0x01 => {
                let mut b = crate::scsi::cdb::ParameterDataBuilder::default();
                b.ascii(&state.config.vendor, 8);
                b.bytes(state.config.scsi_id.as_bytes());
                b.0 == value
            }
            0x02 => state.config.eui64.is_some_and(|e| e == value),
            0x03 => inquiry::naa(&state) == value,
            _ => false,
        }
    }
}

/// The settings that INQUIRY reports.
fn inquiry_settings(c: &LuConfig) -> impl PartialEq + '_ {
    (
        (&c.vendor, &c.product, &c.revision, &c.serial, &c.scsi_id, c.naa, c.eui64),
        (
            c.removable,
            c.thin,
            c.rotation_rate,
            c.optimal_transfer_granularity,
            c.optimal_transfer_len,
            c.lbppbe,
        ),
    )
}

/// The settings that MODE SENSE reports.
fn mode_settings(c: &LuConfig) -> impl PartialEq + '_ {
    (c.write_cache, c.swp, c.descriptor_sense, c.read_only || c.is_protected, &c.mode_pages)
}
