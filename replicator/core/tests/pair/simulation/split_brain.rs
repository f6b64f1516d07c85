//! Tests two nodes whose data has diverged.

use replicator_core::peer::DisconnectReason;
use replicator_core::peer::sync_decision::ConnectRefusal;
use replicator_formats::wire::{DiskState, Role};

use super::{BLOCK, PairSimulation, SimEvent, SimPlan, block_offset, blocks, us};
use crate::invariants::Invariant;

/// Lets each node write alone for a while. The nodes must then refuse to connect, and lose nothing, until an administrator
/// chooses whose data to discard.
pub fn run_split_brain(plan: SimPlan) {
    let mut world = PairSimulation::new(plan);
    world.connect_and_promote();
    world.schedule_faults();
    world.is_link_down = true;
    world.drop_connection();
    world.run_until("both are disconnected", |world| world.is_up == [false; 2]);

    let now = world.time.now();
    world.nodes[1].call(now, |r, cx| r.promote(cx, 0, false));
    world.run_until("the second node is primary", |w| w.state(1).role == Role::Primary);

    for node in 0..2 {
        world.requests_left = 20;
        world.time.after(us(10), SimEvent::SubmitRequest(node));
        world.run_until("users of one node", |w| {
            w.requests_left == 0 && w.pending_requests.is_empty() && w.time.planned().next().is_none()
        });

        // The history of one node's users does not apply to the other node's disk.
        world.registers.clear();
    }

    let before = world.disk_contents();
    Invariant::SplitBrainDetected.check(before[0] != before[1], || "the data did not diverge".into());
    world.is_link_down = false;
    world.run_until("the handshake has finished", |w| !w.refused.is_empty() || w.is_in_sync());
    world.run_until("both have handled the result", |w| w.is_up == [false; 2] || w.is_in_sync());

    let is_refused = matches!(world.refused[..], [DisconnectReason::Refused(ConnectRefusal::SplitBrain), ..]);
    let is_unchanged = world.disk_contents() == before;
    Invariant::SplitBrainDetected
        .check(is_refused && is_unchanged, || format!("{plan:?}: {:?}, {is_unchanged}", world.refused));

    // An administrator discards one node's data.
    let loser = plan.seed as usize % 2;
    let now = world.time.now();
    world.nodes[loser].call(now, |r, cx| r.demote(cx, 0));
    world.refused.clear();
    world.discard_my_data = Some(loser);
    world.run_until_idle("a resync");

    let after = world.disk_contents();
    Invariant::SplitBrainDetected
        .check(after == [before[1 - loser].clone(), before[1 - loser].clone()], || {
            format!("{plan:?}: the disks do not both have the winner's data")
        });
    assert_eq!(world.state(loser).disk, DiskState::UpToDate);
}

impl PairSimulation {
    /// Returns the contents of both disks.
    fn disk_contents(&self) -> [Vec<Vec<u8>>; 2] {
        self.nodes
            .each_ref()
            .map(|node| blocks().map(|block| node.read(block_offset(block), BLOCK)).collect())
    }
}
