//! The per-volume handshake: what two nodes report about a volume, and what they conclude.

use replicator_wire::{
    ConnectionState as Conn, DataPacket, DiskState, ReplicaState, Role, Uuid, UuidFlags, Uuids,
};

use super::parts::FullSyncMark;
use super::{ReplicatedVolume, VolumeContext};
use crate::api::{DisconnectReason, EngineAction, VolumeEvent};
use crate::generation::{ComparisonRules, NodeGenerations, compare};
use crate::state_rules::FencingPolicy;
use crate::sync_decision::{ResyncDirection, SyncDecision, SyncVerdict, VolumeReport, decide};

/// Blocks per word of DRBD's bitmap.
const WORD_BLOCKS: u64 = 64;

impl ReplicatedVolume {
    /// Whether the result of a dry-run connection is known.
    pub fn has_finished_dry_run(&self) -> bool {
        self.handshake.is_dry_run_done()
    }

    /// Whether the volume is ready for a handshake, which requires that the whole bitmap has been counted. A node that lost the only
    /// disk with the newest data waits for that disk, because applications would otherwise continue with the peer's stale data.
    pub fn is_ready_for_handshake(&mut self) -> bool {
        !self.is_force_demoting()
            && !self.lacks_only_copy()
            && !self.is_superblock_pending()
            && self.are_bitmaps_idle()
            && (self.disk.is_none() || self.out_of_sync().is_some())
    }

    /// Sends this node's sizes, generations and state.
    pub fn start_volume_handshake(&mut self, env: &mut VolumeContext<'_, '_>) {
        self.generation.handshake_started();
        self.change_state(
            env,
            ReplicaState { connection: Conn::WFReportParams, disk: self.local_disk_state(), ..self.state },
        );
        if self.generation.is_due() && self.disk.is_some() {
            // The peer may lack some writes, so the generations must not look equal.
            self.new_generation(env);
        }
        self.send_sizes(env);
        self.send_uuids(env);
        self.send_replica_state(env);
    }

    pub(super) fn send_uuids(&mut self, env: &mut VolumeContext<'_, '_>) {
        let discard = env.link.as_ref().is_some_and(|l| l.parameters.discard_my_data);
        let is_plinth_peer =
            env.link.as_ref().is_some_and(|l| l.parameters.policies.rules != ComparisonRules::Drbd);
        if let Some(uuids) = self.local_uuids(discard) {
            let flags = if is_plinth_peer { self.last_primary.add_to(uuids.flags) } else { uuids.flags };
            self.send(env, DataPacket::Uuids(Uuids { flags, ..uuids }));
        }
    }

    pub(super) fn send_replica_state(&self, env: &mut VolumeContext<'_, '_>) {
        // Report the state as the peer sees it: the peer is not connected until it has received this packet.
        let connection = match self.state.connection {
            Conn::WFReportParams => Conn::WFConnection,
            other => other,
        };
        // A disk whose bits are still being counted is reported as absent.
        let disk = match self.state.disk {
            DiskState::Attaching => DiskState::Diskless,
            other => other,
        };
        self.send(env, DataPacket::State(ReplicaState { connection, disk, ..self.state }));
    }

    pub fn handle_peer_uuids(&mut self, env: &mut VolumeContext<'_, '_>, uuids: &Uuids) {
        self.handshake.set_peer_uuids(Some(*uuids));
        let is_just_created = self.uuids().is_some_and(|local| local.current.is_same(Uuid::JUST_CREATED));
        if self.state.connection == Conn::Connected
            && is_just_created
            && uuids.flags.has(UuidFlags::SKIP_INITIAL_SYNC)
        {
            self.handle_skip_initial_sync(env, uuids);
            self.advance(env);
        }
    }

    /// Records that the peer now has this node's generations. It does not report them again before a requested full resync.
    pub(super) fn record_shared_generations(&mut self) {
        if let Some(local) = self.uuids() {
            self.handshake.share_generations(local);
        }
    }

