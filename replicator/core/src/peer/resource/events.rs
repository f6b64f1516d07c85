//! Events: the connection, the peer's packets, the disks and the timers. This file also handles the epochs, which all volumes share.

use base::Mono;
use base::invariant::Checked;
use block::{Bufs, Request};
use replicator_formats::ondisk::MetadataIoId;
use replicator_formats::wire::packet::{BarrierAck, BlockRequest};
use replicator_formats::wire::{ConnectionState as Conn, DataPacket, Extent, MetaPacket};

use super::ReplicatedResource;
use crate::peer::api::{CallContext, ConnectionParameters, DisconnectReason, DiskToken, EngineAction};
use crate::peer::comparison::{self, Comparison};
use crate::peer::effect::ApplicationStep;
use crate::peer::link::LinkState;
use crate::peer::negotiation::crossing::Scope;
use crate::peer::operation::EPOCH_PROBE_ID;
use crate::peer::volume::{ReplicatedVolume, Router};

impl ReplicatedResource {
    // The connection.

    /// The handshake has succeeded with these parameters.
    pub fn connected(&mut self, cx: &mut CallContext<'_>, parameters: ConnectionParameters) {
        // The disk may have been lost since the attempt started.
        if self.lacks_only_copy() {
            return self.actions.push_back(EngineAction::Disconnect(DisconnectReason::OnlyCopyLost));
        }
        if let Some(violation) = self.volumes.all().values().find_map(ReplicatedVolume::violation) {
            return self.protocol_error(violation.to_string());
        }

        self.link = Some(LinkState::new(parameters));
        self.each_volume(cx, |router| router.run(|_, cx| comparison::start(cx)));
    }

    /// The connection was lost, or never existed. `connection` is the next state: StandAlone, or another attempt.
    pub fn disconnected(&mut self, cx: &mut CallContext<'_>, connection: Conn) {
        let Some(link) = self.link.take() else {
            return self.each_volume(cx, |router| router.set_unconnected_state(connection));
        };

        let terms = std::mem::take(&mut self.disconnect).terms().unwrap_or_default();
        self.crossing.take();
        self.each_volume(cx, |router| router.connection_lost(&link, connection, terms));
    }

    /// Pings the peer. The engine must not send pings itself, because the state machine counts the replies.
    pub fn ping(&mut self) {
        self.actions.extend(self.link.as_mut().map(LinkState::ping));
    }

    // Packets.

    /// Handles a packet from the data socket, with its payload.
    pub fn received(&mut self, cx: &mut CallContext<'_>, volume: u16, packet: &DataPacket, payload: Bufs) {
        let Some(link) = &mut self.link else { return };
        let is_dry_run = link.parameters.tentative;
        if matches!(packet, DataPacket::DataReply(_)) {
            link.last_progress_at = Some(cx.now);
        }

        match *packet {
            DataPacket::Barrier(id) => link.received.barrier(id),
            DataPacket::DataReply(head) if head.id == EPOCH_PROBE_ID => self.complete_flush_probe(cx),
            DataPacket::ConnStChgReq(change) => self.request_received(cx, Scope::Connection, change),
            DataPacket::UnplugRemote if link.capabilities.volume_announcements => {
                self.run(cx, volume, |_, cx| comparison::volume_announced(cx));
            }
            DataPacket::UnplugRemote | DataPacket::DelayProbe(_) | DataPacket::SyncParam(_) => {}
            DataPacket::StateChgReq(change) if Scope::of_request(volume, change, &link.capabilities) == Scope::Connection => {
                self.request_received(cx, Scope::Connection, change);
            }

            _ if !self.volumes.all().contains_key(&volume) => self.protocol_error(format!(
                "received a packet for volume {volume}, which is not configured on this node; see `drbdadm adjust`"
            )),
            DataPacket::StateChgReq(change) => self.request_received(cx, Scope::Volume(volume), change),
            _ => {
                self.with_volume(cx, volume, |router| router.data_packet(packet, payload));

                if is_dry_run && self.volumes.all().values().all(|volume| volume.parts.comparison == Comparison::DryRunFinished) {
                    self.actions.push_back(EngineAction::Disconnect(DisconnectReason::Tentative));
                }
            }
        }

        self.flush_and_ack_epochs(cx);
    }

    /// Handles a packet from the meta socket.
    pub fn handle_meta_packet(&mut self, cx: &mut CallContext<'_>, volume: u16, packet: &MetaPacket) {
        let Some(link) = &mut self.link else { return };
        if !matches!(packet, MetaPacket::Ping | MetaPacket::PingAck) {
            link.last_progress_at = Some(cx.now);
        }

        match *packet {
            MetaPacket::BarrierAck(ack) => return self.epoch_acked(cx, ack),
            MetaPacket::PingAck => {
                link.unanswered_pings = link.unanswered_pings.saturating_sub(1);
                return self.each_volume(cx, |router| router.run(|parts, cx| parts.resync.ping_answered(cx)));
            }
            MetaPacket::NegDreply(ack) if ack.id == EPOCH_PROBE_ID => {
                self.with_volume(cx, volume, |router| router.record_sequence(ack.seq));
                return self.complete_flush_probe(cx);
            }
            MetaPacket::ConnStChgReply(reply) => self.reply_received(cx, Scope::Connection, reply),
            MetaPacket::StateChgReply(reply) => self.reply_received(cx, self.scope_of_reply(volume), reply),
            _ => _ = self.with_volume(cx, volume, |router| router.meta_packet(packet)),
        }

        // An epoch that has lost its only write ends without a BARRIER_ACK.
        if matches!(packet, MetaPacket::Superseded(_) | MetaPacket::RetryWrite(_)) {
            self.own_epoch_ended(cx);
        }
        self.flush_and_ack_epochs(cx);
    }

