//! A resource: its volumes, and the connection that they share.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use base::Mono;
use block::{Bufs, Features, Geometry, IoError, Request};
use replicator_ondisk::MetadataIoId;
use replicator_wire::packet::{BarrierAck, BlockRequest};
use replicator_wire::state::StateChangeReply;
use replicator_wire::{
    Algorithm, BlockId, ConnectionState as Conn, DataPacket, DiskState, Extent, MetaPacket, Protocol,
    ReplicaState, Uuids,
};

use crate::api::{
    CallContext, ConnectionParameters, DisconnectReason, DiskAttachment, DiskToken, EngineAction,
    InFlightCounts, PeerStaleness, RoleRecovery, VolumeConfig,
};
use crate::dispatch::{dispatch_data_packet, dispatch_meta_packet};
use crate::generation::ComparisonRules;
use crate::graceful_disconnect::DisconnectTerms;
use crate::link::LinkState;
use crate::sync_decision::SplitBrainPolicies;
use crate::volume::{AdminAction, DISK_LOSS_PROBE_ID, OutOfSyncBatch, ReplicatedVolume, VolumeContext};

/// The ID of a flush probe: a read whose reply shows that the peer has flushed the earlier epochs. No application read has this ID.
const EPOCH_PROBE_ID: BlockId = BlockId::from_u64(0);

/// The state machine of one resource.
///
/// Its methods fall into four groups: queries (`state`, `uuids` ...), administrator and application requests (`attach`, `submit`,
/// `promote` ...), events (`connected`, `received`, `disk_done` ...), and [`ReplicatedResource::poll_output`]. After each request
/// or event, call `poll_output` until it returns `None`.
#[derive(Default)]
pub struct ReplicatedResource {
    volumes: BTreeMap<u16, ReplicatedVolume>,
    link: Option<LinkState>,
    /// ko-count times timeout: how long the peer may leave all requests unanswered.
    request_timeout: Option<Duration>,
    actions: VecDeque<EngineAction>,
    /// The terms of a graceful disconnect, if one was agreed.
    pub(crate) disconnect_terms: Option<DisconnectTerms>,
    pub(crate) requested_disconnect: Option<DisconnectTerms>,
    pub(crate) is_cancelling_disconnect: bool,
    /// A volume may be waiting to become primary again.
    is_returning: bool,
}

impl ReplicatedResource {
    /// Creates a resource without volumes.
    pub fn new() -> ReplicatedResource {
        ReplicatedResource::default()
    }

    /// Adds a diskless volume.
    pub fn add(&mut self, config: VolumeConfig) {
        self.volumes.insert(config.number, ReplicatedVolume::new(config));
    }

    /// Announces a volume that was just added, so that its handshake starts as soon as a connected peer has it too.
    pub fn announce_volume(&mut self, cx: &mut CallContext<'_>, volume: u16) {
        self.with_volume(cx, volume, |v, env| v.announce_volume(env));
    }

    /// Restores what [`crate::VolumeEvent::StalenessChanged`] last reported for a volume that was just added.
    pub fn restore_staleness(&mut self, volume: u16, staleness: PeerStaleness) {
        if let Some(volume) = self.volumes.get_mut(&volume) {
            volume.staleness = staleness;
        }
    }

    /// Removes a diskless volume.
    pub fn remove(&mut self, volume: u16) {
        self.volumes.remove(&volume);
    }

    /// Changes a volume's configuration. The size of the activity log takes effect at the next attach.
    pub fn configure(&mut self, config: VolumeConfig) {
        if let Some(volume) = self.volumes.get_mut(&config.number) {
            volume.config = config;
        }
    }

    /// Sets whether the connection's options allow two primaries and online verify.
    pub fn allow(&mut self, two_primaries: bool, verifies: bool) {
        for volume in self.volumes.values_mut() {
            (volume.config.rules.two_primaries, volume.config.rules.verifies) = (two_primaries, verifies);
        }
    }

    /// Sets how long a connected peer may leave all requests unanswered. `None` means no limit.
    pub fn set_peer_request_timeout(&mut self, timeout: Option<Duration>) {
        self.request_timeout = timeout;
    }

    pub(crate) fn push_action(&mut self, action: EngineAction) {
        self.actions.push_back(action);
    }

