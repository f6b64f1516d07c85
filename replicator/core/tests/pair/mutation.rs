//! Bugs that can be injected around the state machines to test the simulation's checks. None of this is in the product: the
//! simulation alters packets, disk I/O and completions in transit, or uses a test feature of the checksum layer.

use std::fmt;

use base::Entropy;
use replicator_formats::wire::{DataPacket, MetaPacket, UuidFlags, Uuids};

use crate::invariants::Invariant;
use crate::simulation::{PairSimulation, SimEvent, SimPacket, SimPlan, block_offset, us};

/// One injected bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// A write is reported as complete as soon as it is submitted.
    CompleteEarly,
    /// Flushes are acknowledged but not performed.
    SkipFlush,
    /// The secondary acknowledges barriers without a flush.
    SkipEpochFlush,
    /// The primary's activity log forgets extents without a flush of their data.
    SkipLogFlush,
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
    /// A mechanism of the checksum layer is disabled.
    Checksums(checksums::Mutation),
    /// The peer's copy of a corrupt block is useless.
    SkipRepair,
}

use Mutation::*;

/// Returns each mutation, the check that must detect it, and a plan in which it has an effect.
pub fn all() -> Vec<(Mutation, Invariant, SimPlan)> {
    let plan = SimPlan::new(0);
    let dual_primary = SimPlan { primaries: 2, ..plan };
    let with_outages = SimPlan { link_failures: 3, blackouts: 2, ..plan };
    let corrupting = SimPlan { checksums: true, corruptions: 20, ..plan };
    let case =
        |mutation, check, plan: SimPlan| (mutation, check, SimPlan { mutation: Some(mutation), ..plan });

    vec![
        case(Checksums(checksums::Mutation::SkipVerification), Invariant::SingleCopyView, corrupting),
        case(
            Checksums(checksums::Mutation::TrustDirtyPages),
            Invariant::NoFalseAlarm,
            SimPlan { checksums: true, crashes: 3, ..plan },
        ),
        case(
            Checksums(checksums::Mutation::TrustAnyCopy),
            Invariant::SingleCopyView,
            SimPlan { crashes: 3, ..corrupting },
        ),
        case(SkipRepair, Invariant::NoError, corrupting),
        case(CompleteEarly, Invariant::WriteOnBothDisks, plan),
        case(SkipFlush, Invariant::Durable, SimPlan { blackouts: 2, link_failures: 2, ..plan }),
        case(MixEpochs, Invariant::EpochOrder, SimPlan { crashes: 4, unbatched: true, ..plan }),
        case(SkipEpochFlush, Invariant::EpochOrder, SimPlan { crashes: 4, long_epochs: true, ..plan }),
        case(SkipEpochFlush, Invariant::DifferencesMarked, SimPlan { blackouts: 2, ..plan }),
        case(SkipLogFlush, Invariant::DifferencesMarked, SimPlan { blackouts: 2, ..plan }),
        case(SkipRetry, Invariant::DisksIdentical, dual_primary),
        case(DropLog, Invariant::DifferencesMarked, with_outages),
        case(DropBitmap, Invariant::DifferencesMarked, SimPlan { requests: 400, ..with_outages }),
        case(ClearEarly, Invariant::EpochOrder, SimPlan { link_failures: 5, crashes: 4, ..plan }),
        case(LateResyncWrite, Invariant::DisksIdentical, SimPlan { link_failures: 4, ..plan }),
        case(ServeStale, Invariant::SingleCopyView, SimPlan { link_failures: 3, crashes: 2, ..dual_primary }),
        case(HideInconsistent, Invariant::NoInconsistentPrimary, with_outages),
        case(FakeEqualUuids, Invariant::HandshakeAgreement, SimPlan { link_failures: 3, ..plan }),
        case(FakeEqualUuids, Invariant::SplitBrainDetected, SimPlan { splits: true, ..plan }),
        case(DropState, Invariant::Quiescence, SimPlan { link_failures: 2, ..plan }),
        case(DropBarrier, Invariant::Quiescence, plan),
        case(FenceEarly, Invariant::SingleWriter, SimPlan { link_failures: 3, ..dual_primary }),
        case(DropDisconnectEvent, Invariant::Quiescence, SimPlan { link_failures: 2, ..plan }),
        case(HideErrors, Invariant::WriteOnBothDisks, SimPlan { disk_errors: 4, ..plan }),
        case(SkipDiscard, Invariant::WriteOnBothDisks, SimPlan { discards: true, ..plan }),
        case(WrongDigest, Invariant::VerifyAccuracy, SimPlan { verifies: 2, ..plan }),
        case(PropagateErrors, Invariant::NoError, SimPlan { disk_errors: 4, ..plan }),
    ]
}

