//! Handles the outputs of the state machines.

use replicator_core::peer::sync_decision::{SyncDecision, SyncVerdict};
use replicator_core::peer::{DisconnectReason, EngineAction, VolumeEvent};
use replicator_formats::wire::{
    BlockId, ConnectionState as Conn, DataPacket, DiskState, Frame, MetaPacket, PacketHead, SocketKind,
    WireFormat,
};
use world::RandomExt;

use super::{PairSimulation, SimEvent, SimPacket, trace_event, us};
use crate::invariants::Invariant;
use crate::mutation::Mutation;

impl PairSimulation {
    pub(super) fn execute_action(&mut self, node: usize, action: EngineAction) {
        match action {
            EngineAction::Data { packet, payload, .. } => {
                let bytes = Vec::from_iter(payload.iter().map(|buf| &**buf)).concat();
                self.check_packet(&packet, &bytes);
                Invariant::WriteOnBothDisks
                    .check(!(self.plan.only_resizes() && matches!(packet, DataPacket::OutOfSync(_))), || {
                        format!("{:?}: {node} does not replicate a write during a resize", self.plan)
                    });
                self.send(1 - node, SimPacket::Data(packet, bytes));
            }
            EngineAction::Meta { packet, .. } => {
                if let MetaPacket::RsWriteAck(ack) = &packet
                    && self.plan.drbd
                {
                    assert_eq!(ack.id, BlockId::SYNCER, "DRBD disconnects on any other block ID");
                }
                self.send(1 - node, SimPacket::Meta(packet));
            }
            EngineAction::Finish { request, result, .. } => self.finish(node, request, result),
            EngineAction::Disconnect(
                DisconnectReason::PeerWritesLost | DisconnectReason::StaleDisklessPrimary,
            ) if self.plan.fails_only_copy => {
                // An administrator follows the advice in the log.
                self.drop_connection();
                self.is_up[1 - node] = false;
                self.nodes[1 - node].call(self.time.now(), |r, cx| {
                    r.disconnected(cx, Conn::WFConnection);
                    r.force_demote(cx);
                });

                self.handle_event(1 - node, VolumeEvent::WritesLost);
            }
            EngineAction::Disconnect(reason) => {
                trace_event!(self, "{node} hangs up: {reason:?}");

                // A diskless node cannot outdate itself, so it may leave without consent.
                self.disconnected_gracefully =
                    reason == DisconnectReason::Requested && self.state(node).disk >= DiskState::Inconsistent;

                if !matches!(
                    reason,
                    DisconnectReason::Requested
                        | DisconnectReason::OnlyCopyLost
                        | DisconnectReason::AttachedBesideDisklessPeer
                ) {
                    self.refused.push(reason);
                }

                self.drop_connection();
            }
            EngineAction::Event { event, .. } => {
                trace_event!(self, "{node} reports {event:?}");
                self.handle_event(node, event);
            }
            other => unreachable!("{other:?}"),
        }
    }

    fn handle_event(&mut self, node: usize, event: VolumeEvent) {
        if self.plan.resizes > 0 {
            self.observe_resize(node, &event);
        }

        match event {
            VolumeEvent::AdminResult(Err(reason)) if self.plan.has_faults() => {
                trace_event!(self, "{node} rejects the action: {reason:?}");
            }
            VolumeEvent::AdminResult(result) => assert_eq!(result, Ok(()), "{:?}", self.plan),
            VolumeEvent::PeerRestarting => trace_event!(self, "{node}'s peer is restarting"),
            VolumeEvent::DisconnectResult(result) => {
                trace_event!(self, "{node} has the reply to its disconnect request: {result:?}");
            }
            VolumeEvent::DiskFailed => {
                Invariant::NoFalseAlarm
                    .check(!self.plan.checksums, || format!("{:?}: {node} has detached its disk", self.plan));
                self.has_failed[node] = true;

                // The peer's disk is now the only one, so it must not fail.
                self.nodes[1 - node].disk.clear_all();
            }
            VolumeEvent::WritesLost => {
                Invariant::NoError
                    .check(self.plan.disk_errors > 0, || format!("{:?}: {node} is demoted", self.plan));

                // The users restart, and can rely only on what they have flushed.
                self.is_blackout = true;
                self.time.after(us(3000), SimEvent::Promote(node));
            }
            VolumeEvent::Detached => self.handle_detach(node),
            VolumeEvent::HandshakeDecided(decision) => self.check_handshake_decision(node, &decision),
            VolumeEvent::VerifyFinished { differing } => {
                Invariant::VerifyAccuracy.check(differing == self.corrupted_blocks, || {
                    format!(
                        "{:?}: found {differing} differing blocks, expected {}",
                        self.plan, self.corrupted_blocks
                    )
                });
                self.verify_results.push(differing);
            }
            VolumeEvent::FencePeer => {
                assert!(
                    !self.disconnected_gracefully,
                    "{:?}: a graceful disconnect must not cause fencing",
                    self.plan
                );

                if self.has_mutation(Mutation::FenceEarly) {
                    let now = self.time.now();
                    return self.nodes[node].call(now, |r, cx| r.mark_peer_fenced(cx));
                }

                self.pending_fences += 1;
                let after = self.random.time(us(100), us(20_000));
                self.time.after(after, SimEvent::Fence(node, self.incarnations[node]));
            }
            _ => {}
        }
    }

