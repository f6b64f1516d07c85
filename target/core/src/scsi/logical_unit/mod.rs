//! The logical unit, shared by all threads.
//!
//! Its state is behind one mutex, which is never held across a step. The data that the fast path needs is in atomics. `epoch` advances
//! with every change that could make a previously allowed command fail. A nexus that has passed every check at the current epoch
//! therefore need not take the mutex (see [`crate::scsi::nexus::AttachedNexus`]).

pub mod cluster;
mod port_groups;
mod reservations;
pub(crate) mod shared_disk;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};

use block::{Features, Geometry};
use shared_disk::SharedDiskState;

use crate::scsi::alua::Alua;
use crate::scsi::config::mode_pages::ModeValues;
use crate::scsi::copy_results::CopyResults;
use crate::scsi::flush_errors::{FlushErrorCount, FlushErrorsByPort, ReportedFlushErrors};
use crate::scsi::logical_unit::cluster::ClusterLink;
use crate::scsi::page_loans::LoanState;
use crate::scsi::range_lock::RangeLock;
use crate::scsi::sanitize_state::SanitizeState;
use crate::scsi::sense::{Asc, CommandError, Sense, SenseKey};
use crate::scsi::unit_attention::UnitAttentionQueue;
use crate::scsi::{ContinuitySource, InitiatorPort, LuChange, LuConfig, LuKind, NexusId};

/// A logical unit, shared by all threads.
#[derive(Debug)]
pub struct LogicalUnit {
    pub(crate) kind: LuKind,
    /// log2 of the logical block size.
    pub(crate) shift: u32,
    pub(crate) features: Features,
    /// The size in blocks.
    blocks: AtomicU64,
    epoch: AtomicU64,
    /// Set when the write cache is off, so writes reach stable storage before their status.
    write_through: AtomicBool,
    atomics: Arc<AtomicWriteCounters>,
    pub(crate) ranges: Arc<RangeLock>,
    pub(crate) failures: FlushErrorCount,
    /// Set if the cluster persists the LUN's state.
    pub(crate) cluster_link: OnceLock<ClusterLink>,
    /// Set if the LUN has a cache continuity page.
    pub(crate) continuity: OnceLock<Box<dyn ContinuitySource>>,
    pub(crate) state: Mutex<LogicalUnitState>,
}

/// Counts the atomic writes (COMPARE AND WRITE, ORWRITE, WRITE ATOMIC) that have begun and ended. A read was not torn if the
/// value of `begun` after the read equals the value of `ended` before the read.
#[derive(Debug, Default)]
struct AtomicWriteCounters {
    begun: AtomicU64,
    ended: AtomicU64,
    lending: LoanState,
    nexuses: NexusCount,
}

/// Counts the nexuses of a disk. The low 32 bits count those that exist now, and the high 32 bits count all that have ever
/// attached.
#[derive(Debug, Default)]
pub(crate) struct NexusCount(AtomicU64);

impl NexusCount {
    const ONE_NEXUS: u64 = 1 << 32 | 1;

    /// Counts a new nexus. Returns the new value if it is the only one.
    pub(crate) fn attach(&self) -> Option<u64> {
        let count = self.0.fetch_add(Self::ONE_NEXUS, Ordering::SeqCst).wrapping_add(Self::ONE_NEXUS);
        (count as u32 == 1).then_some(count)
    }

    pub(crate) fn detach(&self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }

