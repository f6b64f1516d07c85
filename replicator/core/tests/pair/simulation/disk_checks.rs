//! Checks that inspect the disks directly, for state that users cannot see.

use replicator_formats::wire::DiskState;
use world::BlockRegister;

use super::{
    BLOCK, EXTENT, EXTENTS, METADATA_BYTES, PairSimulation, SimPlan, block_offset, blocks, trace_event,
};
use crate::invariants::Invariant;

impl PairSimulation {
    /// Returns the contents of each block on both disks.
    fn contents(&self) -> impl Iterator<Item = (u64, [u64; 2])> {
        blocks().map(|block| (block, self.nodes.each_ref().map(|node| node.peek(block_offset(block)))))
    }

    /// Checks that both nodes report being in sync, that their disks are identical, and that the data matches the users' history.
    pub(super) fn check_disks_identical(&mut self) {
        let plan = self.plan;
        for node in &mut self.nodes {
            let state = node.resource.state(0).unwrap();
            let both_up_to_date = (state.disk, state.peer_disk) == (DiskState::UpToDate, DiskState::UpToDate);
            let bits = node.resource.out_of_sync(0);
            Invariant::DisksIdentical
                .check(both_up_to_date && bits == Some(0), || format!("{plan:?}: {state:?}, {bits:?}"));
        }

        let [a, b] = self.nodes.each_ref().map(|node| node.resource.uuids(0).unwrap().current);
        Invariant::DisksIdentical.check(a.is_same(b), || format!("{plan:?}: generations {a:?} and {b:?}"));

        let rest = EXTENTS * EXTENT..self.nodes[0].data_bytes().min(self.nodes[1].data_bytes());
        for at in
            blocks().map(block_offset).chain(rest.step_by(BLOCK as usize).filter(|_| !plan.assumes_clean))
        {
            let [a, b] = self.nodes.each_ref().map(|node| node.read(at, BLOCK));
            Invariant::DisksIdentical
                .check(a == b, || format!("{plan:?}: byte {at}: {:?} and {:?}", &a[..8], &b[..8]));
        }

        let contents: Vec<_> = self.contents().collect();
        self.clock += 1;

        for (block, [content, _]) in contents {
            self.check_read(block, content, self.clock, self.clock);
        }

        if plan.grows {
            let grown = EXTENTS * EXTENT + METADATA_BYTES;
            assert!(self.nodes[0].resource.geometry(0).is_some_and(|g| g.size_bytes > grown), "{plan:?}");
        }
    }

    /// Checks that a crashed replica's disk holds a state that the primary's disk could have had at some time.
    pub(super) fn check_order(&self, node: usize) {
        if !(self.plan.unbatched || self.plan.drbd || self.plan.ahead) {
            // A user's flush ends a batched epoch, and completes only when that epoch is durable.
            for (block, register) in &self.registers {
                let survives = register.survives(self.nodes[node].peek(block_offset(*block)));
                Invariant::EpochOrder
                    .check(survives.is_ok(), || format!("{:?}: {block}: {survives:?}", self.plan));
            }
            return;
        }

        let mut newest = (0, 0);
        let mut oldest = (u64::MAX, 0);

        for block in blocks() {
            let Some(register) = self.registers.get(&block) else { continue };
            let (began, replaced) = register.span(self.nodes[node].peek(block_offset(block)));
            newest = newest.max((began, block));
            oldest = oldest.min((replaced, block));
        }

        Invariant::EpochOrder.check(newest.0 <= oldest.0, || {
            let SimPlan { seed, .. } = self.plan;
            format!(
                "{seed}: {node} has the write started at {newest:?}, but not the one completed at {oldest:?}"
            )
        });
    }

    /// After both nodes lose power, checks that each differing block is marked on at least one disk.
    pub(super) fn check_differences_marked(&mut self) {
        let marks = self.nodes.each_ref().map(|node| replicator_kit::out_of_sync_predicate(&node.disk));
        for (block, [a, b]) in self.contents() {
            let is_marked = marks.iter().any(|marks| marks(block_offset(block) / BLOCK));
            Invariant::DifferencesMarked.check(a == b || is_marked, || {
                format!("{:?}: block {block} is {a} and {b}, but is not marked", self.plan)
            });
        }
    }

    /// Once both nodes are back in sync, checks that flushed data survived, and adopts the disk contents as the new baseline.
    pub(super) fn end_blackout(&mut self) {
        trace_event!(self, "both are back with the same data");
        self.is_blackout = false;

        for node in self.nodes.iter() {
            node.disk.clear_all();
        }

        let contents: Vec<_> = self.contents().collect();
        for (block, [a, b]) in contents {
            Invariant::DisksIdentical
                .check(a == b, || format!("{:?}: block {block} is {a} and {b}", self.plan));

            let register = self.registers.entry(block).or_default();
            let survives = register.survives(a);
            Invariant::Durable.check(survives.is_ok(), || format!("{:?}: {block}: {survives:?}", self.plan));
            *register = BlockRegister::holding(a);

            if self.plan.disk_errors > 0 {
                // A failed flush tears unflushed blocks, which their users then rewrite.
                let bytes = a.to_le_bytes().repeat(BLOCK as usize / 8);
                for node in self.nodes.iter() {
                    node.overwrite(block_offset(block), &bytes);
                }
            }
        }
    }
}
