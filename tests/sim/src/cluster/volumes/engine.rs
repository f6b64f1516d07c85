//! A node's active volumes: their tables, their suspension state, and the tasks that change both, one at a time.

use std::collections::{BTreeMap, VecDeque};

use base::{Entropy, NodeId};
use clvm_core::cluster::{BroadcastId, VolumeTask};
use clvm_formats::metadata::Uuid;
use world::RandomExt;

use super::disks::{Extent, extents};
use super::write_path::WritePayload;
use super::{ClusterSim, Mutation, VolumeEvent, VolumeSim, us};

/// One node's volume tables and task queue.
#[derive(Default)]
pub(super) struct VolumeEngine {
    pub tasks: VecDeque<(Option<BroadcastId>, VolumeTask)>,
    /// The number of the first task, if it has started.
    started_task: Option<u64>,
    /// The UUIDs of the suspended volumes.
    suspended: Vec<String>,
    /// Whether all volumes are suspended.
    all_suspended: bool,
    /// The table of each active volume.
    pub tables: BTreeMap<Uuid, Vec<Extent>>,
}

impl VolumeEngine {
    pub fn is_suspended(&self, volume: Uuid) -> bool {
        self.all_suspended || self.suspended.contains(&volume.to_string())
    }

    /// Whether no task is queued and no volume is suspended.
    pub fn is_idle(&self) -> bool {
        self.tasks.is_empty() && !self.all_suspended && self.suspended.is_empty()
    }
}

impl VolumeSim {
    /// Advances a node's first task.
    pub fn advance_task(&mut self, cluster: &mut ClusterSim, node: NodeId) {
        let task = self.number();
        let Some(live) = self.nodes.get_mut(&node) else { return };
        let engine = &mut live.engine;
        let Some((_, first)) = engine.tasks.front() else { return };
        if let VolumeTask::Suspend { volumes, .. } = first {
            let skips = cluster.mutation == Some(Mutation::SkipSuspend);
            if engine.started_task.is_none() && !skips {
                engine.all_suspended |= volumes.is_empty();
                engine.suspended.extend_from_slice(volumes);
            }

            engine.started_task = Some(task);
            let waits = |volume: &Option<Uuid>| volume.is_some_and(|volume| engine.is_suspended(volume));
            if !live.writes_in_flight.values().any(waits) {
                self.finish_task(cluster, node);
            }
        } else if engine.started_task.is_none() {
            engine.started_task = Some(task);
            let after = self.random.time(us(100), us(4000));
            cluster.schedule_volume_event(
                after,
                VolumeEvent::Reload { node, incarnation: live.incarnation, task },
            );
        }
    }

    /// Reloads a node's tables from the disks.
    pub fn reload(&mut self, cluster: &mut ClusterSim, node: NodeId, task: u64) {
        let found = self.disks.read();
        let Some(live) = self.nodes.get_mut(&node).filter(|live| live.engine.started_task == Some(task))
        else {
            return;
        };

        let engine = &mut live.engine;
        if cluster.mutation == Some(Mutation::SkipReload) {
            return self.finish_task(cluster, node);
        }

        let extents_of = |volume: Uuid| found.group.lvs.iter().find(|lv| lv.uuid == volume).map(extents);
        engine.tables.retain(|volume, table| match extents_of(*volume) {
            Some(extents) => {
                *table = extents;
                true
            }
            None => false,
        });

        engine.all_suspended = false;
        engine.suspended.clear();
        self.finish_task(cluster, node);
    }

    fn finish_task(&mut self, cluster: &mut ClusterSim, node: NodeId) {
        let Some(live) = self.nodes.get_mut(&node) else { return };
        live.engine.started_task = None;

        let Some((requester, task)) = live.engine.tasks.pop_front() else { return };
        cluster.trace.log(cluster.time.now(), format_args!("{node}: finished {task:?}"));

        if let Some(action) = requester.and_then(|requester| live.broadcaster.done(requester, Ok(()))) {
            self.broadcast(cluster, node, action);
        }

        self.advance_task(cluster, node);
    }

    /// Writes to a random extent of a volume, unless the volume is suspended.
    pub fn write_data(&mut self, cluster: &mut ClusterSim, node: NodeId, volume: Uuid) {
        let Some(engine) = self.nodes.get(&node).map(|live| &live.engine) else { return };
        let Some(table) = engine.tables.get(&volume).filter(|_| !engine.is_suspended(volume)) else { return };
        let extent = table[self.random.below(table.len() as u64) as usize];
        self.write(cluster, node, WritePayload::Data { volume, extent });
    }
}
