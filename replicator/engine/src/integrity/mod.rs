//! The checksums of replicated volumes.
//!
//! Each node verifies and scrubs its own disk. Once a second, it reports its settings and its progress to a Plinth peer. A node adopts newer
//! settings and joins a newer scrub, so one command covers both disks, and a replaced node needs none.

mod channels;
mod clones;
mod control;
mod disk_thread;
mod owner;
mod queries;
mod rebuild;
mod write_history;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::Instant;

use base::text::escape_unprintable;
use block::{Buf, Bufs, Request};
use checksums::Placement;
use replicator_peer::AdminAction;
use replicator_wire::{ConnectionState, DataPacket, DiskState};
use scrub::{Allocation, DiskContents, DiskStatus, IntegrityStatus, Scrubber, Settings};
use serde::{Deserialize, Serialize};

use self::channels::OpenChecksums;
use self::queries::{MESSAGE_VERSION, Message, Queries};
use self::write_history::WriteHistory;
use crate::engine::ReplicationEngine;
use crate::resource::EngineVolume;
pub(crate) use channels::DiskChecksums;
pub use control::IntegrityError;
pub(crate) use control::{IntegrityControl, PreparedChecksums};

const REPORT_VERSION: u32 = 1;
const PAYLOAD_BYTES_MAX: usize = 4080;
/// Keeps a report within one packet.
const ERROR_CHARS_MAX: usize = 250;
/// How many rounds of the disk watch pass before settings that have failed are applied again.
const RETRY_ROUNDS: u64 = 30;

/// The pool that this node serves from a device.
pub struct PoolUser {
    /// Where the pool leaves space for the checksums, if it does.
    pub placement: Option<Placement>,
    /// Set while writes wait for the next generations of the label. Until then, the loss of the peer marks them as out of sync.
    pub has_recent_writes: AtomicBool,
    /// Describes the space in use from an offset on. It may block.
    pub allocation: Box<dyn Fn(u64) -> Option<Allocation> + Send + Sync>,
}

/// What a running pool says about its disks.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct PoolDeclaration {
    placement: Option<Placement>,
}

/// The JSON payload of INTEGRITY_REPORT.
#[derive(Debug, Serialize, Deserialize)]
struct Report {
    version: u32,
    settings: Settings,
    disk: Option<DiskStatus>,
    error: Option<String>,
    #[serde(default)]
    answers_queries: bool,
    #[serde(default)]
    pool: Option<PoolDeclaration>,
    /// The generation of the pool's label that the receiver's disk must have.
    #[serde(default)]
    paired_generation: u64,
}

impl Report {
    fn sanitized(mut self) -> Report {
        self.pool.take_if(|pool| !pool.placement.iter().all(Placement::is_valid));
        for error in self.error.iter_mut().chain(self.disk.iter_mut().flat_map(|disk| &mut disk.error)) {
            *error = escape_unprintable(error).chars().take(ERROR_CHARS_MAX).collect();
        }
        self
    }
}

/// What a disk's checksums say about its data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum StoreHistory {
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
    fn awaits_rebuild(self) -> bool {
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

/// The engine-wide state.
#[derive(Default)]
pub(crate) struct EngineIntegrity {
    control: Option<Arc<IntegrityControl>>,
    /// The scrubbers of detached disks, each with the time until which commands wait for it.
    closing: Vec<(Arc<Scrubber>, Instant)>,
}

impl EngineVolume {
    fn is_in_sync(&self) -> bool {
        let state = self.reported_state;

        state.connection >= ConnectionState::Connected
            && [state.disk, state.peer_disk] == [DiskState::UpToDate; 2]
    }

    fn trusted_peer_disk(&self) -> Option<&DiskStatus> {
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
                minor = self.minor,
                offset = request.offset,
                "refusing writes to the space that holds a pool's checksums; to store other data on this device, run `plinth replica integrity disable`"
            );
        }
        is_refused
    }

    fn checksums(&self) -> Option<&OpenChecksums> {
        self.disk.as_ref()?.checksums.open.as_ref()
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
        self.disk.as_ref()?.checksums.scrubber()
    }

    pub fn integrity_status(&self) -> Option<IntegrityStatus> {
        let VolumeIntegrity { settings, file, peer, .. } = &self.integrity;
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
    pub fn retry_repairs(&mut self) {
        if self.reported_state.connection < ConnectionState::Connected {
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
            open.device.set_resync_target(self.reported_state.disk == DiskState::Inconsistent);
            open.scrubber.retry();
        }
    }

    fn has_peer_disk(&self) -> bool {
        self.reported_state.connection >= ConnectionState::Connected
            && self.reported_state.peer_disk >= DiskState::Inconsistent
    }
}

impl ReplicationEngine {
    /// Runs once per round of the disk watch. `oldest_round` is that of the disk's oldest request.
    pub fn watch_integrity(&mut self, key: u32, number: u16, oldest_round: u64) {
        let Some(volume) = self.volume(key, number) else { return };
        if let Some((disk, settings)) = volume.disk.as_mut().zip(volume.integrity.settings) {
            disk.checksums.finish_switch(oldest_round, settings);
        }

        self.review_integrity(key, number);
    }

    /// Runs after anything that the checksums or a resync depend on may have changed.
    pub fn review_integrity(&mut self, key: u32, number: u16) {
        self.volume(key, number).and_then(EngineVolume::start_owed_scrub);
        self.follow_pool(key, number);
        self.recover_lost_store(key, number);
        self.follow_pairing(key, number);
        self.follow_settings(key, number);
        self.guide_resync(key, number);
        self.send_integrity_report(key, number);
    }