    /// Records the terms of a disconnect. No other state change is requested on this connection afterwards.
    pub(crate) fn commit_disconnect(&mut self, terms: DisconnectTerms) {
        let before = self.disconnect_terms.unwrap_or_default();
        self.disconnect_terms = Some(DisconnectTerms {
            outdates_local: before.outdates_local || terms.outdates_local,
            outdates_peer: before.outdates_peer || terms.outdates_peer,
        });
        if let Some(link) = &mut self.link {
            link.is_disconnecting = true;
        }
    }

    pub(crate) fn clear_disconnect_terms(&mut self) {
        self.disconnect_terms = None;
        if let Some(link) = &mut self.link {
            link.is_disconnecting = false;
        }
    }

    /// Whether a state change is being negotiated.
    pub(crate) fn is_state_change_pending(&self) -> bool {
        self.disconnect_terms.is_some() || self.is_cancelling_disconnect || self.has_volume_state_change()
    }

    pub(crate) fn has_volume_state_change(&self) -> bool {
        self.volumes.values().any(ReplicatedVolume::is_state_change_pending)
    }

    /// Whether all volumes allow a disconnect on these terms.
    pub(crate) fn check_disconnect_allowed(&self, terms: DisconnectTerms) -> Result<(), StateChangeReply> {
        self.volumes.values().try_for_each(|volume| volume.check_disconnect_allowed(terms))
    }

    /// Whether a volume has no disk that could be marked as outdated.
    pub(crate) fn has_diskless_volume(&self) -> bool {
        self.volumes.values().any(|volume| volume.state().disk < DiskState::Inconsistent)
    }

    // Queries.

    /// Whether the protocol has dedicated packets for connection state changes.
    pub(crate) fn has_conn_state_packets(&self) -> bool {
        self.link.as_ref().is_none_or(|link| link.parameters.dialect.has_connection_changes())
    }

    /// Whether the connection is established.
    pub fn is_connected(&self) -> bool {
        self.link.is_some()
    }

    /// A volume's state.
    pub fn state(&self, volume: u16) -> Option<ReplicaState> {
        self.volumes.get(&volume).map(ReplicatedVolume::state)
    }

    /// A volume's generations; `None` if it is diskless.
    pub fn uuids(&self, volume: u16) -> Option<Uuids> {
        self.volumes.get(&volume).and_then(ReplicatedVolume::uuids)
    }

    /// The number of out-of-sync blocks; `None` until the whole bitmap has been counted.
    pub fn out_of_sync(&mut self, volume: u16) -> Option<u64> {
        self.volumes.get_mut(&volume).and_then(ReplicatedVolume::out_of_sync)
    }

    /// Lists the out-of-sync blocks, starting at `from`. See [`OutOfSyncBatch`].
    pub fn differing(
        &mut self,
        cx: &mut CallContext<'_>,
        volume: u16,
        from: u64,
        max_runs: usize,
    ) -> Option<OutOfSyncBatch> {
        self.with_volume(cx, volume, |v, env| v.differing(env, from, max_runs)).flatten()
    }

    /// Returns the device UUID and snapshot ID from a volume's metadata, for a new snapshot. Assigns them if necessary.
    pub fn ensure_snapshot_ids(&mut self, cx: &mut CallContext<'_>, volume: u16) -> Option<[u64; 2]> {
        self.with_volume(cx, volume, ReplicatedVolume::ensure_snapshot_ids).flatten()
    }

    /// Whether a volume's latest superblock is on stable storage.
    pub fn is_saved(&self, volume: u16) -> bool {
        self.volumes.get(&volume).is_some_and(|v| !v.is_superblock_pending())
    }

    /// Clears the snapshot ID `uuid` from the metadata, because no such snapshot remains.
    pub fn clear_snapshot_id(&mut self, cx: &mut CallContext<'_>, volume: u16, uuid: u64) {
        self.with_volume(cx, volume, |v, env| v.clear_snapshot_id(env, uuid));
    }

    /// Whether a volume's disks were declared identical and have not been compared since.
    pub fn is_uncompared(&self, volume: u16) -> bool {
        self.volumes.get(&volume).is_some_and(ReplicatedVolume::is_uncompared)
    }

    /// The number of blocks that a verify has yet to compare; `None` if no verify is running.
    pub fn unverified(&self, volume: u16) -> Option<u64> {
        self.volumes.get(&volume).and_then(ReplicatedVolume::unverified)
    }

