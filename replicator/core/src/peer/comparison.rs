//! The volume's handshake, and what follows from each later state of the peer.
//!
//! ```text
//!   both nodes: SIZES, UUIDS, STATE ─▶ the same comparison of the same values ─▶ Connected, WFBitMapS or WFBitMapT, or a refusal
//! ```
//!
//! A volume can also be added while its resource is connected. The peer may not have it yet, and would close the connection if it received
//! the volume's sizes. A Plinth node therefore only announces a new volume, with a packet that every release ignores. The handshake starts
//! on the peer when it receives the announcement, and on this node when it receives the peer's sizes. DRBD sends its sizes immediately.

use replicator_formats::wire::{
    ConnectionState as Conn, DataPacket, DiskState, ReplicaState, Role, Uuid, UuidFlags, Uuids,
};

use crate::peer::api::{DisconnectReason, PeerStaleness, VolumeEvent};
use crate::peer::effect::{ApplicationStep, ComparisonStep, Effect, ResyncCause, ResyncStep};
use crate::peer::generation::{ComparisonRules, NodeGenerations, compare};
use crate::peer::resync::Resync;
use crate::peer::shared::context::Context;
use crate::peer::shared::disk::{generations, superblock};
use crate::peer::shared::reports::{self, LastPrimary};
use crate::peer::shared::sizes;
use crate::peer::state_rules::FencingPolicy;
use crate::peer::sync_decision::{
    ConnectRefusal, ResyncDirection, SyncDecision, SyncVerdict, VolumeReport, decide,
};

/// Blocks per word of DRBD's bitmap.
const WORD_BLOCKS: u64 = 64;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Comparison {
    #[default]
    Ordinary,
    /// This node has declared both disks identical. An earlier Inconsistent state from the peer may still arrive.
    DeclaredIdentical,
    /// The result of a dry-run connection is known.
    DryRunFinished,
}

pub fn step(cx: &mut Context<'_>, step: ComparisonStep) {
    // The peer may lack some writes, so the generations must not look equal.
    if step == ComparisonStep::Open && cx.disk.generation.is_due() && cx.disk.is_attached() {
        generations::start(cx);
    }

    sizes::send(cx);
    if step != ComparisonStep::OpenWithoutDisk {
        reports::send_uuids(cx);
    }
    reports::send_state(cx);
}

// The start.

pub fn start(cx: &mut Context<'_>) {
    cx.disk.generation.handshake_started();

    cx.change_state(ReplicaState {
        connection: Conn::WFReportParams,
        disk: cx.local_disk_state(),
        ..cx.state()
    });
    cx.emit(ComparisonStep::Open);
}

/// Tells a connected peer that this node now has the volume.
pub fn announce_volume(cx: &mut Context<'_>) {
    cx.send(DataPacket::UnplugRemote);
}

pub fn volume_announced(cx: &mut Context<'_>) {
    if cx.state().connection >= Conn::Connected {
        return cx
            .protocol_error(format!("the peer has recreated volume {}; reconnecting", cx.config.number));
    }

    start_late(cx);
}

/// Starts the handshake, unless it has started on this connection. Returns false if the nodes must reconnect instead.
pub fn start_late(cx: &mut Context<'_>) -> bool {
    let state = cx.state();
    if state.connection >= Conn::WFReportParams {
        return true;
    }

    if cx.is_ready_for_handshake() {
        start(cx);
        return true;
    }

    let is_unused = state.role == Role::Secondary && cx.has_disk() && !cx.facts().is_force_demoting;
    if !is_unused {
        cx.protocol_error(format!(
            "volume {} is not ready for its handshake; reconnecting",
            cx.config.number
        ));
        return false;
    }

    // The bitmap is still being counted. Continue as if the disk had been attached after the start of the handshake.
    cx.disk.record_state(state.disk);
    cx.disk.generation.handshake_started();
    cx.change_state(ReplicaState { connection: Conn::WFReportParams, disk: DiskState::Attaching, ..state });
    cx.emit(ComparisonStep::OpenWithoutDisk);
    true
}