    #[inline]
    pub(crate) fn value(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}

/// A LUN's state for one nexus.
#[derive(Debug)]
pub(crate) struct NexusEntry {
    /// The `AttachedNexus` that its queues share. That type builds on this module, which therefore cannot name it.
    pub(crate) attached: Weak<dyn std::any::Any + Send + Sync>,
    /// The number of those queues, without the first.
    pub(crate) further_queues: u32,
    pub(crate) port: Arc<InitiatorPort>,
    /// The flush failures that were reported to the nexus.
    pub(crate) reported_failures: Arc<ReportedFlushErrors>,
    pub(crate) attentions: UnitAttentionQueue,
    /// PREVENT ALLOW MEDIUM REMOVAL by this nexus (SPC-4 6.15).
    pub(crate) prevents_removal: bool,
    /// Whether the LUN is write-protected for this nexus.
    pub(crate) is_write_protected: bool,
    /// A deferred error of a command that has already returned its status.
    pub(crate) deferred: Option<Sense>,
    /// Set once a new session has replaced this one: the target port that both use. See [`crate::scsi::reinstatement`].
    pub(crate) replaced_at: Option<Arc<crate::scsi::TargetPort>>,
}

/// The mutable state of a LUN.
#[derive(Debug)]
pub(crate) struct LogicalUnitState {
    pub(crate) config: LuConfig,
    /// The configuration before any MODE SELECT, which provides the default mode parameters.
    pub(crate) defaults: LuConfig,
    pub(crate) geometry: Geometry,
    pub(crate) nexuses: HashMap<NexusId, NexusEntry>,
    pub(crate) reservations: Arc<SharedDiskState>,
    pub(crate) alua: Alua,
    pub(crate) copies: CopyResults,
    /// The flush failures that disconnected ports know of.
    pub(crate) flush_errors_by_port: FlushErrorsByPort,
    /// The medium was ejected.
    pub(crate) ejected: bool,
}

impl LogicalUnitState {
    /// Raises a unit attention for every nexus except `except`. The caller must advance the epoch.
    pub(crate) fn raise(&mut self, asc: Asc, except: Option<NexusId>) {
        for (id, entry) in &mut self.nexuses {
            if Some(*id) != except {
                entry.attentions.raise(asc);
            }
        }
    }

    /// Raises a unit attention for one nexus. The caller must advance the epoch.
    pub(crate) fn raise_for(&mut self, nexus: NexusId, asc: Asc) {
        if let Some(entry) = self.nexuses.get_mut(&nexus) {
            entry.attentions.raise(asc);
        }
    }

    pub(crate) fn mode_values(&self) -> ModeValues<'_> {
        ModeValues { config: &self.config, defaults: &self.defaults }
    }

    /// Checks that the medium can be used now.
    pub(crate) fn ready(&self) -> Result<(), Sense> {
        self.admit_on_standby(&[0x00])?;
        self.loaded()?;
        self.reservations.activity().refusal()
    }

    /// Refuses the commands that a LUN on standby cannot answer. Unlike a port on standby, it reports its capacity, without which a
    /// host does not use a path. It accepts no reservations, because the other LUN would not know of them.
    pub(crate) fn admit_on_standby(&self, cdb: &[u8]) -> Result<(), Sense> {
        // REQUEST SENSE, INQUIRY, MODE SENSE, READ CAPACITY, REPORT LUNS and MAINTENANCE IN
        let describes = || match cdb {
            [0x9e, action, ..] => action & 0x1f == 0x10,
            _ => matches!(cdb, [0x03 | 0x12 | 0x1a | 0x5a | 0x25 | 0xa0 | 0xa3, ..]),
        };

        if self.config.is_standby && !describes() {
            return Err(Sense::new(SenseKey::NotReady, Asc::NOT_ACCESSIBLE_STANDBY));
        }
        Ok(())
    }

    /// Checks that the LUN is online and its medium is present.
    pub(crate) fn loaded(&self) -> Result<(), Sense> {
        if !self.config.online {
            return Err(Sense::new(SenseKey::NotReady, Asc::NOT_READY_OFFLINE));
        }
        if self.ejected {
            return Err(Sense::new(SenseKey::NotReady, Asc::MEDIUM_NOT_PRESENT));
        }

        Ok(())
    }

