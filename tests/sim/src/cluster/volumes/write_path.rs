//! The path of a write from a node to the disks. A write may land after its node has died, but not after the node has been
//! fenced.

use std::time::Duration;

use base::{Entropy, NodeId, NodeIncarnation};
use clvm_formats::metadata::Uuid;
use world::RandomExt;

use super::super::fence_devices::WRITE_LATENCY_MAX;
use super::disks::Extent;
use super::lock_model::ClientEvent;
use super::{ClientId, ClusterSim, VolumeEvent, VolumeSim, us};
use crate::Failure;

/// The contents of a write.
#[derive(Clone, Debug)]
pub(in crate::cluster) enum WritePayload {
    /// Part of a metadata text, or a header.
    Text { device: usize, offset: u64, bytes: Vec<u8> },
    /// Data of a volume.
    Data { volume: Uuid, extent: Extent },
}

/// A write in flight.
#[derive(Debug)]
pub(in crate::cluster) struct InFlightWrite {
    node: NodeId,
    incarnation: u64,
    /// The incarnation as which the node writes.
    writer: NodeIncarnation,
    number: u64,
    bytes: WritePayload,
}

impl VolumeSim {
    /// Issues a write. Returns `None` if the node has no active incarnation yet.
    pub fn write(&mut self, cluster: &mut ClusterSim, node: NodeId, bytes: WritePayload) -> Option<u64> {
        let number = self.number();
        let live = self.nodes.get_mut(&node)?;
        let writer = live.active_incarnation.clone()?;
        let volume = if let WritePayload::Data { volume, .. } = &bytes { Some(*volume) } else { None };

        live.writes_in_flight.insert(number, volume);
        let write = InFlightWrite { node, incarnation: live.incarnation, writer, number, bytes };
        let after = self.random.time(us(10), us(900));
        cluster.schedule_volume_event(after, VolumeEvent::Write(write));
        Some(number)
    }

    pub fn handle_storage_write(&mut self, cluster: &mut ClusterSim, write: InFlightWrite) {
        let &InFlightWrite { node, incarnation, number, .. } = &write;
        if cluster.devices.refuses(&write.writer) {
            let after = self.random.time(us(10), us(200));
            cluster.schedule_volume_event(
                after,
                VolumeEvent::WriteCompleted { node, incarnation, number, succeeded: false },
            );

            let fenced = write.writer;
            cluster.push(super::super::MS, super::ClusterEvent::Refused { node, incarnation, fenced });
            return;
        }

        let longest = if self.random.one_in(40) { WRITE_LATENCY_MAX } else { super::super::MS };
        let takes = self.random.below(longest);
        cluster.devices.record_write_in_flight(node, cluster.time.now().as_nanos() + takes);
        cluster.schedule_volume_event(Duration::from_nanos(takes), VolumeEvent::WritePersisted(write));
    }

    pub fn persist_write(&mut self, cluster: &mut ClusterSim, write: InFlightWrite) {
        cluster.check_persisted_write(&write.writer);
        let InFlightWrite { node, incarnation, writer, number, bytes } = write;
        let checked = match bytes {
            WritePayload::Text { device, offset, bytes } => {
                let has_lock = self.check_metadata_writer(cluster, &writer);
                has_lock.and_then(|()| self.disks.write(device, offset, &bytes))
            }
            WritePayload::Data { volume, extent } => self.check_extent_owner(node, volume, extent),
        };

        cluster.check(checked);
        let after = self.random.time(us(10), us(200));
        cluster.schedule_volume_event(
            after,
            VolumeEvent::WriteCompleted { node, incarnation, number, succeeded: true },
        );
    }

    fn check_extent_owner(&self, node: NodeId, volume: Uuid, (pv, extent): Extent) -> Result<(), Failure> {
        let disks = self.disks.read();
        let owner = disks.owner((pv, extent));
        if owner == Some(volume) {
            return Ok(());
        }

        let name = |uuid| disks.group.lvs.iter().find(|lv| lv.uuid == uuid).map(|lv| lv.name.clone());
        let owner_name = owner.and_then(name).unwrap_or_else(|| "no volume".into());
        let volume_name = name(volume).unwrap_or_else(|| "a removed volume".into());
        Err(Failure(format!(
            "node {node} wrote data of {volume_name} to extent {extent} of disk {pv}, which belongs to {owner_name}"
        )))
    }

    /// Delivers the result of a write to its node.
    pub fn complete_write(&mut self, cluster: &mut ClusterSim, node: NodeId, number: u64, succeeded: bool) {
        let Some(live) = self.nodes.get_mut(&node) else { return };
        if live.writes_in_flight.remove(&number) == Some(None) {
            self.client_events.push_back((
                node,
                ClientId::Command,
                ClientEvent::WriteCompleted(number, succeeded),
            ));
        }

        self.advance_task(cluster, node);
        self.release(cluster, node);
    }
}