/// Announces a new disk to the connected peer, once its bits are counted. Returns whether it did.
pub fn announce_attached_disk(cx: &mut Context<'_>) -> bool {
    let state = cx.state();
    if state.disk != DiskState::Attaching
        || state.connection < Conn::Connected
        || !cx.is_ready_for_handshake()
    {
        return false;
    }

    // The peer replies with its current generations.
    cx.reports.set_peer_uuids(None);
    cx.change_state(ReplicaState { disk: DiskState::Negotiating, ..state });
    cx.emit(ComparisonStep::Introduce);
    true
}

// Skipping the initial resync.

fn adopt_identical_generation(cx: &mut Context<'_>, current: Uuid) {
    superblock::record_sync_skipped(cx);
    generations::reset(cx, current);
    cx.disk.mark_all_in_sync();
    reports::record_shared_generations(cx);
}

pub fn uuids_received(cx: &mut Context<'_>, uuids: &Uuids) {
    cx.reports.set_peer_uuids(Some(*uuids));

    let is_new = cx.disk.uuids().is_some_and(|local| local.current.is_same(Uuid::JUST_CREATED));
    if is_new && cx.state().connection == Conn::Connected && uuids.flags.has(UuidFlags::SKIP_INITIAL_SYNC) {
        cx.size.adopt_peer_sector_size();
        adopt_identical_generation(cx, uuids.current);

        cx.change_state(ReplicaState {
            disk: DiskState::UpToDate,
            peer_disk: DiskState::UpToDate,
            ..cx.state()
        });
        cx.emit(Effect::SendState);
    }
}

impl Comparison {
    /// Declares both disks identical without copying. Returns the new state.
    pub fn declare_identical(&mut self, cx: &mut Context<'_>) -> ReplicaState {
        let state = cx.state();
        let current = generations::random_uuid(cx);
        adopt_identical_generation(cx, current);

        if let Some(uuids) = reports::local_uuids(cx) {
            cx.send(DataPacket::Uuids(Uuids {
                bitmap: Uuid::JUST_CREATED,
                flags: UuidFlags::SKIP_INITIAL_SYNC,
                ..uuids
            }));
        }

        let peer_follows = state.connection >= Conn::Connected && state.peer_disk >= DiskState::Inconsistent;
        *self = if peer_follows { Comparison::DeclaredIdentical } else { Comparison::Ordinary };

        let peer_disk = if peer_follows { DiskState::UpToDate } else { state.peer_disk };
        ReplicaState { disk: DiskState::UpToDate, peer_disk, ..state }
    }

    // The peer's state.

    /// The state of the peer's disk. The reported one may be provisional, or older than what this node knows.
    fn peer_disk(&mut self, cx: &Context<'_>, peer: &ReplicaState) -> DiskState {
        let own = cx.state();
        let mut disk = match peer.disk {
            DiskState::Negotiating if cx.reports.peer_reports(UuidFlags::INCONSISTENT) => {
                DiskState::Inconsistent
            }
            DiskState::Negotiating => DiskState::Consistent,
            disk => disk,
        };

        // The peer has received all data but has not ended its resync yet. The resync may have been paused in the meantime.
        let is_in_sync = own.connection == Conn::Connected
            && own.disk == DiskState::UpToDate
            && own.peer_disk == DiskState::UpToDate;
        if is_in_sync
            && matches!(peer.connection, Conn::SyncTarget | Conn::PausedSyncT)
            && disk == DiskState::Inconsistent
        {
            disk = DiskState::UpToDate;
        }

        if *self == Comparison::DeclaredIdentical {
            let predates_declaration = disk == DiskState::Inconsistent && peer.connection <= Conn::Connected;
            if predates_declaration {
                disk = DiskState::UpToDate;
            } else {
                *self = Comparison::Ordinary;
            }
        }

        // The peer is preparing a resync to itself, and has not marked its disk yet.
        let is_source = own.connection > Conn::Connected
            && own.disk == DiskState::UpToDate
            && own.peer_disk < DiskState::UpToDate;
        if is_source
            && disk == DiskState::UpToDate
            && (Conn::StartingSyncS..Conn::SyncSource).contains(&peer.connection)
        {
            disk = DiskState::Inconsistent;
        }

        disk
    }