    /// When to call [`ReplicatedResource::tick`].
    pub fn next_deadline(&self) -> Option<Mono> {
        let request_deadline = self.peer_request_deadline();
        self.volumes
            .values()
            .filter_map(ReplicatedVolume::next_deadline)
            .chain(request_deadline)
            .chain(self.batch_deadline())
            .min()
    }

    /// A volume's sizes.
    pub fn geometry(&self, volume: u16) -> Option<Geometry> {
        self.volumes.get(&volume).map(ReplicatedVolume::geometry)
    }

    /// A volume's current capabilities.
    pub fn features(&self, volume: u16) -> Option<Features> {
        self.volumes.get(&volume).map(ReplicatedVolume::features)
    }

    /// How many bytes of a volume may be read on the fast path. Unless such a read overlaps a write, the state machine would pass it
    /// straight to the disk, without side effects.
    pub fn fast_path_readable_bytes(&self, volume: u16) -> u64 {
        self.volumes.get(&volume).map_or(0, ReplicatedVolume::fast_path_readable_bytes)
    }

    /// Whether a secondary volume's disk has the current data, and nothing is changing that data.
    pub fn is_readable_as_secondary(&self, volume: u16) -> bool {
        self.volumes.get(&volume).is_some_and(ReplicatedVolume::is_readable_as_secondary)
    }

    /// Whether a connection may start, which requires that all volumes are ready for the handshake.
    pub fn can_connect(&mut self) -> bool {
        self.link.is_none() && self.volumes.values_mut().all(ReplicatedVolume::is_ready_for_handshake)
    }

    /// Whether a volume must not connect before it has a disk again, because the peer's data is older.
    pub fn lacks_only_copy(&self) -> bool {
        self.volumes.values().any(ReplicatedVolume::lacks_only_copy)
    }

    /// Whether writes arrive faster than the link can carry them.
    pub fn is_congested(&self) -> bool {
        self.volumes.values().any(ReplicatedVolume::is_congested)
    }

    /// The number of the peer's write epochs in flight.
    pub fn epochs(&self) -> usize {
        self.link.as_ref().map_or(1, |link| link.received.unfinished())
    }

    /// Whether nothing is in flight.
    pub fn is_idle(&self) -> bool {
        self.volumes.values().all(ReplicatedVolume::is_idle)
            && self.actions.is_empty()
            && self.batch_deadline().is_none()
    }

    /// Whether a volume was primary before its daemon restarted, and is waiting to learn whether the peer has taken over.
    pub fn awaits_peer_to_repromote(&self, volume: u16) -> bool {
        self.volumes.get(&volume).is_some_and(ReplicatedVolume::is_repromoting)
    }

    /// Whether a volume is waiting for the peer's consent to a state change.
    pub fn awaits_consent(&self, volume: u16) -> bool {
        self.volumes.get(&volume).is_some_and(ReplicatedVolume::awaits_consent)
    }

    /// Whether this node is about to become primary again.
    pub fn is_repromoting(&self) -> bool {
        self.volumes.values().any(ReplicatedVolume::is_repromoting)
    }

    pub(crate) fn uses_drbd_rules(&self) -> bool {
        self.link.as_ref().is_none_or(|link| link.parameters.policies.rules == ComparisonRules::Drbd)
    }

    /// Whether the metadata of all disks is up to date for a secondary, so that the daemon may stop.
    pub fn is_metadata_clean(&mut self) -> bool {
        self.volumes.values_mut().all(ReplicatedVolume::is_metadata_clean)
    }

    /// A volume's requests in flight.
    pub fn pending(&self, volume: u16) -> InFlightCounts {
        self.volumes.get(&volume).map(ReplicatedVolume::pending).unwrap_or_default()
    }

    /// The time that a volume's writes have taken on the local disk and on the peer.
    pub fn write_timing(&self, volume: u16) -> [crate::api::WriteTiming; 2] {
        self.volumes.get(&volume).map(|volume| [volume.disk_timing, volume.peer_timing]).unwrap_or_default()
    }

    /// Whether to stop reading the peer's packets until more of the bitmap has been loaded or the backlog has shrunk.
    pub fn is_busy(&self) -> bool {
        self.volumes.values().any(ReplicatedVolume::is_busy)
    }

    // Administrator and application requests.