impl fmt::Display for Mutation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl PairSimulation {
    /// Whether `mutation` is currently active.
    pub fn has_mutation(&self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    pub fn mutate_node(&mut self, node: usize) {
        self.nodes[node].faults = self.mutation;
        if let (Some(Checksums(mutation)), Some(checksums)) = (self.mutation, &self.nodes[node].checksums) {
            checksums.device.mutate(Some(mutation));
        }
    }

    /// Applies the active mutation to an outgoing packet. Returns `None` if the packet is dropped.
    pub fn mutate_outgoing_packet(&mut self, to: usize, packet: SimPacket) -> Option<SimPacket> {
        let Some(mutation) = self.mutation else { return Some(packet) };
        Some(match (mutation, packet) {
            (DropState, SimPacket::Data(DataPacket::State(_), _)) if to == 1 => return None,
            (DropBarrier, SimPacket::Data(DataPacket::Barrier(_), _)) => return None,
            (SkipRepair, SimPacket::Data(DataPacket::DataReply(mut head), bytes)) => {
                head.flags = replicator_formats::wire::DpFlags::STALE;
                SimPacket::Data(DataPacket::DataReply(head), vec![0xaa; bytes.len()])
            }
            (SkipRetry, SimPacket::Meta(MetaPacket::RetryWrite(ack))) => {
                SimPacket::Meta(MetaPacket::Superseded(ack))
            }
            (FakeEqualUuids, SimPacket::Data(DataPacket::Uuids(reported), rest)) => {
                let local = self.nodes[to].resource.uuids(0).unwrap_or(reported);
                let equal = Uuids { bits_set: 0, flags: UuidFlags::NONE, ..local };
                SimPacket::Data(DataPacket::Uuids(equal), rest)
            }
            (WrongDigest, SimPacket::Data(DataPacket::OvReply(request), mut digest)) => {
                let sectors = request.extent.sector().byte()..request.extent.end().byte();
                if sectors.contains(&block_offset(5)) {
                    digest[0] ^= 1;
                }

                SimPacket::Data(DataPacket::OvReply(request), digest)
            }
            (_, packet) => packet,
        })
    }

    /// Applies the active mutation to an arriving packet.
    pub fn mutate_incoming_packet(&mut self, to: usize, packet: &DataPacket, bytes: &mut [u8]) {
        match (self.mutation, packet) {
            (Some(ServeStale), DataPacket::DataReply(head)) if head.id.to_u64() != 0 => {
                self.nodes[to].disk.visible(head.extent.sector().byte(), bytes);
            }
            (Some(LateResyncWrite), DataPacket::RsDataReply(head)) => {
                self.resync_data.insert(head.extent.sector().byte(), bytes.to_vec());
            }
            (Some(LateResyncWrite), DataPacket::Data(head)) => {
                let from = head.extent.sector().byte();
                let preceding = self.resync_data.range(..=from).next_back();
                if let Some((&at, old)) = preceding.filter(|(at, old)| **at + old.len() as u64 > from) {
                    let event = SimEvent::StaleWrite { to, at, bytes: old.clone() };
                    let after = us(1000 + self.random.below(3000));
                    self.time.after(after, event);
                }
            }
            _ => {}
        }
    }
}