    pub fn state_received(&mut self, cx: &mut Context<'_>, peer: &ReplicaState) {
        let old = cx.state();
        let peer_disk = self.peer_disk(cx, peer);
        let peer_role = if cx.facts().has_granted_promotion { Role::Primary } else { peer.role };

        if Resync::is_target_report(&old, peer, peer_disk) {
            cx.change_state(ReplicaState { peer: peer_role, ..old });
            return cx.emit(ResyncStep::TargetFinished);
        }

        // There are no generations to compare with. Only the handshake checks whether a diskless peer may use this disk's data.
        if old.disk == DiskState::Negotiating
            && peer.disk <= DiskState::Failed
            && cx.reports.peer_uuids().is_none()
        {
            return cx.disconnect(DisconnectReason::AttachedBesideDisklessPeer);
        }

        let mut new = follow_peer(cx, peer, ReplicaState { peer: peer_role, peer_disk, ..old });
        let must_compare = needs_comparison(cx, peer, peer_disk);

        if cx.is_dry_run() {
            *self = Comparison::DryRunFinished;
            if must_compare && let Some(decision) = compare_generations(cx, peer, peer_disk) {
                cx.notify(VolumeEvent::DryRunDecided(Box::new(decision)));
            }

            return;
        }

        if let Some(reason) = refuse_stale_primary(cx, peer) {
            return cx.disconnect(reason);
        }

        if must_compare {
            let decision = compare_generations(cx, peer, peer_disk);
            let Some(connection) = decision.and_then(|decision| apply_decision(cx, decision, peer.role))
            else {
                return;
            };

            new.connection = connection;
        }

        // Both nodes were promoted while they were disconnected.
        let are_both_primary = new.role == Role::Primary && new.peer == Role::Primary;
        if are_both_primary && !cx.config.rules.two_primaries && old.peer != Role::Primary {
            return cx.disconnect(DisconnectReason::TwoPrimaries);
        }

        cx.change_state(new);
        cx.emit(ApplicationStep::RecheckConflicts);
        cx.emit(ApplicationStep::Thaw);
        if old.connection == Conn::WFReportParams {
            cx.emit(ApplicationStep::RecheckFlushes);
        }
    }
}

/// Adds to `new` what the peer's state implies without a comparison.
fn follow_peer(cx: &mut Context<'_>, peer: &ReplicaState, mut new: ReplicaState) -> ReplicaState {
    new.paused_by_peer = peer.paused_after || peer.paused_by_user;

    if new.disk == DiskState::Negotiating && cx.reports.peer_uuids().is_some() {
        new.disk = cx.local_disk_state();
    }

    if new.connection == Conn::WFReportParams {
        // Requests that were waiting for the peer to be fenced can continue.
        new.connection = Conn::Connected;
        new.suspended_fencing = false;
    } else if peer.connection == Conn::Ahead && new.connection != Conn::Behind {
        // The next resync is a new one, so its handler must run again.
        new.connection = Conn::Behind;
        cx.emit(ResyncStep::Prepare);
    }

    new
}

/// Refuses a primary whose applications would continue on this node's data, although that data has changed.
fn refuse_stale_primary(cx: &mut Context<'_>, peer: &ReplicaState) -> Option<DisconnectReason> {
    if peer.role != Role::Primary || peer.disk == DiskState::UpToDate {
        superblock::set_staleness(cx, PeerStaleness { applications: false, ..cx.disk.staleness() });
    }

    // A diskless peer has no generations that would show what this node wrote in its absence.
    let may_have_written = match cx.reports.last_primary() {
        LastPrimary::Local => true,
        LastPrimary::Unknown => cx.disk.was_used_alone(),
        LastPrimary::Peer | LastPrimary::Both => false,
    };
    let is_diskless_primary = peer.role == Role::Primary && peer.disk <= DiskState::Failed;
    if cx.state().connection == Conn::WFReportParams && is_diskless_primary && may_have_written {
        return Some(DisconnectReason::StaleDisklessPrimary);
    }

    let has_lost_its_writes = cx.disk.staleness().applications && cx.state().disk >= DiskState::Negotiating;
    has_lost_its_writes.then_some(DisconnectReason::PeerWritesLost)
}