    /// Attaches a disk to a volume.
    ///
    /// # Errors
    /// The disk's metadata cannot be used with this configuration.
    pub fn attach(
        &mut self,
        cx: &mut CallContext<'_>,
        volume: u16,
        disk: DiskAttachment,
    ) -> Result<(), IoError> {
        self.with_volume(cx, volume, |v, env| v.attach(env, disk)).unwrap_or(Ok(()))
    }

    /// Detaches a volume's disk. Emits [`crate::VolumeEvent::Detached`], or [`crate::VolumeEvent::AdminResult`] if the detach is
    /// refused. `forced` detaches regardless of the consequences for the data.
    pub fn detach(&mut self, cx: &mut CallContext<'_>, volume: u16, forced: bool) {
        self.with_volume(cx, volume, |v, env| v.detach(env, forced));
    }

    /// Submits an application request. It completes through [`EngineAction::Finish`].
    pub fn submit(&mut self, cx: &mut CallContext<'_>, volume: u16, request: Request) {
        self.with_volume(cx, volume, |v, env| v.submit(env, request));
        // A flush closes an epoch.
        self.send_flush_probe();
    }

    /// Records which checksum file the volume's disk uses from now on, or 0 for none.
    pub fn set_checksum_stamp(&mut self, cx: &mut CallContext<'_>, volume: u16, stamp: u64) {
        self.with_volume(cx, volume, |v, env| v.set_checksum_stamp(env, stamp));
    }

    /// Starts to repair the suspect blocks in a byte range with the peer's copy.
    pub fn repair(&mut self, cx: &mut CallContext<'_>, volume: u16, bytes: std::ops::Range<u64>) {
        self.with_volume(cx, volume, |v, env| v.repair(env, bytes, None));
    }

    /// The state of a resync, for leaving out unused blocks.
    pub fn skip_progress(&mut self, volume: u16) -> Option<crate::SkipProgress> {
        self.volumes.get_mut(&volume)?.skip_progress()
    }

    /// Returns false if the request has come too late.
    pub fn skip_unused(
        &mut self,
        cx: &mut CallContext<'_>,
        volume: u16,
        request: crate::SkipRequest,
    ) -> bool {
        let mut is_accepted = false;
        self.with_volume(cx, volume, |v, env| {
            is_accepted = v.skip_unused(request);
            v.advance(env);
        });
        is_accepted
    }

    /// The number of a volume's unfinished repairs, other than those for application requests.
    pub fn repairs_in_flight(&self, volume: u16) -> usize {
        self.volumes.get(&volume).map_or(0, ReplicatedVolume::repairs_in_flight)
    }

    /// Promotes a volume. `forced` does so regardless of the state of its data. [`crate::VolumeEvent::AdminResult`] follows.
    pub fn promote(&mut self, cx: &mut CallContext<'_>, volume: u16, forced: bool) {
        self.prepare_promotion(cx, volume, forced);
        self.with_volume(cx, volume, |v, env| v.promote(env, forced));
    }

    /// Emits [`crate::VolumeEvent::ReturnAbandoned`] if the applications of a former primary cannot continue after this promotion.
    pub fn prepare_promotion(&mut self, cx: &mut CallContext<'_>, volume: u16, forced: bool) {
        self.with_volume(cx, volume, |v, env| v.cancel_unverifiable_return(env, forced));
    }

    /// Keeps a former primary secondary. Emits [`crate::VolumeEvent::ReturnAbandoned`] if it was waiting to be promoted again.
    pub fn cancel_return(&mut self, cx: &mut CallContext<'_>, volume: u16) {
        self.with_volume(cx, volume, |v, env| v.cancel_return(env, RoleRecovery::Manual));
    }

    /// Demotes a volume.
    pub fn demote(&mut self, cx: &mut CallContext<'_>, volume: u16) {
        self.with_volume(cx, volume, ReplicatedVolume::demote);
    }

    /// Performs an administrative action on a volume. [`crate::VolumeEvent::AdminResult`] follows.
    pub fn run_admin_action(&mut self, cx: &mut CallContext<'_>, volume: u16, action: AdminAction) {
        self.is_returning |= matches!(action, AdminAction::Repromote(_));
        self.with_volume(cx, volume, |v, env| v.run_admin_action(env, action));
    }

    /// Marks all of a disconnected secondary's data for replacement by the peer's.
    pub fn discard_data(&mut self, cx: &mut CallContext<'_>, volume: u16) {
        self.with_volume(cx, volume, ReplicatedVolume::discard_data);
    }