    /// Checks that a packet can be encoded and decoded in the agreed protocol version.
    fn check_packet(&self, packet: &DataPacket, bytes: &[u8]) {
        assert!(!self.plan.drbd || has_drbd_block_id(packet), "{packet:?}");
        let format: WireFormat = super::network::wire_format(self.plan);
        let is_digest = matches!(packet, DataPacket::OvReply(_) | DataPacket::CsumRsRequest(_));
        let digest = if is_digest { bytes } else { &[] };
        let mut head = PacketHead::default();
        let written = packet.encode(&format, 0, digest, &mut head);
        let read =
            written.and_then(|bytes| Frame::split(&format, SocketKind::Data, bytes)).and_then(|parts| {
                let (frame, head, _) = parts.expect("a complete packet head");
                DataPacket::decode(&format, &frame, head)
            });

        Invariant::ValidPackets.check(read.is_ok(), || format!("{:?}: {packet:?}: {read:?}", self.plan));
    }

    /// Checks that both nodes reach the same decision, and skip the resync only if no blocks differ.
    fn check_handshake_decision(&mut self, node: usize, decision: &SyncDecision) {
        let plan = self.plan;
        let verdict = decision.verdict;
        // A growth that has waited for this decision marks its new blocks immediately.
        let is_growing = matches!(self.state(node).connection, Conn::StartingSyncS | Conn::StartingSyncT);

        if verdict == Ok(SyncVerdict::Equal) && !is_growing && !plan.drbd && !plan.splits {
            let bits = self.nodes[node].resource.out_of_sync(0);
            Invariant::HandshakeAgreement.check(bits == Some(0), || {
                format!("{plan:?}: {node} skips the resync, but {bits:?} blocks may differ")
            });
        }

        if self.handshake_decisions[node].is_none_or(|(connection, _)| connection != self.connection_number) {
            self.handshake_decisions[node] = Some((self.connection_number, verdict));
        }

        let [Some((a_connection, a)), Some((b_connection, b))] = self.handshake_decisions else { return };
        let verdicts_match = match (a, b) {
            (
                Ok(SyncVerdict::Resync { direction: a, full }),
                Ok(SyncVerdict::Resync { direction: b, full: b_full }),
            ) => (a, full) == (b.mirrored(), b_full),
            (a, b) => a == b || a.is_err() && b.is_err(),
        };

        Invariant::HandshakeAgreement
            .check(a_connection != b_connection || verdicts_match, || format!("{plan:?}: {a:?} and {b:?}"));
    }
}

/// Whether a resync or verify request uses `BlockId::SYNCER`. DRBD replies with that ID, whatever ID the request had.
fn has_drbd_block_id(packet: &DataPacket) -> bool {
    match packet {
        DataPacket::RsDataRequest(request)
        | DataPacket::RsThinReq(request)
        | DataPacket::CsumRsRequest(request)
        | DataPacket::OvRequest(request) => request.id == BlockId::SYNCER,
        _ => true,
    }
}
