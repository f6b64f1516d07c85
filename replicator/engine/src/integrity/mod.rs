//! The checksums of replicated volumes.
//!
//! Each node verifies and scrubs its own disk. Once a second, it reports its settings and its progress to a Plinth peer. A node adopts newer
//! settings and joins a newer scrub, so one command covers both disks, and a replaced node needs none.

mod clones;
mod error;
mod queries;
mod reports;
mod store;
mod write_history;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};

use block::Request;
use checksums::Placement;
pub(crate) use clones::{OldClone, REJECTED_CLONE};
pub use error::IntegrityError;
pub(crate) use queries::{Message, Query, Reply};
use replicator_core::peer::{AdminAction, SkipProgress, SkipRequest};
use replicator_formats::wire::{ConnectionState, DiskState, ReplicaState};
pub(crate) use reports::{Incoming, Report, decode, encode};
use runtime::task;
use scrub::{Allocation, DiskContents, DiskStatus, IntegrityAction, IntegrityStatus, Scrubber, Settings};
pub(crate) use store::{CurrentChecksums, PreparedChecksums};
pub(crate) use write_history::WriteHistory;

use self::queries::Queries;
use self::reports::PoolDeclaration;
use crate::disk::OpenChecksums;
use crate::volume::VolumeContext;

/// The pool that this node serves from a device.
pub struct PoolUser {
    /// Where the pool leaves space for the checksums, if it does.
    pub placement: Option<Placement>,
    /// Set while writes wait for the next generations of the label. Until then, the loss of the peer marks them as out of sync.
    pub has_recent_writes: AtomicBool,
    /// Describes the space in use from an offset on. It may block.
    pub allocation: Box<dyn Fn(u64) -> Option<Allocation> + Send + Sync>,
}

/// What a disk's checksums say about its data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum StoreHistory {
    /// They have seen every write, or the disk never had any.
    #[default]
    Continuous,
    /// They are on the disk, but the disk is an older clone, or this host was reinstalled and cannot tell.
    Rejoining,
    /// A pool's disk has lost them. It waits for the peer, whose verified data can replace its own.
    Lost,
    /// The same, and its full resync has been requested.
    Rebuilding,
    /// The same, but the peer's data is no better.
    Irrecoverable,
}

impl StoreHistory {
    pub fn awaits_rebuild(self) -> bool {
        matches!(self, StoreHistory::Lost | StoreHistory::Rebuilding)
    }
}

/// The part of a volume's state that outlives its disk.
#[derive(Default)]
pub(crate) struct VolumeIntegrity {
    settings: Option<Settings>,
    pool: Weak<PoolUser>,
    queries: Queries,
    /// The disks must be compared once both are up to date.
    needs_scrub: bool,
    history: StoreHistory,
    /// Only for a pool with labels.
    writes: Option<WriteHistory>,
    has_logged_refused_write: bool,
    /// The thread that guides a resync has the other reference.
    guide: Arc<()>,
    file: String,
    error: Option<String>,
    peer: Option<Report>,
    /// The first round in which a background change may start.
    next_change_round: u64,
}

impl VolumeIntegrity {
    pub fn with<'a>(&'a mut self, cx: VolumeContext<'a>) -> VolumeChecksums<'a> {
        VolumeChecksums { integrity: self, cx }
    }

    fn wanted_settings(&self) -> Option<Settings> {
        let of_pool = self.pool.upgrade().map(|pool| Settings {
            contents: if pool.placement.is_some() {
                DiskContents::PoolWithChecksums
            } else {
                DiskContents::Pool
            },
            ..Settings::default()
        });

        [self.settings, of_pool, self.peer.as_ref().map(|report| report.settings)]
            .into_iter()
            .flatten()
            .reduce(Settings::merged)
    }

    fn problem(&self) -> Option<String> {
        let lost = "they were lost, and only the other node's copy can restore them; connect that node, or give it up";

        self.error.clone().or_else(|| self.history.awaits_rebuild().then(|| lost.to_owned()))
    }

    fn holds_pool(&self) -> bool {
        self.wanted_settings().is_some_and(|settings| settings.contents != DiskContents::Opaque)
    }

    fn holds_labeled_pool(&self) -> bool {
        self.wanted_settings().is_some_and(|settings| settings.contents == DiskContents::PoolWithChecksums)
    }

    fn own_declaration(&self) -> Option<PoolDeclaration> {
        self.pool.upgrade().map(|pool| PoolDeclaration { placement: pool.placement.clone() })
    }
}

/// A volume's checksums during one event. They use no connection: the caller sends the packets that they return.
pub(crate) struct VolumeChecksums<'a> {
    integrity: &'a mut VolumeIntegrity,
    pub cx: VolumeContext<'a>,
}

