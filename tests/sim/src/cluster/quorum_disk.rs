//! The simulated quorum disk, shared by all nodes. Writes can be torn, delayed, reordered or lost, nodes can be cut off from the
//! disk, and its I/O can hang.

use std::collections::{BTreeMap, BTreeSet};

use base::{Entropy, Incarnation, NodeId};
use ha_cluster::node::Node;
use ha_cluster::quorum::disk::{Cx, DiskConfig, Qdisk, QdiskOutput};
use ha_conf::qdisk::{Layout, StatusBlock};

use super::{ClusterEvent, ClusterSim, MS, Mutation, S};
use crate::Failure;

/// The atomic unit of a write. Writes may tear between these units.
const ATOMIC_WRITE_BYTES: usize = 512;
/// The retry interval of a node that is cut off.
const RETRY_INTERVAL: u64 = 500 * MS;
/// The timeout of an I/O request.
const IO_TIMEOUT: u64 = 8 * S;

/// An event at the quorum disk.
#[derive(Debug)]
pub(super) enum QuorumDiskEvent {
    /// A node's read arrives at the disk.
    Read { node: NodeId, incarnation: u64, offset: u64, bytes: usize, since: u64 },
    /// Part of a write reaches the disk. It is discarded if the node has issued other I/O in the meantime, because the node's new
    /// session has then ended the old session.
    Persisted { node: NodeId, number: u64, offset: u64, data: Vec<u8> },
    /// The node receives the completion of a read.
    ReadCompleted { node: NodeId, incarnation: u64, result: Result<Vec<u8>, String> },
    /// The node receives the completion of a write.
    WriteCompleted { node: NodeId, incarnation: u64, result: Result<(), String> },
}

impl QuorumDiskEvent {
    /// Returns the node that must be running to process the event.
    pub fn required_node(&self) -> Option<NodeId> {
        match self {
            QuorumDiskEvent::ReadCompleted { node, .. } | QuorumDiskEvent::WriteCompleted { node, .. } => {
                Some(*node)
            }
            QuorumDiskEvent::Read { .. } | QuorumDiskEvent::Persisted { .. } => None,
        }
    }
}

/// The contents and fault state of the quorum disk.
#[derive(Debug)]
pub(super) struct SimQuorumDisk {
    layout: Layout,
    medium: Vec<u8>,
    /// The nodes that cannot reach the disk.
    pub disconnected: BTreeSet<NodeId>,
    /// The number of I/O requests per thousand that fail.
    pub errors_per_mille: u64,
    /// The time since which the disk has been healthy: all nodes can reach it, no I/O fails, and no earlier failure is still pending.
    pub healthy_since: u64,
    /// The number of reads and writes that each node has issued.
    io_counts: BTreeMap<NodeId, u64>,
    /// The nodes that hold the device, and when their leases expire.
    holders: BTreeMap<NodeId, u64>,
}

impl SimQuorumDisk {
    /// Creates a disk as mkqdisk leaves it.
    pub fn new(sector: u32) -> Option<SimQuorumDisk> {
        let layout = Layout::new(sector)?;
        let mut medium = vec![0; usize::try_from(layout.bytes()).ok()?];

        for id in (1..=ha_conf::qdisk::SLOTS as u32).map(NodeId) {
            let slot = layout.slot(id)? as usize;
            let block = StatusBlock::unused(id, 0).encode(layout);
            medium.get_mut(slot..slot + block.len())?.copy_from_slice(&block);
        }

        Some(SimQuorumDisk {
            layout,
            medium,
            disconnected: BTreeSet::new(),
            errors_per_mille: 0,
            healthy_since: 0,
            io_counts: BTreeMap::new(),
            holders: BTreeMap::new(),
        })
    }

    /// Drops the lease of a node that is no longer running.
    pub fn drop_lease(&mut self, node: NodeId) {
        self.holders.remove(&node);
    }

