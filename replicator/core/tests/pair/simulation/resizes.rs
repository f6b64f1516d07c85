//! Resizes from either node while the device is in use, with the engine's part of them.

use base::Entropy;
use replicator_core::peer::{ResizeProgress, VolumeEvent};
use replicator_formats::wire::{ConnectionState as Conn, DiskState};
use world::RandomExt;

use super::{BLOCK, PairSimulation, SimEvent, trace_event, us};
use crate::invariants::Invariant;

/// Why a node checks the size of its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SizeCheck {
    Command,
    PeerGrew,
}

impl PairSimulation {
    /// Enlarges both disks, perhaps by less than the size of their metadata, and runs the command on one node.
    pub(super) fn enlarge_disks(&mut self) {
        for node in 0..2 {
            let bytes = self.nodes[node].disk_bytes() + self.random.pick(&[1, 3, 9, 10, 64]) * BLOCK;
            trace_event!(self, "{node}'s disk now has {bytes} bytes");
            self.nodes[node].disk.resize(bytes);
        }

        let node = self.random.below(2) as usize;
        self.check_size(node, SizeCheck::Command);
    }

    /// Polls as the engine does: first until the metadata has moved, and for a command until the device has grown.
    pub(super) fn check_size(&mut self, node: usize, check: SizeCheck) {
        let now = self.time.now();
        let delay = self.random.time(us(100), us(2000));
        let is_attached = !self.is_powered_off[node] && self.state(node).disk >= DiskState::Inconsistent;
        let replica = &mut self.nodes[node];
        let disk_bytes = replica.disk_bytes();
        let sectors = replicator_kit::layout(&replica.disk).data_sectors_max();

        if !is_attached {
            self.time.after(delay, SimEvent::CheckSize(node, check));
            return;
        }
        if replica.data_bytes() < sectors * 512 {
            replica.call(now, |r, cx| r.grow_disk(cx, 0, disk_bytes));
            self.time.after(delay, SimEvent::CheckSize(node, check));
            return;
        }

        if check == SizeCheck::PeerGrew {
            return replica.call(now, |r, cx| r.follow_resize(cx, 0, Some(sectors)));
        }

        let assume_clean = self.plan.assumes_clean;
        replica.call(now, |r, cx| r.resize(cx, 0, sectors, assume_clean));
        self.await_resize(node, self.smaller_data_area());
    }

    fn smaller_data_area(&self) -> u64 {
        let [a, b] = self.nodes.each_ref().map(|node| replicator_kit::layout(&node.disk).data_sectors_max());

        a.min(b) * 512
    }

    /// Checks that the command does not return before the device has `wanted` bytes.
    pub(super) fn await_resize(&mut self, node: usize, wanted: u64) {
        let resource = &self.nodes[node].resource;
        let bytes = resource.geometry(0).map_or(0, |geometry| geometry.size_bytes);

        match resource.resize_progress(0) {
            Some(ResizeProgress::Resyncing | ResizeProgress::AwaitingPeer) => {
                self.time.after(us(500), SimEvent::AwaitResize(node, wanted));
            }
            Some(ResizeProgress::Finished) if self.plan.only_resizes() && self.plan.resizes == 1 => {
                Invariant::Quiescence
                    .check(bytes >= wanted, || format!("{:?}: {bytes} of {wanted} bytes", self.plan));
            }
            _ => {}
        }
    }

    pub(super) fn observe_resize(&mut self, node: usize, event: &VolumeEvent) {
        match event {
            VolumeEvent::PeerGrew => {
                let delay = self.random.time(us(10), us(3000));
                self.time.after(delay, SimEvent::CheckSize(node, SizeCheck::PeerGrew));
            }
            // A write can then be acknowledged only by both disks.
            VolumeEvent::State { old, new } if self.plan.only_resizes() && self.is_primary[0] => {
                let is_undisturbed = new.connection >= Conn::Connected
                    && new.disk >= DiskState::Inconsistent
                    && (old.role == new.role || !self.is_primary[node]);
                Invariant::WriteOnBothDisks
                    .check(is_undisturbed, || format!("{:?}: a resize causes {new:?}", self.plan));
            }
            _ => {}
        }
    }

    /// Runs the command once more, as after an interruption, and checks that both nodes use all of the smaller disk.
    pub(super) fn check_resized(&mut self) {
        if !self.plan.only_resizes() {
            self.check_size(0, SizeCheck::Command);
            self.run_until_idle("the last resize");
        }

        let sizes = self.nodes.each_ref().map(|node| node.resource.geometry(0).unwrap().size_bytes);
        Invariant::DisksIdentical
            .check(sizes == [self.smaller_data_area(); 2], || format!("{:?}: sizes {sizes:?}", self.plan));
    }
}