impl VolumeChecksums<'_> {
    /// The replica's state as last reported.
    pub fn state(&self) -> ReplicaState {
        self.cx.volume.reported_state
    }

    fn is_in_sync(&self) -> bool {
        let state = self.state();

        state.connection >= ConnectionState::Connected
            && [state.disk, state.peer_disk] == [DiskState::UpToDate; 2]
    }

    pub fn trusted_peer_disk(&self) -> Option<&DiskStatus> {
        self.integrity.peer.as_ref()?.disk.as_ref().filter(|disk| !disk.is_recomputed)
    }

    fn start_owed_scrub(&mut self) -> Option<()> {
        if self.is_in_sync() && self.integrity.history == StoreHistory::Rejoining {
            self.integrity.history = StoreHistory::Continuous;
        }

        let is_due = self.integrity.needs_scrub
            && self.is_in_sync()
            && (self.declaration().is_some() || !self.integrity.holds_pool());
        let peer_round = self.integrity.peer.as_ref()?.disk.as_ref()?.scrub_round;

        let scrubber = self.scrubber().filter(|_| is_due)?;
        scrubber.scrub(scrubber.status().scrub_round.max(peer_round).saturating_add(1));
        self.integrity.needs_scrub = false;
        Some(())
    }

    /// Whether an application's write must fail, because the disk has a pool's checksums there. A running pool avoids them itself.
    pub fn refuses_write(&mut self, request: &Request) -> bool {
        let is_refused = self.integrity.pool.strong_count() == 0
            && self.checksums().is_some_and(|open| open.device.would_drop_data(request));

        if is_refused && !std::mem::replace(&mut self.integrity.has_logged_refused_write, true) {
            tracing::error!(
                minor = self.cx.volume.minor,
                offset = request.offset,
                "refusing writes to the space that holds a pool's checksums; to store other data on this device, run `plinth replica integrity disable`"
            );
        }
        is_refused
    }

    fn checksums(&self) -> Option<&OpenChecksums> {
        self.cx.volume.disk.as_ref()?.checksums.open.as_ref()
    }

    fn declaration(&self) -> Option<PoolDeclaration> {
        self.integrity.own_declaration().or_else(|| self.integrity.peer.as_ref()?.pool.clone())
    }

    /// Whether a store has to be created on the disk.
    fn needs_store(&self) -> bool {
        self.checksums().is_none()
            && self.integrity.wanted_settings().is_some_and(|settings| settings.enabled)
            && self.declaration().is_some_and(|pool| pool.placement.is_some())
    }

    fn scrubber(&self) -> Option<&Arc<Scrubber>> {
        self.cx.volume.disk.as_ref()?.checksums.scrubber()
    }

    pub fn status(&self) -> Option<IntegrityStatus> {
        let VolumeIntegrity { settings, file, peer, .. } = &*self.integrity;
        let error = self.integrity.problem();

        (settings.is_some() || error.is_some()).then(|| IntegrityStatus {
            settings: *settings,
            file: file.clone(),
            local: self.scrubber().map(|scrubber| scrubber.status()),
            is_replicated: true,
            peer: peer.as_ref().and_then(|report| report.disk.clone()),
            damaged: Vec::new(),
            differing: Vec::new(),
            lacks_disk: false,
            error,
            peer_error: peer.as_ref().and_then(|report| report.error.clone()),
        })
    }

    /// Reacts to a change of the replica's state.
    pub fn on_state_change(&mut self) {
        if self.state().connection < ConnectionState::Connected {
            self.integrity.peer = None;
            self.integrity.queries = Queries::default();
        }
        if !self.has_peer_disk()
            && let Some(peer) = &mut self.integrity.peer
        {
            peer.disk = None;
            peer.error = None;
        }

        if let Some(open) = self.checksums() {
            open.device.set_resync_target(self.state().disk == DiskState::Inconsistent);
            open.scrubber.retry();
        }
    }

    fn has_peer_disk(&self) -> bool {
        self.state().connection >= ConnectionState::Connected
            && self.state().peer_disk >= DiskState::Inconsistent
    }

    /// Declares the pool that uses the device.
    pub fn set_pool(&mut self, pool: Weak<PoolUser>) {
        self.integrity.pool = pool;
    }

    /// The pool that this node serves from the device, and whether the device holds a pool at all.
    pub fn pool(&self) -> (Option<Arc<PoolUser>>, bool) {
        (self.integrity.pool.upgrade(), self.integrity.holds_pool())
    }

    /// Whether both disks are up to date, and the peer can keep checksums on its disk.
    pub fn can_reserve(&self) -> bool {
        self.peer_answers_queries() && [self.state().disk, self.state().peer_disk] == [DiskState::UpToDate; 2]
    }

    /// Whether a scrub may compare the two disks.
    pub fn can_compare_with_peer(&self) -> bool {
        // If the initial sync was skipped, only a pool knows which blocks must be the same.
        self.is_in_sync()
            && (!self.cx.machine.is_uncompared(self.cx.volume.number) || self.integrity.holds_pool())
    }

    /// Whether the disk owes a scrub that must wait for its resync.
    pub fn defers_scrub(&self) -> bool {
        self.integrity.needs_scrub && self.state().disk == DiskState::Inconsistent
    }

    /// Makes the scrubber store its checksums and release the disk.
    pub fn stop_scrubber(&mut self) {
        self.integrity.queries = Queries::default();
        let scrubber = self.scrubber().cloned();
        self.cx.env.closing_scrubbers.stop(scrubber);
    }

    pub fn run_action(&self, action: IntegrityAction) -> Result<IntegrityStatus, IntegrityError> {
        let scrubber = self.scrubber().ok_or(if self.cx.volume.disk.is_some() {
            IntegrityError::Disabled
        } else {
            IntegrityError::NoDisk
        });

        match action {
            IntegrityAction::Scrub => {
                scrubber.map(|scrubber| scrubber.scrub(scrubber.status().scrub_round.saturating_add(1)))?;
            }
            IntegrityAction::Accept if self.has_peer_disk() && self.state().disk == DiskState::UpToDate => {
                scrubber?.accept();
            }
            IntegrityAction::Accept => return scrubber.and(Err(IntegrityError::PeerNeeded)),
            _ => {}
        }

        let damaged = self.scrubber().map(|scrubber| scrubber.damaged()).unwrap_or_default();

        Ok(IntegrityStatus {
            damaged,
            differing: self.scrubber().map(|scrubber| scrubber.differing()).unwrap_or_default(),
            is_replicated: true,
            ..self.status().unwrap_or_default()
        })
    }

    /// Runs after anything that the checksums or a resync depend on may have changed. The peer needs a report afterwards.
    pub fn review(&mut self) {
        self.start_owed_scrub();
        self.follow_pool();
        self.recover_lost_store();
        self.follow_pairing();
        self.follow_settings();
        self.guide_resync();
    }

    /// Rebuilds a disk that has lost its checksums, so that new ones are not computed from unverified data. If the peer's data is damaged or
    /// unverified too, this disk may have the only good copy of a block, so a scrub compares the two instead.
    fn recover_lost_store(&mut self) {
        let is_decided =
            self.integrity.peer.is_some() && self.state().connection == ConnectionState::Connected;
        if !self.integrity.history.awaits_rebuild()
            || !is_decided
            || !self.is_in_sync()
            || !self.needs_store()
        {
            return;
        }

        if self.trusted_peer_disk().is_some_and(|disk| disk.last_scrub.is_some() && disk.damaged_bytes == 0) {
            tracing::error!(
                minor = self.cx.volume.minor,
                "the disk has lost its checksums; rebuilding it from the peer"
            );
            self.integrity.history = StoreHistory::Rebuilding;
            self.cx
                .with_state_machine(|m, cx, number| m.run_admin_action(cx, number, AdminAction::Invalidate));
        } else {
            self.integrity.history = StoreHistory::Irrecoverable;
        }
    }

    /// Starts to move the checksums to the space that the pool has reserved.
    fn follow_pool(&mut self) -> Option<()> {
        let device = &self.checksums()?.device;

        match (device.placement(), self.declaration()?.placement) {
            (None, Some(wanted)) if self.state().disk == DiskState::UpToDate => {
                device.reserve(&wanted);
            }
            // The disk would ignore writes to what the pool takes for data.
            (Some(own), wanted) if wanted.as_ref() != Some(&own) && self.state().disk > DiskState::Failed => {
                tracing::error!(
                    minor = self.cx.volume.minor,
                    "detaching a disk that has another layout than its pool; run `plinth pool replace-disk` with --overwrite"
                );
                self.cx.with_state_machine(|m, cx, number| m.detach(cx, number, true));
            }
            _ => {}
        }
        Some(())
    }

    pub fn skip_unused(&mut self, request: SkipRequest) -> bool {
        self.cx.env.refresh_now();
        self.cx.with_state_machine(|m, cx, number| m.skip_unused(cx, number, request))
    }

    /// Starts the thread if a resync needs it. After a failure, the next round of the disk watch tries again.
    fn guide_resync(&mut self) {
        let Some(worker) = self.cx.env.checksum_worker.clone().filter(|_| self.integrity.holds_pool()) else {
            return;
        };
        self.skip_unused(SkipRequest::Expect);

        if self.state().connection == ConnectionState::SyncTarget
            && Arc::strong_count(&self.integrity.guide) == 1
        {
            let is_running = Arc::clone(&self.integrity.guide);
            let minor = self.cx.volume.minor;
            let _ = task::detach("replica-rebuild", move || {
                worker.guide_resync(minor);
                drop(is_running);
            });
        }
    }

    /// Holds a resync to this disk if its store must be created first. Returns whether it must, and the resync's progress; `None` if
    /// the resync has ended.
    pub fn observe_resync(&mut self) -> Option<(bool, SkipProgress)> {
        if self.state().connection != ConnectionState::SyncTarget {
            return None;
        }

        // A store that was lost waits for a full resync, which follows this one.
        let needs_store = self.needs_store()
            && self.integrity.error.is_none()
            && self.integrity.history != StoreHistory::Lost;
        if needs_store {
            self.skip_unused(SkipRequest::Hold);
        }

        Some((needs_store, self.cx.machine.skip_progress(self.cx.volume.number)?))
    }
}