    /// Adds ranges of blocks to a volume's next resync.
    pub fn mark_out_of_sync(
        &mut self,
        cx: &mut CallContext<'_>,
        volume: u16,
        ranges: Vec<std::ops::Range<u64>>,
    ) {
        self.with_volume(cx, volume, |v, env| v.mark_out_of_sync(env, ranges));
    }

    /// Sets or clears a volume's user suspension, without an `AdminResult` event.
    pub fn set_user_suspended(&mut self, cx: &mut CallContext<'_>, volume: u16, suspended: bool) {
        self.with_volume(cx, volume, |v, env| v.set_user_suspended(env, suspended));
    }

    /// Records that all blocks of a volume are being copied, so it no longer matters whether the disks were identical.
    pub fn record_full_sync(&mut self, cx: &mut CallContext<'_>, volume: u16) {
        self.with_volume(cx, volume, |v, env| v.record_full_comparison(env));
    }

    /// resync-after: pauses a volume's resync while another device is resyncing.
    pub fn set_resync_after_paused(&mut self, cx: &mut CallContext<'_>, volume: u16, paused: bool) {
        self.with_volume(cx, volume, |v, env| v.set_resync_after_paused(env, paused));
    }

    /// Demotes this node for a daemon restart. Application requests wait for the next daemon.
    pub fn demote_for_restart(&mut self, cx: &mut CallContext<'_>) {
        self.each_volume(cx, ReplicatedVolume::demote_for_restart);
    }

    /// Runs the due timers.
    pub fn tick(&mut self, cx: &mut CallContext<'_>) {
        self.check_request_timeout(cx.now);
        if self.batch_deadline().is_some_and(|at| at <= cx.now) {
            self.actions
                .extend(self.link.as_mut().and_then(|link| link.sent.close()).map(EngineAction::barrier));
        }
        self.each_volume(cx, ReplicatedVolume::tick);
    }

    /// Lets a resync start after [`crate::VolumeEvent::BeforeResync`].
    pub fn allow_resync_start(&mut self, cx: &mut CallContext<'_>, volume: u16) {
        self.with_volume(cx, volume, ReplicatedVolume::allow_resync_start);
    }

    /// Updates the connection's negotiated parameters after an option change that applies to both nodes.
    pub fn update_negotiated_params(
        &mut self,
        protocol: Protocol,
        two_primaries: bool,
        policies: SplitBrainPolicies,
        (csums, verify): (Option<Algorithm>, Option<Algorithm>),
    ) {
        if let Some(link) = &mut self.link {
            let parameters = &mut link.parameters;
            (parameters.protocol, parameters.two_primaries) = (protocol, two_primaries);
            (parameters.csums, parameters.verify) = (csums, verify);
            parameters.policies = SplitBrainPolicies { rules: parameters.policies.rules, ..policies };
        }
    }

    // Events.

    /// The handshake has succeeded with these parameters.
    pub fn connected(&mut self, cx: &mut CallContext<'_>, parameters: ConnectionParameters) {
        // The disk may have been lost since the attempt started.
        if self.lacks_only_copy() {
            return self.actions.push_back(EngineAction::Disconnect(DisconnectReason::OnlyCopyLost));
        }
        self.link = Some(LinkState::new(parameters));
        self.each_volume(cx, |v, env| v.start_volume_handshake(env));
    }

    /// The connection was lost, or never existed. `connection` is the next state: StandAlone, or another attempt.
    pub fn disconnected(&mut self, cx: &mut CallContext<'_>, connection: Conn) {
        let Some(link) = self.link.take() else {
            return self.each_volume(cx, |v, env| v.set_unconnected_state(env, connection));
        };
        (self.requested_disconnect, self.is_cancelling_disconnect) = (None, false);
        let terms = self.disconnect_terms.take().unwrap_or_default();
        self.each_volume(cx, |v, env| v.handle_connection_loss(env, &link, connection, terms));
    }

    /// Records that the disconnected peer is fenced, so that I/O continues without it.
    pub fn mark_peer_fenced(&mut self, cx: &mut CallContext<'_>) {
        self.each_volume(cx, ReplicatedVolume::mark_peer_fenced);
    }