    /// Handles the peer administrator's declaration that both disks are identical.
    fn handle_skip_initial_sync(&mut self, env: &mut VolumeContext<'_, '_>, uuids: &Uuids) {
        self.record_sync_skipped(env);
        self.sector_size.adopt_peer_sector_size();
        self.update_superblock(env, |local| {
            *local = Uuids { current: uuids.current, ..Uuids::default() };
        });
        self.mark_all_in_sync();
        self.record_shared_generations();
        let (disk, peer_disk) = (DiskState::UpToDate, DiskState::UpToDate);
        self.change_state(env, ReplicaState { disk, peer_disk, ..self.state });
        self.send_replica_state(env);
    }

    pub fn handle_peer_state(&mut self, env: &mut VolumeContext<'_, '_>, peer: &ReplicaState) {
        let old = self.state;
        if old.connection < Conn::WFReportParams {
            return;
        }
        self.admin.peer_state_received(peer);
        if self.handle_peer_verify_done(peer) {
            return self.advance(env);
        }
        if peer.connection == Conn::WFBitMapS
            && matches!(old.connection, Conn::SyncTarget | Conn::PausedSyncT | Conn::Behind)
            && super::sizes::is_plinth_peer(env)
        {
            // The source took a late report of the previous resync for the end of this one, and has stopped replicating.
            return self
                .abort_on_protocol_error(env, "the peer restarted a resync that is still running".into());
        }
        self.resync_end.peer_state_received(peer);
        let inconsistent = self.handshake.peer_uuids().is_some_and(|u| u.flags.has(UuidFlags::INCONSISTENT));
        let mut peer_disk = match peer.disk {
            DiskState::Negotiating if inconsistent => DiskState::Inconsistent,
            DiskState::Negotiating => DiskState::Consistent,
            disk => disk,
        };
        // The peer has received all data but has not ended its resync yet. The resync may have been paused in the meantime.
        let peer_is_finishing = (old.connection, old.disk, old.peer_disk)
            == (Conn::Connected, DiskState::UpToDate, DiskState::UpToDate)
            && matches!(peer.connection, Conn::SyncTarget | Conn::PausedSyncT);
        if peer_is_finishing && peer_disk == DiskState::Inconsistent {
            peer_disk = DiskState::UpToDate;
        }
        peer_disk = self.handshake.correct_peer_disk(peer_disk, peer.connection);
        let peer_role = if self.admin.unreported_grants().promotion { Role::Primary } else { peer.role };
        let both_up_to_date = peer_disk == DiskState::UpToDate && old.disk == DiskState::UpToDate;
        if both_up_to_date && old.peer_disk < DiskState::UpToDate && old.connection > Conn::Connected {
            if (Conn::StartingSyncS..Conn::SyncSource).contains(&peer.connection) {
                peer_disk = DiskState::Inconsistent;
            } else if (Conn::SyncSource..Conn::Ahead).contains(&old.connection)
                && peer.connection == Conn::Connected
            {
                self.change_state(env, ReplicaState { peer: peer_role, ..old });
                return self.handle_peer_resync_done(env);
            }
        }
        let mut new = ReplicaState { peer: peer_role, peer_disk, ..old };
        if old.disk == DiskState::Negotiating && self.handshake.peer_uuids().is_some() {
            new.disk = self.local_disk_state();
        }
        if peer.connection == Conn::Ahead && old.connection >= Conn::Connected {
            if old.connection != Conn::Behind {
                // The next resync is a new one, so its handler must run again.
                self.exchange.restart();
            }
            new.connection = Conn::Behind;
        }
        new.paused_by_peer = peer.paused_after || peer.paused_by_user;
        if old.connection == Conn::WFReportParams {
            new.connection = Conn::Connected;
        }
        if env.link.as_ref().is_some_and(|link| link.parameters.tentative) {
            self.handshake.finish_dry_run();
            if self.should_consider_resync(&old, peer, peer_disk)
                && let Some(decision) = self.decide_sync(env, peer, peer_disk)
            {
                self.notify(env, VolumeEvent::DryRunDecided(Box::new(decision)));
            }
            return;
        }
        if let Some(reason) = self.refuse_stale_primary(env, peer) {
            return env.actions.push_back(EngineAction::Disconnect(reason));
        }
        if self.should_consider_resync(&old, peer, peer_disk) {
            let Some(connection) = self.apply_sync_decision(env, peer, peer_disk) else { return };
            new.connection = connection;
        }
        let both_primary = new.role == Role::Primary && new.peer == Role::Primary;
        if both_primary && !self.config.rules.two_primaries && old.peer != Role::Primary {
            // Both nodes were promoted while they were disconnected.
            return env.actions.push_back(EngineAction::Disconnect(DisconnectReason::TwoPrimaries));
        }
        if old.connection == Conn::WFReportParams {
            // Requests that were waiting for the peer can continue.
            new.suspended_fencing = false;
        }
        self.change_state(env, new);
        self.recheck_yielded_writes(env);
        self.thaw(env);
        if old.connection == Conn::WFReportParams {
            // Flushes that stalled when the last connection was lost can continue now.
            self.recheck_flushes(env);
        }
        self.advance(env);
    }