    pub fn heal(&mut self, now: u64) {
        if self.errors_per_mille > 0 || !self.disconnected.is_empty() {
            self.healthy_since = self.healthy_since.max(now);
        }

        self.disconnected.clear();
        self.errors_per_mille = 0;
    }

    fn range(&self, offset: u64, bytes: usize) -> Option<std::ops::Range<usize>> {
        let from = usize::try_from(offset).ok()?;
        let is_aligned =
            offset.is_multiple_of(ATOMIC_WRITE_BYTES as u64) && bytes.is_multiple_of(self.layout.sector());
        Some(from..from.checked_add(bytes)?).filter(|r| is_aligned && r.end <= self.medium.len())
    }
}

impl ClusterSim {
    /// Starts a node's quorum disk state machine.
    pub(super) fn open_disk(&mut self, id: NodeId) {
        let (Some(disk), Some(settings)) = (&self.disk, &self.conf.quorumd) else { return };
        let host = &self.hosts[&id];
        let Some(node) = &host.node else { return };

        let config = DiskConfig {
            me: id,
            incarnation: Incarnation(host.incarnation),
            layout: disk.layout,
            disk_created_s: 0,
            settings: settings.clone(),
            handover: node.timing().handover(),
        };

        let now = self.now();
        self.host_mut(id).open_disk(now, config);
        self.with_disk(id, |disk, cx| disk.set_heuristic_score(cx, 1));
        self.notify_quorum_disk(id);
    }

    /// Passes a node's current partition to its quorum disk state machine, which holds the device on behalf of that partition.
    pub(super) fn notify_quorum_disk(&mut self, id: NodeId) {
        let side = self.hosts[&id].node.as_ref().map(Node::local_partition);
        if let Some(side) = side.filter(|_| self.disk.is_some()) {
            self.with_disk(id, |disk, cx| disk.set_partition(cx, side));
        }
    }

    /// Calls a node's quorum disk state machine and executes its outputs.
    pub(super) fn with_disk(&mut self, id: NodeId, f: impl FnOnce(&mut Qdisk, Cx)) {
        let now = self.now();
        let outputs = self.host_mut(id).call_disk(now, f);
        for output in outputs {
            self.execute_disk_output(id, output);
        }
    }

    fn execute_disk_output(&mut self, id: NodeId, output: QdiskOutput) {
        let incarnation = self.hosts[&id].incarnation;
        if let (QdiskOutput::Read { .. } | QdiskOutput::Write { .. }, Some(disk)) = (&output, &mut self.disk)
        {
            *disk.io_counts.entry(id).or_default() += 1;
        }

        match output {
            QdiskOutput::Read { offset, bytes } => {
                let after = self.random.below(3 * MS);
                let since = self.now();
                self.push(
                    after,
                    ClusterEvent::Disk(QuorumDiskEvent::Read { node: id, incarnation, offset, bytes, since }),
                );
            }
            QdiskOutput::Write { offset, data } => self.write_disk(id, incarnation, offset, data),
            QdiskOutput::VoteHeld { until, memory } => {
                let global = self.hosts[&id].when(until);
                self.check_single_holder(id, global);

                let late = if self.mutation == Some(Mutation::LongLease) { 20 } else { 0 };
                let until = until + std::time::Duration::from_secs(late);
                self.with(id, |node, cx| {
                    node.adopt_device_record(cx, &memory);
                    node.set_device(cx, Some(until));
                });
            }
            QdiskOutput::ReleaseVote { reason } => {
                self.trace.log(self.time.now(), format_args!("{id}: {reason}"));
                if self.mutation != Some(Mutation::LongLease) {
                    self.with(id, |node, cx| node.set_device(cx, None));
                    self.holders().remove(&id);
                }

                self.with_disk(id, Qdisk::confirm_release);
            }
            QdiskOutput::RecordStored(number) => {
                self.with(id, |node, cx| node.record_stored(cx, number));
            }
            QdiskOutput::Kill(node) => {
                self.with(id, |n, cx| n.fence(cx, node).is_ok());
            }
            QdiskOutput::Log(text) => self.trace.log(self.time.now(), format_args!("{id}: {text}")),
            QdiskOutput::Ended => {}
        }
    }