    /// The same as [`ReplicatedResource::mark_peer_fenced`], for a peer whose disks are known to be inconsistent.
    pub fn mark_peer_inconsistent(&mut self, cx: &mut CallContext<'_>) {
        self.each_volume(cx, |v, env| v.handle_peer_fenced(env, DiskState::Inconsistent));
    }

    /// Marks this secondary's disks as outdated, because the unreachable peer is primary.
    pub fn outdate_self(&mut self, cx: &mut CallContext<'_>) {
        self.each_volume(cx, ReplicatedVolume::outdate_self);
    }

    /// Writes a volume's superblock again, unchanged.
    pub fn rewrite_superblock(&mut self, cx: &mut CallContext<'_>, volume: u16) {
        self.with_volume(cx, volume, ReplicatedVolume::rewrite_superblock);
    }

    /// Demotes this node and fails its application requests, because the peer may continue without it. Call this only while
    /// disconnected.
    pub fn force_demote(&mut self, cx: &mut CallContext<'_>) {
        self.each_volume(cx, ReplicatedVolume::force_demote);
    }

    /// Completes a disk request.
    pub fn disk_done(&mut self, cx: &mut CallContext<'_>, volume: u16, token: DiskToken, request: Request) {
        self.with_volume(cx, volume, |v, env| v.disk_done(env, token, request));
        self.flush_and_ack_epochs(cx);
    }

    /// Completes a metadata read or write. `None` means that it failed.
    pub fn metadata_done(
        &mut self,
        cx: &mut CallContext<'_>,
        volume: u16,
        id: MetadataIoId,
        bytes: Option<&[u8]>,
    ) {
        self.with_volume(cx, volume, |v, env| v.metadata_done(env, id, bytes));
        self.flush_and_ack_epochs(cx);
    }

    /// Completes a superblock write.
    pub fn superblock_saved(&mut self, cx: &mut CallContext<'_>, volume: u16, number: u64, ok: bool) {
        self.with_volume(cx, volume, |v, env| v.superblock_saved(env, number, ok));
        self.flush_and_ack_epochs(cx);
    }

    /// Handles a packet from the data socket, with its payload.
    pub fn received(&mut self, cx: &mut CallContext<'_>, volume: u16, packet: &DataPacket, payload: Bufs) {
        if self.link.is_none() {
            return;
        }
        match packet {
            DataPacket::Barrier(id) => {
                if let Some(link) = &mut self.link {
                    link.received.barrier(*id);
                }
            }
            DataPacket::DataReply(head) if head.id == EPOCH_PROBE_ID => self.complete_flush_probe(cx),
            DataPacket::DataReply(head) if head.id == DISK_LOSS_PROBE_ID => {
                self.with_volume(cx, volume, ReplicatedVolume::handle_disk_loss_ack);
            }
            DataPacket::ConnStChgReq(change) => self.handle_disconnect_request(*change),
            DataPacket::StateChgReq(change) if self.is_legacy_disconnect(change) => {
                self.handle_disconnect_request(*change);
            }
            DataPacket::UnplugRemote if !self.uses_drbd_rules() => {
                self.with_volume(cx, volume, ReplicatedVolume::handle_volume_announcement);
            }
            DataPacket::UnplugRemote | DataPacket::DelayProbe(_) | DataPacket::SyncParam(_) => {}
            _ if !self.volumes.contains_key(&volume) => {
                let reason = format!(
                    "received a packet for volume {volume}, which is not configured on this node; see `drbdadm adjust`"
                );
                self.actions.push_back(EngineAction::Disconnect(DisconnectReason::ProtocolViolation(reason)));
            }
            packet => {
                if matches!(packet, DataPacket::DataReply(_)) {
                    self.record_peer_reply(cx.now);
                }
                self.with_volume(cx, volume, |v, env| dispatch_data_packet(v, env, packet, payload));
                let tentative = self.link.as_ref().is_some_and(|link| link.parameters.tentative);
                if tentative && self.volumes.values().all(ReplicatedVolume::has_finished_dry_run) {
                    self.actions.push_back(EngineAction::Disconnect(DisconnectReason::Tentative));
                }
            }
        }
        self.flush_and_ack_epochs(cx);
    }

    /// Whether the peer cannot report write errors, so that a primary needs an up-to-date disk of its own.
    pub fn peer_lacks_write_acks(&self) -> bool {
        self.link.as_ref().is_some_and(LinkState::lacks_write_acks)
    }

