//! Silent corruption of data and checksums, and the scrubs that repair it.
//!
//! The faults stay within what the manual promises: a block is corrupted on one node at a time, and a node whose checksums are in doubt
//! does not lose its peer while it has a corrupt block. A lost write is repaired before both nodes' checksums are in doubt.

use base::Entropy;
use block::{BlockDevice, IoErrorKind};
use replicator_formats::wire::{ConnectionState, DiskState};
use world::RandomExt;
use world::disk::{Fault, FaultEffect, FaultScope};

use super::workload::UserRequest;
use super::{
    BLOCK, BLOCKS_PER_EXTENT, EXTENT, EXTENTS, PairSimulation, SimEvent, block_offset, blocks, trace_event,
    us,
};
use crate::invariants::Invariant;

impl PairSimulation {
    /// Whether this node's checksums are corrupted in this run.
    fn has_faulty_store(&self, node: usize) -> bool {
        self.plan.seed / 2 % 3 == node as u64
    }

    /// Whether a node needs its peer to recognize a corrupt block.
    pub(super) fn depends_on_peer(&self) -> bool {
        (0..2).any(|node| {
            let has_lost_write =
                self.nodes[node].corrupted.values().any(|(_, bytes)| base::bytes::is_zero(bytes));
            has_lost_write && self.incarnations[1 - node] > 0 && self.is_in_sync()
                || !self.nodes[node].corrupted.is_empty()
                    && (self.incarnations[node] > 0 || self.has_faulty_store(node))
        })
    }

    pub(super) fn corrupt(&mut self) {
        let node = self.random.below(2) as usize;
        let block = self.random.below(blocks().end);
        let offset = block_offset(block);
        let is_busy = self.pending_requests.values().any(
            |(_, request)| matches!(request, UserRequest::Write { blocks, .. } if blocks.contains(&block)),
        );

        // The block may then be one that the peer lacks, and that the resync must not copy.
        let is_only_copy = self.is_powered_off[1 - node]
            && self.state(node).connection < ConnectionState::Connected
            && self.state(node).disk == DiskState::UpToDate
            && self.incarnations[node] == 0
            && !self.has_faulty_store(node);

        let is_ready = (self.is_in_sync() || is_only_copy)
            && !is_busy
            && self.nodes.iter_mut().zip(self.is_powered_off).all(|(node, is_off)| {
                !node.corrupted.contains_key(&offset) && (is_off || node.settle_block(offset))
            });
        if !is_ready {
            self.time.after(us(2000), SimEvent::Corrupt);
            return;
        }

        let has_faulty_store = self.has_faulty_store(node);
        if has_faulty_store && self.random.one_in(2) {
            self.corrupt_store(node);
        }

        let current = self.nodes[node].read(offset, BLOCK);
        let target = &mut self.nodes[node];
        let wrong = match self.random.below(4) {
            // Lost writes. Nothing can detect the loss of both a block's write and its checksum's before a crash.
            0 if !has_faulty_store => vec![0; BLOCK as usize],
            // A misdirected write, with a value that no user writes to this block.
            1 => (u64::MAX - self.clock).to_le_bytes().repeat(BLOCK as usize / 8),
            // A read error, until the sector is rewritten.
            2 if self.plan.crashes + self.plan.link_failures == 0 => {
                let fault = Fault::whole_device(FaultScope::Reads, FaultEffect::Fail(IoErrorKind::Medium))
                    .within(offset..offset + BLOCK);

                if self.ever_corrupted.iter().all(|offsets| offsets.is_empty()) {
                    target.disk.inject(fault.times(2));
                }

                vec![0xee; BLOCK as usize]
            }
            _ => current.iter().enumerate().map(|(index, byte)| byte ^ (u8::from(index == 7) << 6)).collect(),
        };

        if wrong != current {
            target.corrupt(offset, wrong);
            self.ever_corrupted[node].insert(offset);
            trace_event!(self, "block {block} of {node} is corrupted");
        }
    }

    fn corrupt_store(&mut self, node: usize) {
        let store = &self.nodes[node].checksums.as_ref().unwrap().store;

        // The headers and the first copy of the map are spared.
        let mut any_block = || BLOCK * (3 + self.random.below(store.geometry().size_bytes / BLOCK - 3));
        let offset = any_block();
        let other = any_block();

        // Nothing exposes a stale page of a region that is dirty at a crash.
        let may_lose_writes = self.plan.crashes + self.plan.blackouts == 0;

        match self.random.below(if may_lose_writes { 3 } else { 2 }) {
            0 => store.inject_bit_rot(offset, 512),
            1 => {
                let mut block = vec![0; BLOCK as usize];
                store.visible(other, &mut block);
                replicator_kit::overwrite(store, offset, &block);
            }
            _ => drop(
                store.inject(
                    Fault::whole_device(FaultScope::Writes, FaultEffect::SilentDrop)
                        .within(offset..offset + BLOCK)
                        .times(1),
                ),
            ),
        }
    }

    /// Runs both scrubbers, and checks what they have found so far.
    pub(super) fn scrub(&mut self) {
        for node in (0..2).filter(|node| !self.is_powered_off[*node]) {
            let device = &self.nodes[node].checksums.as_ref().unwrap().device;
            let mut damaged = device.damaged().into_iter().flat_map(|range| range.step_by(BLOCK as usize));
            let is_justified = damaged.all(|offset| self.ever_corrupted[node].contains(&offset))
                && (device.counters().detected == 0 || !self.ever_corrupted[node].is_empty());

            Invariant::NoFalseAlarm
                .check(is_justified, || format!("{:?}: {node} reports {:?}", self.plan, device.counters()));
            self.nodes[node].forget_healed();

            // There is no good copy. The resync waits until an administrator has restored the block.
            for (offset, (value, bytes)) in self.nodes[node].corrupted.clone() {
                let is_lost = self.state(1 - node).disk == DiskState::Inconsistent
                    && self.nodes[1 - node].peek(offset) != value;
                if is_lost
                    && self.pending_requests.is_empty()
                    && self.nodes[node].read(offset, BLOCK) == bytes
                {
                    self.nodes[node].overwrite(offset, &value.to_le_bytes().repeat(BLOCK as usize / 8));
                }
            }

            let extents = (0..EXTENTS).filter(|_| self.random.one_in(4));
            self.nodes[node]
                .scrub(extents.map(|extent| extent * EXTENT..extent * EXTENT + BLOCKS_PER_EXTENT * BLOCK));
        }
        if self.time.planned().next().is_some()
            || !self.is_in_sync()
            || self.nodes.iter().any(|node| !node.corrupted.is_empty())
        {
            self.time.after(us(if self.requests_left > 0 { 20_000 } else { 100_000 }), SimEvent::Scrub);
        }
    }
}