    fn holders(&mut self) -> &mut BTreeMap<NodeId, u64> {
        &mut self.disk.as_mut().expect("the scenario has a quorum disk").holders
    }

    /// Checks that at most one node holds the device at any time, even if nodes are paused.
    fn check_single_holder(&mut self, id: NodeId, until: u64) {
        let now = self.now();
        let mutated = self.mutation == Some(Mutation::LongLease);
        let until = if mutated { until + 20 * S } else { until };
        self.trace_event("holds", &[u64::from(id.0), until]);

        let holders = self.holders();
        holders.retain(|_, until| *until > now);
        holders.insert(id, until);

        if let Some(other) = holders.keys().find(|&&other| other != id) {
            let text = format!("nodes {other} and {id} hold the quorum device at the same time");
            self.check(Err(Failure(text)));
        }
    }

    fn write_disk(&mut self, node: NodeId, incarnation: u64, offset: u64, data: Vec<u8>) {
        let Some(disk) = &self.disk else { return };
        if disk.range(offset, data.len()).is_none() {
            self.check(Err(Failure(format!(
                "node {node} wrote an invalid range of the quorum disk: {} bytes at offset {offset}",
                data.len()
            ))));
            return;
        }

        let number = disk.io_counts.get(&node).copied().unwrap_or(0);
        let cut = disk.disconnected.contains(&node);
        let bad = self.random.below(1000) < disk.errors_per_mille;
        let after = self.random.below(5 * MS);
        let done = |result| ClusterEvent::Disk(QuorumDiskEvent::WriteCompleted { node, incarnation, result });

        if !cut && !bad {
            self.push(after, ClusterEvent::Disk(QuorumDiskEvent::Persisted { node, number, offset, data }));
            self.push(after, done(Ok(())));
            return;
        }

        // The write is lost, or lands after its failure was reported, in one piece or in two.
        let failed = self.random.below(IO_TIMEOUT);
        self.push(failed, done(Err("path failed".to_owned())));

        let failed_at = self.now() + failed;
        for disk in self.disk.iter_mut() {
            disk.healthy_since = disk.healthy_since.max(failed_at);
        }

        if cut && self.random.below(2) == 0 {
            return;
        }

        let after = self.random.below(2 * failed + 1);
        let atoms = data.len() / ATOMIC_WRITE_BYTES;
        let torn = self.random.below(atoms as u64) as usize * ATOMIC_WRITE_BYTES * usize::from(bad);
        let rest = self.random.below(S);

        if torn == 0 {
            self.push(after, ClusterEvent::Disk(QuorumDiskEvent::Persisted { node, number, offset, data }));
            return;
        }

        let (first, last) = data.split_at(torn);
        self.push(
            after,
            ClusterEvent::Disk(QuorumDiskEvent::Persisted { node, number, offset, data: first.to_vec() }),
        );

        if self.random.below(2) == 0 {
            let offset = offset + torn as u64;
            self.push(
                after + rest,
                ClusterEvent::Disk(QuorumDiskEvent::Persisted { node, number, offset, data: last.to_vec() }),
            );
        }
    }