    /// What REQUEST SENSE reports if no unit attention is pending.
    pub(crate) fn current_sense(&self) -> Sense {
        match self.ready() {
            Ok(()) => Sense::new(SenseKey::NoSense, Asc::NONE),
            Err(sense) => sense,
        }
    }

    /// Whether the LUN is write-protected specifically for `nexus`.
    pub(crate) fn is_write_protected(&self, nexus: NexusId) -> bool {
        self.nexuses.get(&nexus).is_some_and(|entry| entry.is_write_protected)
    }

    /// Checks that the LUN accepts writes from `nexus` (SBC-3 4.14).
    pub(crate) fn writable(&self, nexus: NexusId) -> Result<(), Sense> {
        if self.config.read_only || self.config.is_protected || self.is_write_protected(nexus) {
            return Err(Sense::new(SenseKey::DataProtect, Asc::WRITE_PROTECTED));
        }
        if self.config.swp {
            return Err(Sense::new(SenseKey::DataProtect, Asc::SOFTWARE_WRITE_PROTECTED));
        }

        Ok(())
    }
}

impl LogicalUnit {
    /// Creates a disk (or a controller, according to `config.kind`) on a device with this geometry.
    pub fn new(config: LuConfig, geometry: Geometry, features: Features) -> Arc<Self> {
        LogicalUnit::with_shared_state(config, geometry, features, Arc::default(), Arc::default())
    }

    /// Creates a LUN on the same device as `other`. An atomic write through either LUN is also atomic with respect to I/O through the
    /// other LUN.
    pub fn on_same_device(
        other: &Self,
        config: LuConfig,
        geometry: Geometry,
        features: Features,
    ) -> Arc<Self> {
        LogicalUnit::with_shared_state(
            config,
            geometry,
            features,
            Arc::clone(&other.ranges),
            Arc::clone(&other.atomics),
        )
    }

    /// Records a loss of data that no nexus of this LUN has been told about. Each nexus's next flush fails.
    pub fn record_unreported_loss(&self) {
        self.failures.add();
    }

    /// Lets commands overtake the writes of other nexuses, as other targets do. For testing initiators and fences.
    pub fn disable_write_order(&self) {
        self.ranges.disable_write_order();
    }

    /// Gives the LUN a cache continuity page. Call this once, before the LUN has a nexus.
    pub fn report_continuity(&self, source: Box<dyn ContinuitySource>) {
        let is_first = self.continuity.set(source).is_ok();
        debug_assert!(is_first, "the LUN already has a continuity source");
    }

    /// Whether a sanitize or format operation is running on the disk, started through any path.
    pub fn is_being_sanitized(&self) -> bool {
        let disk = Arc::clone(&self.lock().reservations);
        matches!(disk.activity(), SanitizeState::Starting { .. } | SanitizeState::Running { .. })
    }

    fn with_shared_state(
        config: LuConfig,
        geometry: Geometry,
        features: Features,
        ranges: Arc<RangeLock>,
        atomics: Arc<AtomicWriteCounters>,
    ) -> Arc<Self> {
        let config = LuConfig { is_protected: features.read_only, ..config };
        let shift = config.block_bytes.checked_ilog2().unwrap_or(9);
        let reservations: Arc<SharedDiskState> = Arc::default();

        let unit = Arc::new(LogicalUnit {
            kind: config.kind,
            shift,
            features,
            blocks: AtomicU64::new(geometry.size_bytes >> shift),
            epoch: AtomicU64::new(1),
            write_through: AtomicBool::new(!config.write_cache),
            atomics,
            ranges,
            failures: FlushErrorCount::default(),
            cluster_link: OnceLock::new(),
            continuity: OnceLock::new(),
            state: Mutex::new(LogicalUnitState {
                defaults: config.clone(),
                config,
                geometry,
                nexuses: HashMap::new(),
                reservations: Arc::clone(&reservations),
                alua: Alua::default(),
                copies: CopyResults::default(),
                flush_errors_by_port: FlushErrorsByPort::default(),
                ejected: false,
            }),
        });

        reservations.add_lun(&unit);
        unit
    }