// The comparison.

fn needs_comparison(cx: &Context<'_>, peer: &ReplicaState, peer_disk: DiskState) -> bool {
    let own = cx.state();
    let has_peer_disk = cx.reports.peer_uuids().is_some() && peer.disk >= DiskState::Negotiating;
    let has_own_disk = own.disk != DiskState::Attaching && cx.local_disk_state() >= DiskState::Inconsistent;

    let peer_starts_resync = (Conn::StartingSyncS..=Conn::WFBitMapT).contains(&peer.connection);
    let is_disk_new = peer.disk == DiskState::Negotiating || own.disk == DiskState::Negotiating;
    // Both disks were inconsistent, and the peer's disk has been forced to UpToDate.
    let is_forced = own.disk == DiskState::Inconsistent
        && own.peer_disk != DiskState::UpToDate
        && peer_disk == DiskState::UpToDate;
    let has_reason = own.connection < Conn::Connected
        || own.connection == Conn::Connected && (peer_starts_resync || is_disk_new || is_forced);

    has_peer_disk && has_own_disk && has_reason
}

fn report(uuids: Uuids, state: &ReplicaState, disk: DiskState, breaks_ties: bool) -> VolumeReport {
    VolumeReport {
        generations: NodeGenerations {
            uuids,
            crashed: uuids.flags.has(UuidFlags::CRASHED_PRIMARY),
            primary: state.role == Role::Primary,
            breaks_ties,
        },
        disk,
        discard: uuids.flags.has(UuidFlags::DISCARD_MY_DATA),
        is_newly_attached: state.disk == DiskState::Negotiating,
    }
}

/// Decides from both nodes' generations and disk states whether to resync, and in which direction.
fn compare_generations(
    cx: &mut Context<'_>,
    peer: &ReplicaState,
    peer_disk: DiskState,
) -> Option<SyncDecision> {
    let own = cx.state();
    let parameters = *cx.parameters()?;
    let peer_uuids = cx.reports.peer_uuids()?;

    // Both nodes must decide from the same reported values, even if more blocks were marked since. A peer that has just attached
    // its disk gets a new report.
    let reports_again = peer.disk == DiskState::Negotiating && own.disk != DiskState::Negotiating;
    let reported_bits = cx.reports.reported_bits().filter(|_| !reports_again);
    let mut own_uuids = reports::local_uuids(cx)?;
    own_uuids.bits_set = reported_bits.unwrap_or(own_uuids.bits_set);
    cx.reports.record_comparison(&own_uuids, &peer_uuids);

    // A target whose source restarts the resync has not used its own data yet, so even a primary can follow.
    let is_restarted = peer.connection == Conn::WFBitMapS && cx.has_unconfirmed_data();
    let own_disk = if is_restarted { DiskState::Inconsistent } else { cx.local_disk_state() };
    let local = report(own_uuids, &own, own_disk, parameters.resolves_conflicts);
    let remote = report(peer_uuids, peer, peer_disk, !parameters.resolves_conflicts);

    // The peer corrects its own generations without sending them again, so apply the same correction to the local copy.
    if let Some(corrected) =
        compare(&remote.generations, &local.generations, parameters.policies.rules).corrected_local
    {
        cx.reports.set_peer_uuids(Some(Uuids {
            bits_set: peer_uuids.bits_set,
            flags: peer_uuids.flags,
            ..corrected
        }));
    }

    Some(decide(&local, &remote, &parameters.policies))
}