    /// I16: checks that a node that has stopped writing is not considered alive.
    pub(super) fn check_disk(&mut self) {
        let (Some(disk), Some(settings)) = (&self.disk, &self.conf.quorumd) else { return };
        let timeout = u64::from(settings.interval * (settings.tko + 4)) * S;
        let since = disk.healthy_since.max(self.now().saturating_sub(timeout));

        if disk.errors_per_mille > 0
            || !disk.disconnected.is_empty()
            || disk.healthy_since + timeout > self.now()
        {
            return;
        }

        let dead: Vec<NodeId> = self
            .hosts
            .values()
            .filter(|m| m.stopped_at.is_some_and(|at| at <= since))
            .map(|m| m.id)
            .collect();

        let awake = self
            .hosts
            .values()
            .filter(|m| m.paused_until + timeout <= self.now() && m.started_at + timeout <= self.now());

        let seen = awake.filter_map(|m| Some((m.id, m.disk_status(self.now())?.nodes)));
        let wrong =
            seen.into_iter().find_map(|(id, nodes)| Some((id, *nodes.iter().find(|n| dead.contains(n))?)));
        if let Some((id, node)) = wrong {
            let text = format!(
                "node {id} counts node {node} as alive on the quorum disk, although it failed long ago"
            );
            self.check(Err(Failure(text)));
        }
    }

    /// Makes an old slot look freshly written ([`Mutation::StaleSlotsLookFresh`]).
    fn refresh_stale_slot(&mut self, node: NodeId) {
        let Some(disk) = &mut self.disk else { return };
        let Some(range) = disk.layout.slot(node).and_then(|slot| disk.range(slot, disk.layout.sector()))
        else {
            return;
        };

        if let Ok(mut status) = StatusBlock::decode(node, &disk.medium[range.clone()]) {
            status.writes += 1;
            status.written_s += 1;
            disk.medium[range].copy_from_slice(&status.encode(disk.layout));
        }
    }

    /// Handles an event at the quorum disk.
    pub(super) fn handle_disk_event(&mut self, event: QuorumDiskEvent) {
        match event {
            QuorumDiskEvent::Read { node, incarnation, offset, bytes, since } => {
                let Some(disk) = &self.disk else { return };
                let cut = disk.disconnected.contains(&node);

                if self.mutation == Some(Mutation::StaleSlotsLookFresh) {
                    let dead: Vec<NodeId> =
                        self.hosts.values().filter(|m| m.node.is_none()).map(|m| m.id).collect();
                    for id in dead {
                        self.refresh_stale_slot(id);
                    }
                }

                let Some(disk) = &self.disk else { return };
                if cut && self.now() < since + IO_TIMEOUT {
                    self.push(
                        RETRY_INTERVAL,
                        ClusterEvent::Disk(QuorumDiskEvent::Read { node, incarnation, offset, bytes, since }),
                    );
                    return;
                }

                let found = disk.range(offset, bytes).and_then(|r| disk.medium.get(r)).map(<[u8]>::to_vec);
                let bad = cut || self.random.below(1000) < disk.errors_per_mille;
                let result = found.filter(|_| !bad).ok_or_else(|| "path failed".to_owned());
                let after = self.random.below(3 * MS);

                self.push(
                    after,
                    ClusterEvent::Disk(QuorumDiskEvent::ReadCompleted { node, incarnation, result }),
                );
            }
            QuorumDiskEvent::Persisted { node, number, offset, data } => {
                let Some(disk) = &mut self.disk else { return };
                if disk.io_counts.get(&node) != Some(&number) {
                    return;
                }

                let from = offset as usize;
                if let Some(to) = disk.medium.get_mut(from..from + data.len()) {
                    to.copy_from_slice(&data);
                }
            }
            QuorumDiskEvent::ReadCompleted { node, incarnation, result }
                if self.hosts[&node].incarnation == incarnation =>
            {
                self.with_disk(node, |disk, cx| disk.read_done(cx, result));
            }
            QuorumDiskEvent::WriteCompleted { node, incarnation, result }
                if self.hosts[&node].incarnation == incarnation =>
            {
                self.with_disk(node, |disk, cx| disk.write_done(cx, result));
            }
            QuorumDiskEvent::ReadCompleted { .. } | QuorumDiskEvent::WriteCompleted { .. } => {}
        }
    }
}