    fn should_consider_resync(&self, old: &ReplicaState, peer: &ReplicaState, peer_disk: DiskState) -> bool {
        if self.handshake.peer_uuids().is_none()
            || peer.disk < DiskState::Negotiating
            || old.disk == DiskState::Attaching
            || self.local_disk_state() < DiskState::Inconsistent
        {
            return false;
        }
        let connected = old.connection == Conn::Connected;
        let peer_starts_resync = (Conn::StartingSyncS..=Conn::WFBitMapT).contains(&peer.connection);
        // Both disks were inconsistent, and the peer's disk has been forced to UpToDate.
        let forced = old.disk == DiskState::Inconsistent
            && old.peer_disk != DiskState::UpToDate
            && peer_disk == DiskState::UpToDate;
        old.connection < Conn::Connected
            || connected
                && (peer_starts_resync || forced || [peer.disk, old.disk].contains(&DiskState::Negotiating))
    }

    /// Decides from both nodes' generations and disk states whether to resync, and in which direction.
    fn decide_sync(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        peer: &ReplicaState,
        peer_disk: DiskState,
    ) -> Option<SyncDecision> {
        let (parameters, uuids) = (env.link.as_ref()?.parameters, self.handshake.peer_uuids()?);
        // Both nodes must decide from the same reported values, even if more blocks were marked since. A peer that has just attached
        // its disk gets a new report.
        let reports_again = peer.disk == DiskState::Negotiating && self.state.disk != DiskState::Negotiating;
        let reported = self.handshake.reported_bits().filter(|_| !reports_again);
        let mut local_uuids = self.local_uuids(parameters.discard_my_data)?;
        local_uuids.bits_set = reported.unwrap_or(local_uuids.bits_set);
        self.handshake.record_reported_bits(local_uuids.bits_set);
        let generations = |uuids: Uuids, primary, breaks_ties| NodeGenerations {
            uuids,
            crashed: uuids.flags.has(UuidFlags::CRASHED_PRIMARY),
            primary,
            breaks_ties,
        };
        let report = |generations: NodeGenerations, disk, reported_disk| VolumeReport {
            generations,
            disk,
            discard: generations.uuids.flags.has(UuidFlags::DISCARD_MY_DATA),
            is_newly_attached: reported_disk == DiskState::Negotiating,
        };
        let follows_crash = [&local_uuids, &uuids].iter().any(|u| u.flags.has(UuidFlags::CRASHED_PRIMARY));
        self.handshake.set_follows_crash(follows_crash);
        // A target whose source restarts the resync has not used its own data yet, so even a primary can follow.
        let is_restarted = peer.connection == Conn::WFBitMapS && self.has_unconfirmed_data();
        let local = report(
            generations(local_uuids, self.state.role == Role::Primary, parameters.resolves_conflicts),
            if is_restarted { DiskState::Inconsistent } else { self.local_disk_state() },
            self.state.disk,
        );
        let other = report(
            generations(uuids, peer.role == Role::Primary, !parameters.resolves_conflicts),
            peer_disk,
            peer.disk,
        );
        // The peer corrects its own generations without sending them again, so apply the same correction to the local copy.
        if let Some(corrected) =
            compare(&other.generations, &local.generations, parameters.policies.rules).corrected_local
        {
            let Uuids { bits_set, flags, .. } = uuids;
            self.handshake.set_peer_uuids(Some(Uuids { bits_set, flags, ..corrected }));
        }
        Some(decide(&local, &other, &parameters.policies))
    }

