//! Bugs that can be injected around the state machines to test the simulation's checks. None of this is in the product: the
//! simulation alters packets, disk I/O and completions in transit.

use std::fmt;

use base::Entropy;
use replicator_wire::{DataPacket, MetaPacket, UuidFlags, Uuids};

use crate::invariants::Invariant;
use crate::simulation::{PairSimulation, SimEvent, SimPlan, SimSocket, block_offset, us};

/// One injected bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// A write is reported as complete as soon as it is submitted.
    CompleteEarly,
    /// Flushes are acknowledged but not performed.
    SkipFlush,
    /// The peer's writes do not wait for earlier epochs.
    MixEpochs,
    /// After a write conflict between two primaries, the node that should retry is told that its write was superseded.
    SkipRetry,
    /// The activity log is never written.
    DropLog,
    /// The bits of changed blocks never reach the on-disk bitmap.
    DropBitmap,
    /// The resync target clears its bits before the data is durable.
    ClearEarly,
    /// Resync data is written to the disk again, after a newer write.
    LateResyncWrite,
    /// A node with an inconsistent disk serves reads from it.
    ServeStale,
    /// An inconsistent disk claims to be up to date.
    HideInconsistent,
    /// Each node is told that its peer has the same generation UUIDs.
    FakeEqualUuids,
    /// A state packet is dropped.
    DropState,
    /// A barrier packet is dropped.
    DropBarrier,
    /// A node that loses its peer is told immediately that the peer is fenced.
    FenceEarly,
    /// A node is not notified that its connection is lost.
    DropDisconnectEvent,
    /// A failing disk reports success.
    HideErrors,
    /// Discards are acknowledged but not performed.
    SkipDiscard,
    /// The digests of some blocks are wrong.
    WrongDigest,
    /// An error on one disk reaches the user, although the other disk has the data.
    PropagateErrors,
}

use Mutation::*;

/// Returns each mutation, the check that must detect it, and a plan in which it has an effect.
pub fn all() -> Vec<(Mutation, Invariant, SimPlan)> {
    let plan = SimPlan::new(0);
    let two = SimPlan { primaries: 2, ..plan };
    let alone = SimPlan { link_failures: 3, blackouts: 2, ..plan };
    let of = |mutation, check, plan: SimPlan| (mutation, check, SimPlan { mutation: Some(mutation), ..plan });
    vec![
        of(CompleteEarly, Invariant::OnBoth, plan),
        of(SkipFlush, Invariant::Durable, SimPlan { blackouts: 2, link_failures: 2, ..plan }),
        of(MixEpochs, Invariant::InOrder, SimPlan { crashes: 4, ..plan }),
        of(SkipRetry, Invariant::Same, two),
        of(DropLog, Invariant::DifferencesMarked, alone),
        of(DropBitmap, Invariant::DifferencesMarked, SimPlan { requests: 400, ..alone }),
        of(ClearEarly, Invariant::InOrder, SimPlan { link_failures: 5, crashes: 4, ..plan }),
        of(LateResyncWrite, Invariant::Same, SimPlan { link_failures: 4, ..plan }),
        of(ServeStale, Invariant::SingleCopyView, SimPlan { link_failures: 3, crashes: 2, ..two }),
        of(HideInconsistent, Invariant::NoInconsistentPrimary, alone),
        of(FakeEqualUuids, Invariant::HandshakeAgreement, SimPlan { link_failures: 3, ..plan }),
        of(FakeEqualUuids, Invariant::Split, SimPlan { splits: true, ..plan }),
        of(DropState, Invariant::Quiescence, SimPlan { link_failures: 2, ..plan }),
        of(DropBarrier, Invariant::Quiescence, plan),
        of(FenceEarly, Invariant::SingleWriter, SimPlan { link_failures: 3, ..two }),
        of(DropDisconnectEvent, Invariant::Quiescence, SimPlan { link_failures: 2, ..plan }),
        of(HideErrors, Invariant::OnBoth, SimPlan { disk_errors: 4, ..plan }),
        of(SkipDiscard, Invariant::OnBoth, SimPlan { discards: true, ..plan }),
        of(WrongDigest, Invariant::Verified, SimPlan { verifies: 2, ..plan }),
        of(PropagateErrors, Invariant::NoError, SimPlan { disk_errors: 4, ..plan }),
    ]
}

impl fmt::Display for Mutation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl PairSimulation {
    /// Whether `mutation` is currently active.
    pub fn does(&self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    /// Applies the active mutation to an outgoing packet. Returns `None` if the packet is dropped.
    pub fn distort(&mut self, to: usize, wire: SimSocket) -> Option<SimSocket> {
        let Some(lies) = self.mutation else { return Some(wire) };
        Some(match (lies, wire) {
            (DropState, SimSocket::Data(DataPacket::State(_), _)) if to == 1 => return None,
            (DropBarrier, SimSocket::Data(DataPacket::Barrier(_), _)) => return None,
            (SkipRetry, SimSocket::Meta(MetaPacket::RetryWrite(ack))) => {
                SimSocket::Meta(MetaPacket::Superseded(ack))
            }
            (FakeEqualUuids, SimSocket::Data(DataPacket::Uuids(reported), rest)) => {
                let own = self.nodes[to].resource.uuids(0).unwrap_or(reported);
                let equal = Uuids { bits_set: 0, flags: UuidFlags::NONE, ..own };
                SimSocket::Data(DataPacket::Uuids(equal), rest)
            }
            (WrongDigest, SimSocket::Data(DataPacket::OvReply(request), mut digest)) => {
                let sectors = request.extent.sector().byte()..request.extent.end().byte();
                if sectors.contains(&block_offset(5)) {
                    digest[0] ^= 1;
                }
                SimSocket::Data(DataPacket::OvReply(request), digest)
            }
            (_, wire) => wire,
        })
    }

    /// Applies the active mutation to an arriving packet.
    pub fn mutate_incoming_packet(&mut self, to: usize, packet: &DataPacket, bytes: &mut [u8]) {
        match (self.mutation, packet) {
            (Some(ServeStale), DataPacket::DataReply(head)) if head.id.to_u64() != 0 => {
                self.nodes[to].disk.visible(head.extent.sector().byte(), bytes);
            }
            (Some(LateResyncWrite), DataPacket::RsDataReply(head)) => {
                self.resynced.insert(head.extent.sector().byte(), bytes.to_vec());
            }
            (Some(LateResyncWrite), DataPacket::Data(head)) => {
                let from = head.extent.sector().byte();
                let met = self.resynced.range(..=from).next_back();
                if let Some((&at, old)) = met.filter(|(at, old)| **at + old.len() as u64 > from) {
                    let event = SimEvent::StaleWrite { to, at, bytes: old.clone() };
                    let after = us(1000 + self.random.below(3000));
                    self.time.after(after, event);
                }
            }
            _ => {}
        }
    }
}