    /// Rebuilds a disk that has lost its checksums, so that new ones are not computed from unverified data. If the peer's data is damaged or
    /// unverified too, this disk may have the only good copy of a block, so a scrub compares the two instead.
    fn recover_lost_store(&mut self, key: u32, number: u16) -> Option<()> {
        let volume = self.volume(key, number).filter(|volume| volume.integrity.history.awaits_rebuild())?;
        let is_decided =
            volume.integrity.peer.is_some() && volume.reported_state.connection == ConnectionState::Connected;
        if !is_decided || !volume.is_in_sync() || !volume.needs_store() {
            return None;
        }

        if volume.trusted_peer_disk().is_some_and(|disk| disk.last_scrub.is_some() && disk.damaged_bytes == 0)
        {
            tracing::error!(
                minor = volume.minor,
                "the disk has lost its checksums; rebuilding it from the peer"
            );

            volume.integrity.history = StoreHistory::Rebuilding;
            self.with_state_machine(key, |m, cx| m.run_admin_action(cx, number, AdminAction::Invalidate));
        } else {
            volume.integrity.history = StoreHistory::Irrecoverable;
        }

        Some(())
    }

    /// Starts to move the checksums to the space that the pool has reserved.
    fn follow_pool(&mut self, key: u32, number: u16) -> Option<()> {
        let volume = self.volume(key, number)?;
        let device = &volume.checksums()?.device;

        match (device.placement(), volume.declaration()?.placement) {
            (None, Some(wanted)) if volume.reported_state.disk == DiskState::UpToDate => {
                device.reserve(&wanted);
            }
            // The disk would ignore writes to what the pool takes for data.
            (Some(own), wanted)
                if wanted.as_ref() != Some(&own) && volume.reported_state.disk > DiskState::Failed =>
            {
                tracing::error!(
                    minor = volume.minor,
                    "detaching a disk that has another layout than its pool; run `plinth pool replace-disk` with --overwrite"
                );
                self.with_state_machine(key, |m, cx| m.detach(cx, number, true));
            }
            _ => {}
        }
        Some(())
    }

    fn send_integrity_report(&mut self, key: u32, number: u16) -> Option<()> {
        let volume = self
            .volume(key, number)
            .filter(|volume| volume.reported_state.connection >= ConnectionState::Connected)?;
        let state = &volume.integrity;
        let report = Report {
            version: REPORT_VERSION,
            settings: state.wanted_settings()?,
            disk: volume.scrubber().map(|scrubber| scrubber.status()),
            error: state.problem(),
            answers_queries: true,
            pool: state.own_declaration(),
            paired_generation: volume.paired_generation(),
        };

        self.send_integrity_packet(key, number, &report.sanitized())
    }

    fn send_integrity_packet(&mut self, key: u32, number: u16, payload: &impl Serialize) -> Option<()> {
        self.established_link_mut(key).filter(|link| link.peer_has_integrity)?;
        let bytes = serde_json::to_vec(payload).ok().filter(|bytes| bytes.len() <= PAYLOAD_BYTES_MAX)?;

        self.send_data_packet(
            key,
            number,
            &DataPacket::IntegrityReport(bytes.len() as u32),
            Bufs::from_iter([Buf::copy_of(&bytes)]),
        );
        Some(())
    }

    pub fn handle_integrity_report(&mut self, key: u32, number: u16, payload: &Bufs) {
        let bytes: Vec<u8> = payload.iter().flat_map(|buf| buf.iter().copied()).collect();
        if let Ok(message @ Message { version: MESSAGE_VERSION, .. }) = serde_json::from_slice(&bytes) {
            self.handle_message(key, number, message);
            return;
        }

        let Ok(report @ Report { version: REPORT_VERSION, .. }) = serde_json::from_slice(&bytes) else {
            return self.handle_link_lost(key, "received an invalid INTEGRITY_REPORT".to_owned());
        };
        // The report may follow the packet that has connected the volume.
        self.drain_outputs(key);
        if self.reject_old_clone(key, number, report.paired_generation) {
            return;
        }

        let Some(volume) = self
            .volume(key, number)
            .filter(|volume| volume.reported_state.connection >= ConnectionState::Connected)
        else {
            return;
        };
        if let Some((scrubber, new)) = volume.scrubber().zip(report.disk.as_ref()) {
            scrubber.scrub(new.scrub_round);
            if volume
                .integrity
                .peer
                .as_ref()
                .and_then(|old| old.disk.as_ref())
                .is_none_or(|old| old.damaged_bytes > new.damaged_bytes)
            {
                scrubber.retry();
            }
        }
        if volume.integrity.peer.replace(report.sanitized()).is_none() {
            self.send_integrity_report(key, number);
        }
        self.follow_pairing(key, number);
        self.follow_pool(key, number);

        self.follow_settings(key, number);
        self.guide_resync(key, number);
    }

    /// Applies the peer's settings if they are newer, or retries the local ones.
    fn follow_settings(&mut self, key: u32, number: u16) -> Option<()> {
        let round = self.disk_watch.round;
        let control = self.integrity.control.clone()?;
        let volume = self.volume(key, number).filter(|volume| volume.disk.is_some())?;
        let can_create = volume.needs_store()
            && volume.reported_state.disk == DiskState::UpToDate
            && !volume.integrity.history.awaits_rebuild();
        let minor = volume.minor;

        let state = &mut volume.integrity;
        if round < state.next_change_round
            || state.settings == Some(state.wanted_settings()?) && state.error.is_none() && !can_create
        {
            return None;
        }

        // If no thread can start, the next round tries again.
        task::detach("replica-checksum", move || {
            control.apply_settings(minor, control::StoreCreation::IfUpToDate);
        })
        .ok()?;
        state.next_change_round = u64::MAX;
        Some(())
    }
}