    /// Makes the resync decision and acts on it. Returns the new connection state, or `None` if the connection is refused.
    fn apply_sync_decision(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        peer: &ReplicaState,
        peer_disk: DiskState,
    ) -> Option<Conn> {
        let mut decision = self.decide_sync(env, peer, peer_disk)?;
        if let Some(direction) = self.sizes.growth_resync_direction(self.state.role, peer.role)
            && decision.verdict == Ok(SyncVerdict::Equal)
        {
            decision.verdict = Ok(SyncVerdict::Resync { direction, full: false });
        }
        let parameters = env.link.as_ref()?.parameters;
        self.notify(env, VolumeEvent::HandshakeDecided(Box::new(decision)));
        if let Some(corrected) = decision.comparison.corrected_local {
            self.update_superblock(env, |local| *local = Uuids { bits_set: 0, ..corrected });
        }
        match decision.verdict {
            Err(refusal) => {
                env.actions.push_back(EngineAction::Disconnect(DisconnectReason::Refused(refusal)));
                None
            }
            Ok(SyncVerdict::Equal) => Some(Conn::Connected),
            Ok(SyncVerdict::Resync { direction, full }) => {
                self.evaluate_fallback(&parameters, &decision);
                if direction == ResyncDirection::Target {
                    self.abandon_return_if_overtaken(env, &decision, peer.role);
                }
                if full {
                    self.mark_all_out_of_sync();
                    self.rebase_bitmap_on_target(env, direction);
                }
                if parameters.policies.rules == ComparisonRules::Drbd {
                    self.mark_last_bitmap_word();
                }
                self.exchange.restart();
                Some(if direction == ResyncDirection::Source { Conn::WFBitMapS } else { Conn::WFBitMapT })
            }
        }
    }

    /// Makes the bitmap relative to the target's generation for a full resync. Without this step, the target's generation would be
    /// pushed out of this node's history if the target missed the start of the resync. The nodes would then consider their data
    /// unrelated.
    fn rebase_bitmap_on_target(&mut self, env: &mut VolumeContext<'_, '_>, direction: ResyncDirection) {
        let known = |uuid: &Uuid| !uuid.is_none() && !uuid.is_same(Uuid::JUST_CREATED);
        let is_plinth_peer =
            env.link.as_ref().is_some_and(|link| link.parameters.policies.rules != ComparisonRules::Drbd);
        if direction == ResyncDirection::Source
            && is_plinth_peer
            && let Some(peer_uuid) = self.handshake.peer_uuids().map(|uuids| uuids.current).filter(known)
        {
            self.rebase_bitmap(env, peer_uuid);
        }
    }

    /// Marks the last bitmap word. On each attach, DRBD's module drops that word if the bitmap ends exactly at a word boundary.
    fn mark_last_bitmap_word(&mut self) {
        let blocks = self.sizes.device().div_ceil(super::BLOCK_SECTORS);
        if blocks.is_multiple_of(WORD_BLOCKS) {
            self.marks.set(blocks.saturating_sub(WORD_BLOCKS)..blocks);
        }
    }

    /// Handles the target's report that the resync is complete.
    fn handle_peer_resync_done(&mut self, env: &mut VolumeContext<'_, '_>) {
        if self.out_of_sync() == Some(0) && self.marks.is_empty() {
            self.end_resync(env);
            return self.advance(env);
        }
        // Either the target does not know of all out-of-sync blocks, or its last acknowledgements are still in flight.
        self.resync_end.target_reported();
        self.advance(env);
    }

