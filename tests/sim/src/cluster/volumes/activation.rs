//! Simulates exclusive activations of volumes, as by `lvchange -aey`, and the volumes' users.

use base::{Entropy, NodeId};
use clvm_formats::metadata::Uuid;
use ha_locks::{Flags, Mode};
use world::RandomExt;

use super::commands::VG_LOCK;
use super::disks::extents;
use super::lock_model::ClientEvent;
use super::{ClientId, ClusterSim, Mutation, VolumeEvent, VolumeSim, us};
use crate::{Failure, fail};

/// The number of concurrent activations per node.
pub(super) const ACTIVATIONS: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ActivationStep {
    Locks,
    Reads,
    LocksVolume,
    /// The volume is active, and will be written this many more times.
    Uses(u64),
    /// Waiting for the writes in flight to finish.
    Draining,
    Unlocks,
}

/// A volume that is active or being activated.
pub(super) struct Activation {
    step: ActivationStep,
    group: Option<u64>,
    volume: Option<(Uuid, u64)>,
}

impl VolumeSim {
    pub fn handle_activation_event(
        &mut self,
        cluster: &mut ClusterSim,
        node: NodeId,
        at: usize,
        event: ClientEvent,
    ) {
        let client = ClientId::Activation(at);
        let before = self.nodes.get_mut(&node).and_then(|live| live.activations[at].take());
        let after = match (before, event) {
            (None, ClientEvent::Timer) => {
                self.schedule_client_step(cluster, node, client, 100_000);
                let request = (Mode::Pr, Flags::NONE);
                let lock = if self.is_quiescing {
                    None
                } else {
                    self.lock(cluster, (node, client), VG_LOCK, request)
                };

                lock.map(|lock| Activation { step: ActivationStep::Locks, group: Some(lock), volume: None })
            }
            (None, _) => None,
            (Some(activation), event) => self.step_activation(cluster, (node, client), activation, &event),
        };

        if let Some(live) = self.nodes.get_mut(&node) {
            live.activations[at] = after;
        }
    }

    fn step_activation(
        &mut self,
        cluster: &mut ClusterSim,
        (node, client): (NodeId, ClientId),
        mut activation: Activation,
        event: &ClientEvent,
    ) -> Option<Activation> {
        match (activation.step, event) {
            (ActivationStep::Locks, ClientEvent::Granted(..)) => {
                activation.step = ActivationStep::Reads;
                let after = self.random.time(us(100), us(3000));
                let live = self.nodes.get(&node)?;
                cluster.schedule_volume_event(
                    after,
                    VolumeEvent::Read { node, incarnation: live.incarnation, client },
                );
            }
            (ActivationStep::Reads, ClientEvent::Read) => {
                let found = self.disks.read();
                let volumes: Vec<Uuid> = found.group.lvs.iter().map(|lv| lv.uuid).collect();
                let chosen = (!volumes.is_empty()).then(|| self.random.pick(&volumes));
                let lock = chosen.and_then(|uuid| {
                    let request = (Mode::Ex, Flags::NOQUEUE);
                    Some((uuid, self.lock(cluster, (node, client), &uuid.to_string(), request)?))
                });

                activation.step = ActivationStep::LocksVolume;
                activation.volume = lock;

                if lock.is_none() {
                    self.finish_activation(cluster, node, &mut activation);
                }
            }
            // Recheck the state after acquiring the lock, as the engine does.
            (ActivationStep::LocksVolume, ClientEvent::Granted(..)) if self.nodes.get(&node)?.has_ended() => {
                self.finish_activation(cluster, node, &mut activation);
            }
            (ActivationStep::LocksVolume, ClientEvent::Granted(..)) => {
                self.activate(cluster, (node, client), &mut activation);
            }
            (ActivationStep::LocksVolume, ClientEvent::Refused) => {
                if cluster.mutation == Some(Mutation::ActivateBusy) {
                    self.activate(cluster, (node, client), &mut activation);
                } else {
                    activation.volume = None;
                    self.finish_activation(cluster, node, &mut activation);
                }
            }
            (ActivationStep::Uses(left), ClientEvent::Timer) => {
                let (volume, _) = activation.volume?;
                let is_active = self.nodes.get(&node)?.engine.tables.contains_key(&volume);
                if left == 0 || self.is_quiescing || !is_active {
                    activation.step = ActivationStep::Draining;
                    self.schedule_client_step(cluster, node, client, 1000);
                } else {
                    activation.step = ActivationStep::Uses(left - 1);
                    self.write_data(cluster, node, volume);
                    self.schedule_client_step(cluster, node, client, 12_000);
                }
            }
            (ActivationStep::Draining, ClientEvent::Timer) => {
                let (volume, _) = activation.volume?;
                let live = self.nodes.get_mut(&node)?;
                if live.writes_in_flight.values().any(|flying| *flying == Some(volume)) {
                    self.schedule_client_step(cluster, node, client, 2000);
                } else {
                    live.engine.tables.remove(&volume);
                    self.finish_activation(cluster, node, &mut activation);
                }
            }
            (_, ClientEvent::Unlocked(lock)) => {
                activation.group.take_if(|group| group == lock);
                activation.volume.take_if(|(_, volume)| volume == lock);

                if activation.group.is_none() && activation.volume.is_none() {
                    self.schedule_client_step(cluster, node, client, 100_000);
                    return None;
                }
            }
            _ => {}
        }
        Some(activation)
    }

    /// Builds the node's table for the volume from the on-disk metadata, which cannot change while the group's lock is held.
    fn activate(
        &mut self,
        cluster: &mut ClusterSim,
        (node, client): (NodeId, ClientId),
        activation: &mut Activation,
    ) {
        let Some((volume, _)) = activation.volume else { return };
        let checked = self.check_not_active_elsewhere(cluster, node, volume);
        cluster.check(checked);

        let found = self.disks.read();
        let table = found.group.lvs.iter().find(|lv| lv.uuid == volume).map(extents);
        if let (Some(live), Some(table)) = (self.nodes.get_mut(&node), table) {
            live.engine.tables.insert(volume, table);
        }

        self.activations += 1;
        activation.step = ActivationStep::Uses(5 + self.random.below(80));
        self.schedule_client_step(cluster, node, client, 1000);

        if let Some(group) = activation.group {
            self.unlock(cluster, node, group, None);
        }
    }

    fn check_not_active_elsewhere(
        &self,
        cluster: &ClusterSim,
        node: NodeId,
        volume: Uuid,
    ) -> Result<(), Failure> {
        let is_fenced = |incarnation: &base::NodeIncarnation| cluster.devices.refuses(incarnation);
        if self.nodes.get(&node).and_then(|live| live.active_incarnation.as_ref()).is_some_and(is_fenced) {
            // The node was paused and does not yet know that others hold its locks. None of its writes reach the storage.
            return Ok(());
        }

        for (other, live) in self.nodes.iter().filter(|(_, live)| live.engine.tables.contains_key(&volume)) {
            let writes = live
                .active_incarnation
                .as_ref()
                .is_some_and(|incarnation| !cluster.devices.refuses(incarnation));
            if writes {
                fail!("node {node} exclusively activated a volume that is active on node {other}");
            }
        }

        Ok(())
    }

    fn finish_activation(&mut self, cluster: &mut ClusterSim, node: NodeId, activation: &mut Activation) {
        activation.step = ActivationStep::Unlocks;
        for lock in activation.volume.map(|(_, lock)| lock).into_iter().chain(activation.group) {
            self.unlock(cluster, node, lock, None);
        }
    }
}