    /// Pings the peer. The engine must not send pings itself, because the state machine counts the replies.
    pub fn ping(&mut self) {
        self.actions.extend(self.link.as_mut().map(LinkState::ping));
    }

    fn handle_ping_ack(&mut self, cx: &mut CallContext<'_>) {
        let Some(link) = &mut self.link else { return };
        link.unanswered_pings = link.unanswered_pings.saturating_sub(1);
        self.each_volume(cx, ReplicatedVolume::handle_ping_ack);
    }

    /// Handles a packet from the meta socket.
    pub fn handle_meta_packet(&mut self, cx: &mut CallContext<'_>, volume: u16, packet: &MetaPacket) {
        if self.link.is_none() {
            return;
        }
        if !matches!(packet, MetaPacket::Ping | MetaPacket::PingAck) {
            self.record_peer_reply(cx.now);
        }
        match packet {
            MetaPacket::BarrierAck(ack) => return self.epoch_acked(cx, *ack),
            MetaPacket::PingAck => return self.handle_ping_ack(cx),
            MetaPacket::ConnStChgReply(reply) => return self.handle_disconnect_reply(*reply),
            MetaPacket::StateChgReply(reply) if self.awaits_disconnect_reply() => {
                return self.handle_disconnect_reply(*reply);
            }
            MetaPacket::NegDreply(ack) if ack.id == EPOCH_PROBE_ID => {
                self.with_volume(cx, volume, |v, env| v.record_ack_seq(env, ack.seq));
                return self.complete_flush_probe(cx);
            }
            MetaPacket::NegDreply(ack) if ack.id == DISK_LOSS_PROBE_ID => {
                self.with_volume(cx, volume, |v, env| {
                    v.record_ack_seq(env, ack.seq);
                    v.handle_disk_loss_ack(env);
                });
                return self.flush_and_ack_epochs(cx);
            }
            _ => {}
        }
        self.with_volume(cx, volume, |v, env| dispatch_meta_packet(v, env, packet));
        if matches!(packet, MetaPacket::Superseded(_) | MetaPacket::RetryWrite(_)) {
            // An epoch that has lost its only write ends without a BARRIER_ACK.
            self.each_volume(cx, ReplicatedVolume::handle_peer_epoch_durable);
        }
        self.flush_and_ack_epochs(cx);
    }

    /// The next action for the engine.
    pub fn poll_output(&mut self) -> Option<EngineAction> {
        self.actions.pop_front()
    }

    // Helpers.

    /// Records that the peer answered a request.
    fn record_peer_reply(&mut self, now: Mono) {
        if let Some(link) = &mut self.link {
            link.last_progress_at = Some(now);
        }
    }

    fn batch_deadline(&self) -> Option<Mono> {
        self.link.as_ref()?.sent.batch_deadline()
    }

    /// When the peer's request timeout expires.
    fn peer_request_deadline(&self) -> Option<Mono> {
        Some(self.link.as_ref()?.last_progress_at? + self.request_timeout?)
    }

    /// Checks the request timeout. A peer whose disk hangs still answers pings, but blocks all I/O on this node.
    fn check_request_timeout(&mut self, now: Mono) {
        if self.peer_request_deadline().is_none_or(|at| now < at) {
            return;
        }
        let Some(link) = &mut self.link else { return };
        link.last_progress_at = None;
        if link.sent.newest().is_some() || self.volumes.values().any(ReplicatedVolume::waits_for_peer) {
            let seconds = self.request_timeout.unwrap_or_default().as_secs();
            let reason =
                format!("the peer did not reply to any request for {seconds} s (ko-count * timeout)");
            self.actions.push_back(EngineAction::Disconnect(DisconnectReason::ProtocolViolation(reason)));
        }
    }

    fn with_volume<T>(
        &mut self,
        cx: &mut CallContext<'_>,
        volume: u16,
        call: impl FnOnce(&mut ReplicatedVolume, &mut VolumeContext<'_, '_>) -> T,
    ) -> Option<T> {
        let volume = self.volumes.get_mut(&volume)?;
        let (number, fails_requests) = (volume.config.number, volume.is_force_demoting());
        let result = call(
            volume,
            &mut VolumeContext {
                cx,
                link: &mut self.link,
                actions: &mut self.actions,
                volume: number,
                fails_requests,
            },
        );
        self.advance_return(cx);
        Some(result)
    }