    /// Applies the consequences of a state change.
    pub(super) fn after_state_change(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        old: &ReplicaState,
        new: &ReplicaState,
    ) {
        let has_connected = old.connection < Conn::Connected && new.connection >= Conn::Connected;
        let both_up_to_date = |state: &ReplicaState| {
            state.disk == DiskState::UpToDate && state.peer_disk == DiskState::UpToDate
        };
        if both_up_to_date(new)
            && let Some(disk) = &mut self.disk
        {
            (disk.crashed_primary, disk.full_sync) = (false, FullSyncMark::None);
            self.disk_lifecycle.record_in_sync();
        }
        if (old.connection, old.peer, old.peer_disk) != (new.connection, new.peer, new.peer_disk) {
            self.primary_return.retry();
        }
        self.last_primary.update(old, new);
        if new.role == Role::Primary {
            self.forget_abandoned_return();
        }
        let is_peer_state_known = new.connection >= Conn::Connected || new.role == Role::Primary;
        if let Some(disk) = self.disk.as_mut().filter(|_| is_peer_state_known) {
            disk.was_connected = false;
        }
        self.update_superblock(env, |_| ());
        if new.connection < Conn::Connected {
            let is_lost = old.connection >= Conn::Connected && new.peer_disk > DiskState::Outdated;
            // With this policy, I/O continues while the handler runs.
            let runs_handler =
                self.config.rules.fencing == FencingPolicy::ResourceOnly && new.role == Role::Primary;
            if new.suspended_fencing && !old.suspended_fencing || is_lost && runs_handler {
                self.notify(env, VolumeEvent::FencePeer);
            }
            return;
        }
        let has_replica = |disk: DiskState| disk >= DiskState::Inconsistent && disk != DiskState::DUnknown;
        if has_replica(old.disk) && !has_replica(new.disk) {
            self.disk_loss.require_probe();
        }
        if has_replica(old.peer_disk)
            && !has_replica(new.peer_disk)
            && let Some(link) = env.link.as_ref()
        {
            self.handle_peer_disk_loss(link);
        }
        let primary = new.role == Role::Primary || new.peer == Role::Primary;
        let has_bitmap_base = self.disk.as_ref().is_none_or(|d| d.superblock.bitmap & !1 != 0);
        // A target that has finished its resync already has the current generation. Its report is not tracked while Ahead.
        let may_have_finished = self.resync_end.has_target_report() || old.connection == Conn::Ahead;
        if !has_replica(new.peer_disk)
            && (has_replica(old.peer_disk) || old.peer != new.peer)
            && primary
            && (!has_bitmap_base || may_have_finished && super::sizes::is_plinth_peer(env))
            && new.disk == DiskState::UpToDate
        {
            // From now on, only this disk has all writes.
            self.new_generation(env);
            self.send_uuids(env);
        }
        if old.connection >= Conn::Connected
            && old.peer_disk < DiskState::Inconsistent
            && has_replica(new.peer_disk)
        {
            // The peer compares its new disk with this node's current generations.
            self.send_uuids(env);
            return self.send_replica_state(env);
        }
        if [(old.disk, new.disk), (old.peer_disk, new.peer_disk)]
            .iter()
            .any(|(old, new)| has_replica(*old) && !has_replica(*new))
        {
            self.disk_loss.record();
            self.stop_resync();
            self.stop_serving();
            self.stop_verify(env);
            self.stop_bitmap_exchange();
        }
        let disk_lost = new.disk != old.disk && new.disk <= DiskState::Failed;
        let synced = old.disk < DiskState::UpToDate
            && old.connection >= Conn::SyncSource
            && new.connection == Conn::Connected;
        let paused = (old.paused_by_user, old.paused_after) != (new.paused_by_user, new.paused_after);
        // A full resync is not announced here, because both nodes start it together by agreement.
        let starts_exchange = new.connection != old.connection
            && matches!(new.connection, Conn::WFBitMapS | Conn::WFBitMapT | Conn::Ahead);
        if has_connected || disk_lost || synced || paused || starts_exchange || old.role != new.role {
            self.send_replica_state(env);
        }
    }
}
