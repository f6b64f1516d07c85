//! Handles broadcasts that are still undelivered when a fence race begins.
//!
//! A broadcast is delivered once every member has acknowledged it. If one of two nodes powers off the other, the report of that
//! success is never acknowledged, and the survivor cannot regain quorum without it. The survivor therefore handles such
//! broadcasts itself. The originals stay queued and are delivered in the next quorate view. There they are duplicates, and cause no
//! further fencing.

use super::Fence;
use crate::fence::state::FenceBroadcast;
use crate::fence::{Cx, FenceOutput, FenceProof, LoneStartPolicy, View};

impl Fence {
    /// Starts a fence race: one of two nodes is alone, and must fence its peer before it may continue. `view` counts as quorate for
    /// fencing, and the node's broadcasts reach only itself ([`Fence::deliver_own_broadcast`]). If the nodes reconnect before a
    /// device has been run, the previous state is restored. `lone_start` is set if the node has just started and has no state.
    pub fn race(&mut self, cx: Cx, mut view: View, lone_start: Option<LoneStartPolicy>) {
        let mut proofs = Vec::new();
        if !self.agreement.is_in_race() {
            self.leader.begin_race();
            proofs = self.abandon_broadcasts();
        }

        self.agreement.begin_race(&mut view, lone_start);
        self.enter_view(cx, view);

        // The proofs follow the report of the lost nodes, so that a proof cannot count for a later incarnation. A node that had to
        // discard its state has no proofs either.
        for proof in proofs {
            if self.out.is_in_flight(|pending| *pending == proof) {
                self.out.push(FenceOutput::Broadcast(proof.encode()));
            }
        }
    }

    /// Stops waiting for undelivered broadcasts, so that this node can generate them again during the race. Returns the proofs that
    /// remain valid.
    ///
    /// A node that was only cut off from storage may have rejoined since, in a view that was never installed here. Its proof is
    /// therefore dropped, and the node is fenced again.
    fn abandon_broadcasts(&mut self) -> Vec<FenceBroadcast> {
        let mut proofs = Vec::new();
        self.out.retain_in_flight(|broadcast| match broadcast {
            FenceBroadcast::Lost { .. } | FenceBroadcast::NeverJoined(_) | FenceBroadcast::Claim { .. } => {
                false
            }
            FenceBroadcast::Done { record, .. } => {
                let victim = self.agreement.conf().node(record.node);
                let unfence = victim.map(|n| n.unfence.as_slice()).unwrap_or_default();
                let job =
                    self.executor.jobs().get(&record.node).filter(|job| job.is_proven && !job.is_abandoned);
                let is_off =
                    job.and_then(|job| job.current()).map(|method_plan| method_plan.powers_node_off(unfence));

                let is_valid = record.proof == FenceProof::Acknowledged || is_off == Some(true);
                if is_valid {
                    proofs.push(broadcast.clone());
                } else if is_off == Some(false) {
                    self.executor.drop_job(record.node);
                }
                is_valid
            }
            _ => true,
        });

        proofs
    }
}