    fn each_volume(
        &mut self,
        cx: &mut CallContext<'_>,
        call: impl FnMut(&mut ReplicatedVolume, &mut VolumeContext<'_, '_>),
    ) {
        self.visit_volumes(cx, call);
        self.advance_return(cx);
    }

    /// Promotes a former primary's volumes once all of them can return. If one cannot, all stay secondary.
    fn advance_return(&mut self, cx: &mut CallContext<'_>) {
        if !self.is_returning {
            return;
        }
        let mut is_blocked = false;
        self.visit_volumes(cx, |v, env| {
            v.cancel_return_if_peer_is_primary(env);
            is_blocked |= v.is_return_undecided(env) || v.abandoned_return().is_some();
        });
        if !is_blocked {
            self.visit_volumes(cx, ReplicatedVolume::advance_repromotion);
        }
        if let Some(recovery) = self.volumes.values().find_map(ReplicatedVolume::abandoned_return) {
            self.visit_volumes(cx, |v, env| v.cancel_return(env, recovery));
        }
        self.is_returning = self.volumes.values().any(ReplicatedVolume::is_waiting_to_return);
    }

    fn visit_volumes(
        &mut self,
        cx: &mut CallContext<'_>,
        mut call: impl FnMut(&mut ReplicatedVolume, &mut VolumeContext<'_, '_>),
    ) {
        for volume in self.volumes.values_mut() {
            let (number, fails_requests) = (volume.config.number, volume.is_force_demoting());
            call(
                volume,
                &mut VolumeContext {
                    cx,
                    link: &mut self.link,
                    actions: &mut self.actions,
                    volume: number,
                    fails_requests,
                },
            );
        }
    }

    fn epoch_acked(&mut self, cx: &mut CallContext<'_>, ack: BarrierAck) {
        let Some(link) = &mut self.link else { return };
        match link.sent.acked(ack).map(|()| link.sent.adapt_batch(cx.now)) {
            Ok(()) => self.each_volume(cx, ReplicatedVolume::handle_peer_epoch_durable),
            Err(error) => {
                self.actions.push_back(EngineAction::Disconnect(DisconnectReason::ProtocolViolation(
                    error.to_string(),
                )));
            }
        }
    }

    /// Sends a probe read if the peer will not acknowledge an epoch. The reply shows that the peer has flushed that epoch.
    fn send_flush_probe(&mut self) {
        let (Some(link), Some(&volume)) = (&mut self.link, self.volumes.keys().next()) else { return };
        if link.sent.needs_flush_probe()
            && let Some(extent) = Extent::new(0, 4096)
        {
            let packet = DataPacket::DataRequest(BlockRequest { extent, id: EPOCH_PROBE_ID });
            self.actions.push_back(EngineAction::Data { volume, packet, payload: Bufs::new() });
        }
    }

    fn complete_flush_probe(&mut self, cx: &mut CallContext<'_>) {
        if self.link.as_mut().is_some_and(|link| link.sent.handle_flush_probe_reply()) {
            return self.each_volume(cx, ReplicatedVolume::handle_peer_epoch_durable);
        }
        let reason = "received a reply to a flush probe that was not sent".to_owned();
        self.actions.push_back(EngineAction::Disconnect(DisconnectReason::ProtocolViolation(reason)));
    }

    /// Flushes the peer's epochs in order and acknowledges them.
    fn flush_and_ack_epochs(&mut self, cx: &mut CallContext<'_>) {
        self.send_flush_probe();
        while let Some(link) = &mut self.link {
            if link.received.should_flush() {
                self.each_volume(cx, ReplicatedVolume::flush_for_peer);
            }
            let Some(link) = &mut self.link else { return };
            if !link.received.is_flushing() || link.flushes > 0 {
                return;
            }
            let Some(ack) = link.received.durable() else { return };
            self.actions.push_back(EngineAction::Meta { volume: 0, packet: MetaPacket::BarrierAck(ack) });
            self.each_volume(cx, ReplicatedVolume::epoch_ended);
        }
    }
}

impl Drop for ReplicatedResource {
    /// Abandons the queued requests. The thread is stopping, so their submitters are gone too.
    fn drop(&mut self) {
        for action in self.actions.drain(..) {
            if let EngineAction::Disk { request, .. }
            | EngineAction::CheckedDisk { request, .. }
            | EngineAction::Finish { request, .. } = action
            {
                request.abandon();
            }
        }
    }
}