/// Returns the new connection state, or `None` if the connection is refused.
fn apply_decision(cx: &mut Context<'_>, mut decision: SyncDecision, peer_role: Role) -> Option<Conn> {
    let role = cx.state().role;
    if let Some(direction) = cx.size.take_growth_resync(role, peer_role)
        && decision.verdict == Ok(SyncVerdict::Equal)
    {
        decision.verdict = Ok(SyncVerdict::Resync { direction, full: false });
    }

    cx.notify(VolumeEvent::HandshakeDecided(Box::new(decision)));
    if let Some(corrected) = decision.comparison.corrected_local {
        superblock::update_generations(cx, |local| *local = corrected);
    }

    // With fencing, each node takes the other's data for outdated, and a failover would drop the writes that only the peer has.
    let state = cx.state();
    if decision.verdict == Err(ConnectRefusal::SplitBrain)
        && cx.config.rules.fencing != FencingPolicy::DontCare
        && state.role == Role::Secondary
        && state.disk > DiskState::Outdated
    {
        cx.change_state(ReplicaState { disk: DiskState::Outdated, ..state });
    }

    match decision.verdict.inspect_err(|refusal| cx.disconnect(DisconnectReason::Refused(*refusal))).ok()? {
        SyncVerdict::Equal => Some(Conn::Connected),
        SyncVerdict::Resync { direction, full } => {
            prepare_resync(cx, &decision, direction, peer_role);
            mark_blocks(cx, direction, full);

            Some(if direction == ResyncDirection::Source { Conn::WFBitMapS } else { Conn::WFBitMapT })
        }
    }
}

fn prepare_resync(
    cx: &mut Context<'_>,
    decision: &SyncDecision,
    direction: ResyncDirection,
    peer_role: Role,
) {
    // DRBD's rules 40 and 41 find equal generations after a crash.
    let is_same_generation = matches!(decision.comparison.rule, 40 | 41);
    let peer_has_changes = cx
        .reports
        .peer_uuids()
        .is_none_or(|uuids| uuids.bits_set > 0 || uuids.flags.has(UuidFlags::CRASHED_PRIMARY));
    let survivor_has_all = cx.parameters().is_some_and(|parameters| {
        matches!(parameters.policies.rules, ComparisonRules::Plinth { survivor_has_all: true, .. })
    });
    let differs_only_by_crash = is_same_generation && cx.disk.has_just_crashed() && !peer_has_changes;

    cx.emit(ResyncStep::EvaluateFallback(
        survivor_has_all && differs_only_by_crash && cx.local_disk_state() >= DiskState::Consistent,
    ));
    if direction == ResyncDirection::Target {
        cx.emit(Effect::BecomingTarget(ResyncCause {
            is_same_generation,
            discards_local_data: decision.discards_local_data(),
            peer_role,
        }));
    }
    cx.emit(ResyncStep::Prepare);
}

/// Marks the blocks that must be copied although neither bitmap has them.
fn mark_blocks(cx: &mut Context<'_>, direction: ResyncDirection, is_full: bool) {
    if is_full {
        cx.mark_all_out_of_sync();
    }

    // If the target missed the start of a full resync, its generation would be pushed out of this node's history. The nodes would then
    // consider their data unrelated.
    let target_uuid = cx.reports.peer_uuids().map(|uuids| uuids.current);
    if is_full
        && direction == ResyncDirection::Source
        && cx.peer().rebased_bitmaps
        && let Some(uuid) = target_uuid.filter(|uuid| !uuid.is_none() && !uuid.is_same(Uuid::JUST_CREATED))
    {
        generations::rebase_bitmap(cx, uuid);
    }

    // On each attach, DRBD's module drops the last word if the bitmap ends exactly at a word boundary.
    let blocks = cx.size.blocks();
    if !cx.peer().exact_bitmaps && blocks.is_multiple_of(WORD_BLOCKS) {
        cx.disk.marks.set(blocks.saturating_sub(WORD_BLOCKS)..blocks);
    }
}