    // The disks.

    /// Completes a disk request.
    pub fn disk_done(&mut self, cx: &mut CallContext<'_>, volume: u16, token: DiskToken, request: Request) {
        if let Some(stopped) =
            self.volumes.all_mut().get_mut(&volume).filter(|volume| volume.violation().is_some())
        {
            return stopped.drain(&mut self.actions, Some((token.0, request)));
        }

        self.with_volume(cx, volume, |router| router.disk_done(token.0, request));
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
        self.metadata_event(cx, volume, |router| router.metadata_done(id, bytes));
    }

    /// Completes a superblock write.
    pub fn superblock_saved(&mut self, cx: &mut CallContext<'_>, volume: u16, number: u64, ok: bool) {
        self.metadata_event(cx, volume, |router| router.superblock_saved(number, ok));
    }

    fn metadata_event(
        &mut self,
        cx: &mut CallContext<'_>,
        volume: u16,
        event: impl FnOnce(&mut Router<'_>) -> Checked,
    ) {
        if let Some(stopped) =
            self.volumes.all_mut().get_mut(&volume).filter(|volume| volume.violation().is_some())
        {
            return stopped.drain(&mut self.actions, None);
        }

        self.with_volume(cx, volume, event);
        self.flush_and_ack_epochs(cx);
    }

    // Timers.

    /// Runs the due timers.
    pub fn tick(&mut self, cx: &mut CallContext<'_>) {
        self.check_request_timeout(cx.now);

        if let Some(link) = &mut self.link
            && link.sent.batch_deadline().is_some_and(|at| at <= cx.now)
        {
            self.actions.extend(link.sent.close().map(EngineAction::barrier));
        }

        self.each_volume(cx, |router| router.tick());
    }

    /// A peer whose disk hangs still answers pings, but blocks all I/O on this node.
    fn check_request_timeout(&mut self, now: Mono) {
        let has_expired =
            |link: &&mut LinkState| link.request_deadline(self.request_timeout).is_some_and(|at| at <= now);
        let Some(link) = self.link.as_mut().filter(has_expired) else { return };
        link.last_progress_at = None;

        if link.sent.newest().is_some() || self.volumes.all().values().any(ReplicatedVolume::waits_for_peer) {
            let seconds = self.request_timeout.unwrap_or_default().as_secs();
            self.protocol_error(format!(
                "the peer did not reply to any request for {seconds} s (ko-count * timeout)"
            ));
        }
    }

    // This node's epochs.

    fn own_epoch_ended(&mut self, cx: &mut CallContext<'_>) {
        self.each_volume(cx, |router| router.run(|_, cx| cx.emit(ApplicationStep::RecheckFlushes)));
    }

    fn epoch_acked(&mut self, cx: &mut CallContext<'_>, ack: BarrierAck) {
        let Some(link) = &mut self.link else { return };

        match link.sent.acked(ack) {
            Ok(()) => {
                link.sent.adapt_batch(cx.now);
                self.own_epoch_ended(cx);
            }
            Err(error) => self.protocol_error(error.to_string()),
        }
    }

    /// Sends a probe read if the peer will not acknowledge an epoch. The reply shows that the peer has flushed that epoch.
    pub(super) fn send_flush_probe(&mut self) {
        if let Some(link) = &mut self.link
            && let Some(&volume) = self.volumes.all().keys().next()
            && link.sent.needs_flush_probe()
            && let Some(extent) = Extent::new(0, 4096)
        {
            let packet = DataPacket::DataRequest(BlockRequest { extent, id: EPOCH_PROBE_ID });
            self.actions.push_back(EngineAction::Data { volume, packet, payload: Bufs::new() });
        }
    }

    fn complete_flush_probe(&mut self, cx: &mut CallContext<'_>) {
        if self.link.as_mut().is_some_and(|link| link.sent.handle_flush_probe_reply()) {
            self.own_epoch_ended(cx);
        } else {
            self.protocol_error("received a reply to a flush probe that was not sent");
        }
    }

    // The peer's epochs.

    /// Flushes the peer's epochs in order and acknowledges them.
    fn flush_and_ack_epochs(&mut self, cx: &mut CallContext<'_>) {
        while self.link.as_mut().is_some_and(|link| link.received.take_dropped_epoch()) {
            self.each_volume(cx, |router| router.run(|parts, cx| parts.peer_io.epoch_ended(cx)));
        }

        self.send_flush_probe();

        loop {
            if self.link.as_mut().is_some_and(|link| link.received.should_flush()) {
                self.each_volume(cx, |router| router.try_run(|parts, cx| parts.peer_io.flush_epoch(cx)));
            }

            // A stopped volume has flushed nothing.
            let is_flushed = |link: &&mut LinkState| {
                link.received.is_flushing()
                    && link.flushes == 0
                    && self.volumes.all().values().all(|volume| volume.violation().is_none())
            };
            let Some(ack) = self.link.as_mut().filter(is_flushed).and_then(|link| link.received.durable())
            else {
                return;
            };

            self.actions.push_back(EngineAction::Meta { volume: 0, packet: MetaPacket::BarrierAck(ack) });
            self.each_volume(cx, |router| router.run(|parts, cx| parts.peer_io.epoch_ended(cx)));
        }
    }
}