    /// Locks the LUN's state. Never hold the lock across a step.
    pub(crate) fn lock(&self) -> MutexGuard<'_, LogicalUnitState> {
        base::lock(&self.state)
    }

    /// The current epoch, which advances with every change that could make an allowed command fail.
    #[inline]
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Acquire)
    }

    /// Advances the epoch. Call this after any change that commands must notice.
    pub(crate) fn advance_epoch(&self) {
        self.epoch.fetch_add(1, Ordering::AcqRel);
    }

    /// The size in blocks.
    #[inline]
    pub(crate) fn blocks(&self) -> u64 {
        self.blocks.load(Ordering::Acquire)
    }

    /// Whether every write must be on stable storage before its status.
    #[inline]
    pub(crate) fn write_through(&self) -> bool {
        self.write_through.load(Ordering::Acquire)
    }

    /// Enables or disables write-through.
    pub(crate) fn set_write_through(&self, on: bool) {
        self.write_through.store(on, Ordering::Release);
    }

    /// Sets the size.
    pub(crate) fn set_blocks(&self, blocks: u64) {
        self.blocks.store(blocks, Ordering::Release);
    }

    /// Checks that the medium can be used.
    pub(crate) fn ready(&self) -> Result<(), CommandError> {
        Ok(self.lock().ready()?)
    }

    /// Records a deferred error, which the nexus's next command reports.
    pub(crate) fn defer(&self, nexus: NexusId, sense: Sense) {
        if let Some(entry) = self.lock().nexuses.get_mut(&nexus) {
            entry.deferred = Some(Sense { deferred: true, ..sense });
        }
        self.advance_epoch();
    }

    /// Marks an atomic write as in flight until the guard is dropped. Reads that run concurrently with the write are repeated.
    pub(crate) fn atomic_write(&self) -> AtomicWriteGuard {
        self.atomics.begun.fetch_add(1, Ordering::SeqCst);
        AtomicWriteGuard(Arc::clone(&self.atomics))
    }

    /// The state of zero-copy page loans on the LUN's disk.
    #[inline]
    pub(crate) fn lending(&self) -> &LoanState {
        &self.atomics.lending
    }

    /// The nexuses of all LUNs on this disk.
    #[inline]
    pub(crate) fn nexus_count(&self) -> &NexusCount {
        &self.atomics.nexuses
    }

    /// The number of atomic writes that have begun.
    #[inline]
    pub(crate) fn atomic_begun(&self) -> u64 {
        self.atomics.begun.load(Ordering::SeqCst)
    }

    /// The number of atomic writes that have ended.
    #[inline]
    pub(crate) fn atomic_ended(&self) -> u64 {
        self.atomics.ended.load(Ordering::SeqCst)
    }

    /// Applies a MODE SELECT from `by`, and raises a unit attention for the other nexuses (SPC-4 6.9).
    pub(crate) fn select(&self, change: &LuChange, by: NexusId) {
        let mut state = self.lock();
        let before = state.config.clone();
        if let Err(error) = state.config.apply(change) {
            // MODE SELECT changes three flags, which have no invalid values.
            tracing::error!(%error, "cannot apply validated mode parameters");
            return;
        }

        if state.config != before {
            state.raise(Asc::MODE_PARAMETERS_CHANGED, Some(by));
        }

        self.set_write_through(!state.config.write_cache);
        drop(state);
        self.advance_epoch();
    }

    /// Whether sense data are in the descriptor format.
    pub(crate) fn descriptor_sense(&self) -> bool {
        self.lock().config.descriptor_sense
    }
}

/// A guard for an atomic write in flight.
#[derive(Debug)]
pub(crate) struct AtomicWriteGuard(Arc<AtomicWriteCounters>);

impl Drop for AtomicWriteGuard {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, Ordering::SeqCst);
    }
}
