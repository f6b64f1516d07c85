//! Disks that fail, are detached, and return, possibly larger.

use std::time::Duration;

use base::Entropy;
use block::{IoErrorKind, Op};
use replicator_formats::wire::DiskState;
use world::RandomExt;
use world::disk::{Fault, FaultEffect, FaultScope, InFlightPolicy};

use super::{EXTENT, EXTENTS, METADATA_BYTES, PairSimulation, SimEvent, trace_event, us};

/// The number of bytes by which a disk grows.
const GROWTH_BYTES: u64 = 2 << 20;

impl PairSimulation {
    /// Injects errors into one disk.
    pub(super) fn inject_disk_error(&mut self) {
        let is_exposed =
            self.plan.fails_only_copy && !self.is_powered_off[0] && self.state(0).disk == DiskState::UpToDate;

        // On the product's devices, no flush succeeds after a failed FUA write has lost data. See `block::WriteLossTracker`.
        let is_flushing =
            is_exposed && self.nodes[0].disk.in_flight().iter().any(|held| held.op == Op::Flush);
        if !(self.is_in_sync() || is_exposed) || is_flushing || self.is_blackout {
            self.time.after(us(1000), SimEvent::DiskError);
            return;
        }

        // Never fail both disks, because data that is not yet durable on either disk would be lost when the second disk fails.
        let any = if self.plan.fails_only_copy { 0 } else { self.random.below(2) as usize };
        let node = *self.failing_disk_node.get_or_insert(any);
        let scope =
            self.random.pick(&[FaultScope::Reads, FaultScope::Writes, FaultScope::Flushes, FaultScope::All]);

        // Fail the data, the metadata, or both.
        let data = EXTENTS * EXTENT;
        let range = [0..data, data..u64::MAX, 0..u64::MAX][self.random.below(3) as usize].clone();
        trace_event!(self, "{node}'s disk fails: {scope:?} of {range:?}");

        let fault = Fault::whole_device(scope, FaultEffect::Fail(IoErrorKind::Medium)).within(range);
        self.nodes[node].disk.inject(if is_exposed && scope == FaultScope::Flushes {
            fault
        } else {
            fault.times(3)
        });
    }

    /// Handles a detached disk, and schedules its reattachment.
    pub(super) fn handle_detach(&mut self, node: usize) {
        let disk = &self.nodes[node].disk;
        disk.clear_all();
        self.failing_disk_node.take_if(|failing| *failing == node);

        if std::mem::take(&mut self.has_failed[node]) {
            // A failed disk loses its cached writes before it is reattached.
            disk.crash(InFlightPolicy::Drop);
        }

        if std::mem::take(&mut self.grows[node]) {
            trace_event!(self, "{node}'s disk grows");
            self.nodes[node].grow(EXTENTS * EXTENT + METADATA_BYTES + GROWTH_BYTES);
        }

        let after = self.random.time(us(100), us(10_000));
        self.time.after(after, SimEvent::Attach(node, self.incarnations[node]));
    }

    /// Detaches a node's disk so that it can grow. Once it has grown, schedules the same for the other node.
    pub(super) fn grow(&mut self, node: usize) {
        let now = self.time.now();
        if self.nodes[node].disk_bytes() > EXTENTS * EXTENT + METADATA_BYTES {
            if self.nodes[1 - node].disk_bytes() < self.nodes[node].disk_bytes() {
                self.time.after(Duration::ZERO, SimEvent::Grow(1 - node));
            }
            return;
        }

        if self.is_in_sync() && !self.is_blackout {
            self.grows[node] = true;
            self.nodes[node].call(now, |r, cx| r.detach(cx, 0, false));
        }

        self.time.after(us(3000), SimEvent::Grow(node));
    }
}
