//! Handles the outputs of the state machines.

use plinth_replicator_peer::sync_decision::{SyncDecision, SyncVerdict};
use plinth_replicator_peer::{DisconnectReason, EngineAction, VolumeEvent as Told};
use replicator_wire::{BlockId, DataPacket, Frame, MetaPacket, PacketHead, SocketKind, WireFormat};
use world::RandomExt;

use super::{PairSimulation, SimEvent, SimSocket, say, us};
use crate::invariants::Invariant;
use crate::mutation::Mutation;

impl PairSimulation {
    pub(super) fn execute_action(&mut self, node: usize, output: EngineAction) {
        match output {
            EngineAction::Data { packet, payload, .. } => {
                let bytes: Vec<u8> = payload.iter().flat_map(|buf| buf.to_vec()).collect();
                self.check_packet(&packet, &bytes);
                self.send(1 - node, SimSocket::Data(packet, bytes));
            }
            EngineAction::Meta { packet, .. } => {
                if let MetaPacket::RsWriteAck(ack) = &packet
                    && self.plan.drbd
                {
                    assert_eq!(ack.id, BlockId::SYNCER, "DRBD disconnects on any other block ID");
                }
                self.send(1 - node, SimSocket::Meta(packet));
            }
            EngineAction::Finish { request, result, .. } => self.finish(node, request, result),
            EngineAction::Disconnect(reason) => {
                say!(self, "{node} hangs up: {reason:?}");
                self.disconnected_gracefully = reason == DisconnectReason::Requested;
                if !self.disconnected_gracefully {
                    self.refused.push(reason);
                }
                self.drop_connection();
            }
            EngineAction::Event { event, .. } => {
                say!(self, "{node} reports {event:?}");
                self.handle_event(node, event);
            }
            other => unreachable!("{other:?}"),
        }
    }

    fn handle_event(&mut self, node: usize, event: Told) {
        match event {
            Told::AdminResult(Err(reason)) if self.plan.has_accidents() => {
                say!(self, "{node} rejects the action: {reason:?}");
            }
            Told::AdminResult(result) => assert_eq!(result, Ok(()), "{:?}", self.plan),
            Told::PeerRestarting => say!(self, "{node}'s peer is restarting"),
            Told::DisconnectResult(result) => {
                say!(self, "{node} has the reply to its disconnect request: {result:?}");
            }
            Told::DiskFailed => {
                self.has_failed[node] = true;
                // The peer's disk is now the only one, so it must not fail.
                self.nodes[1 - node].disk.clear_all();
            }
            Told::Detached => self.handle_detach(node),
            Told::HandshakeDecided(decision) => self.check_handshake_decision(node, &decision),
            Told::VerifyFinished { differing } => {
                Invariant::Verified.check(differing == self.planted, || {
                    format!("{:?}: found {differing} differing blocks, expected {}", self.plan, self.planted)
                });
                self.verify_results.push(differing);
            }
            Told::FencePeer => {
                assert!(
                    !self.disconnected_gracefully,
                    "{:?}: a graceful disconnect must not cause fencing",
                    self.plan
                );
                if self.does(Mutation::FenceEarly) {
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
        assert!(!self.plan.drbd || is_named_as_drbd_wants(packet), "{packet:?}");
        let dialect: WireFormat = super::network::dialect(self.plan);
        let is_digest = matches!(packet, DataPacket::OvReply(_) | DataPacket::CsumRsRequest(_));
        let digest = if is_digest { bytes } else { &[] };
        let mut head = PacketHead::default();
        let written = packet.encode(&dialect, 0, digest, &mut head);
        let read =
            written.and_then(|bytes| Frame::split(&dialect, SocketKind::Data, bytes)).and_then(|parts| {
                let (frame, head, _) = parts.expect("a complete packet head");
                DataPacket::decode(&dialect, &frame, head)
            });
        Invariant::ValidPackets.check(read.is_ok(), || format!("{:?}: {packet:?}: {read:?}", self.plan));
    }

    /// Checks that both nodes reach the same decision, and skip the resync only if no blocks differ.
    fn check_handshake_decision(&mut self, node: usize, decision: &SyncDecision) {
        let (plan, verdict) = (self.plan, decision.verdict);
        if verdict == Ok(SyncVerdict::Equal) && !plan.drbd && !plan.splits {
            let bits = self.nodes[node].resource.out_of_sync(0);
            Invariant::HandshakeAgreement.check(bits == Some(0), || {
                format!("{plan:?}: {node} skips the resync, but {bits:?} blocks may differ")
            });
        }
        if self.handshake_decisions[node].is_none_or(|(line, _)| line != self.connection_number) {
            self.handshake_decisions[node] = Some((self.connection_number, verdict));
        }
        let [Some((a_line, a)), Some((b_line, b))] = self.handshake_decisions else { return };
        let is_one = match (a, b) {
            (
                Ok(SyncVerdict::Resync { direction: a, full }),
                Ok(SyncVerdict::Resync { direction: b, full: too }),
            ) => (a, full) == (b.mirrored(), too),
            (a, b) => a == b || a.is_err() && b.is_err(),
        };
        Invariant::HandshakeAgreement
            .check(a_line != b_line || is_one, || format!("{plan:?}: {a:?} and {b:?}"));
    }
}

/// DRBD replies to all resync and verify requests with the same block ID, whatever ID the request had.
fn is_named_as_drbd_wants(packet: &DataPacket) -> bool {
    match packet {
        DataPacket::RsDataRequest(request)
        | DataPacket::RsThinReq(request)
        | DataPacket::CsumRsRequest(request)
        | DataPacket::OvRequest(request) => request.id == BlockId::SYNCER,
        _ => true,
    }
}
