//! Simulates commands that change the volume group, like lvcreate, lvextend, lvreduce and lvremove.
//!
//! ```text
//!   lock ─▶ read ─▶ plan ─▶ broadcast Suspend ─▶ commit the metadata ─▶ broadcast Reload ─▶ unlock
//! ```

use std::collections::BTreeSet;
use std::rc::Rc;

use base::{Entropy, NodeId};
use clvm_core::cluster::VolumeTask;
use clvm_formats::metadata::commit::{MetadataCommit, text_for};
use clvm_formats::metadata::vg::CreationInfo;
use clvm_formats::metadata::{LogicalVolume, VolumeGroup};
use clvm_formats::volume::create::{CreateLv, LvLayout, create};
use clvm_formats::volume::pv_selection::PvSelection;
use clvm_formats::volume::remove::remove;
use clvm_formats::volume::resize::{ExtendLv, extend, reduce};
use clvm_formats::volume::{ChangeContext, ChangeResult, SizeSpec};
use ha_locks::{Flags, Mode};
use world::RandomExt;

use super::disks::{ParsedMetadata, extents};
use super::lock_model::ClientEvent;
use super::write_path::WritePayload;
use super::{ClientId, ClusterSim, Mutation, VolumeEvent, VolumeSim, us};
use crate::{Failure, fail};

/// The name that clvmd uses for the volume group's lock.
pub(super) const VG_LOCK: &str = "V_vg";
/// The maximum number of volumes.
const VOLUMES_MAX: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommandStep {
    Locks,
    Reads,
    /// Locking the volume to be removed, which must not be active.
    LocksVolume,
    Suspends,
    Writes,
    Reloads,
    Unlocks,
}

/// A command in progress.
pub(super) struct Command {
    step: CommandStep,
    /// The command's locks, starting with the volume group's.
    locks: Vec<u64>,
    /// The metadata that was read.
    current: Option<Rc<ParsedMetadata>>,
    /// The metadata to be written.
    next: Option<VolumeGroup>,
    /// The last request that was sent to all nodes.
    request_id: Option<u64>,
    commit: Option<MetadataCommit>,
    /// The writes in flight.
    writes_in_flight: BTreeSet<u64>,
    /// The new metadata has been committed.
    is_committed: bool,
}

impl VolumeSim {
    pub fn handle_command_event(&mut self, cluster: &mut ClusterSim, node: NodeId, event: ClientEvent) {
        let command = self.nodes.get_mut(&node).and_then(|live| live.command.take());
        let command = match (command, event) {
            (None, ClientEvent::Timer) => self.begin_command(cluster, node),
            (None, _) => None,
            (Some(command), event) => self.step_command(cluster, node, command, &event),
        };

        if let Some(live) = self.nodes.get_mut(&node) {
            live.command = command;
        }
    }

    fn begin_command(&mut self, cluster: &mut ClusterSim, node: NodeId) -> Option<Command> {
        self.schedule_client_step(cluster, node, ClientId::Command, 200_000);
        if self.is_quiescing {
            return None;
        }

        let lock = self.lock(cluster, (node, ClientId::Command), VG_LOCK, (Mode::Ex, Flags::NONE))?;
        Some(Command {
            step: CommandStep::Locks,
            locks: vec![lock],
            current: None,
            next: None,
            request_id: None,
            commit: None,
            writes_in_flight: BTreeSet::new(),
            is_committed: false,
        })
    }

    /// Advances a command on an event. Returns `None` when the command has finished.
    fn step_command(
        &mut self,
        cluster: &mut ClusterSim,
        node: NodeId,
        mut command: Command,
        event: &ClientEvent,
    ) -> Option<Command> {
        match (command.step, event) {
            (CommandStep::Locks, ClientEvent::Granted(value)) => {
                command.step = CommandStep::Reads;
                let after = self.random.time(us(100), us(3000));
                let live = self.nodes.get(&node)?;
                cluster.schedule_volume_event(
                    after,
                    VolumeEvent::Read { node, incarnation: live.incarnation, client: ClientId::Command },
                );

                let seqno = self.disks.read().group.seqno;
                if value.is_some_and(|value| value != u64::from(seqno)) {
                    let text = format!(
                        "the value block of {VG_LOCK} has seqno {value:?}, but the disks have {seqno}"
                    );
                    cluster.check(Err(Failure(text)));
                }
            }
            (CommandStep::Reads, ClientEvent::Read) => {
                let found = self.read_group(cluster, node);
                let (next, removed) = self.plan(&found.group);
                command.next = next;
                command.current = Some(found);

                match removed {
                    Some(removed) if command.next.is_some() => {
                        let request = (Mode::Ex, Flags::NOQUEUE);
                        match self.lock(cluster, (node, ClientId::Command), &removed, request) {
                            Some(lock) => {
                                (command.step, _) = (CommandStep::LocksVolume, command.locks.push(lock));
                            }
                            None => self.finish_command(cluster, node, &mut command),
                        }
                    }
                    _ if command.next.is_some() => self.suspend(cluster, node, &mut command),
                    _ => self.finish_command(cluster, node, &mut command),
                }
            }
            (CommandStep::LocksVolume, ClientEvent::Granted(..)) => self.suspend(cluster, node, &mut command),
            (CommandStep::LocksVolume, ClientEvent::Refused) => {
                command.locks.pop();
                self.finish_command(cluster, node, &mut command);
            }
            (CommandStep::Suspends, ClientEvent::Timer) if command.request_id.is_none() => {
                self.suspend(cluster, node, &mut command);
            }
            (CommandStep::Suspends, ClientEvent::Replied(request_id, true))
                if command.request_id == Some(*request_id) =>
            {
                self.commit(cluster, node, &mut command);
            }
            (CommandStep::Writes, ClientEvent::WriteCompleted(number, true)) => {
                command.writes_in_flight.remove(number);
                if command.writes_in_flight.is_empty() {
                    self.write_next_step(cluster, node, &mut command);
                }
            }
            (CommandStep::Reloads, ClientEvent::Timer) if command.request_id.is_none() => {
                self.request_reload(cluster, node, &mut command);
            }
            (CommandStep::Reloads, ClientEvent::Replied(request_id, true))
                if command.request_id == Some(*request_id) =>
            {
                if command.is_committed {
                    let checked = self.check_tables_current(cluster, &command);
                    cluster.check(checked);
                    self.changes += 1;
                }
                self.finish_command(cluster, node, &mut command);
            }
            (CommandStep::Unlocks, ClientEvent::Unlocked(lock)) => {
                command.locks.retain(|other| other != lock);
                if command.locks.is_empty() {
                    self.schedule_client_step(cluster, node, ClientId::Command, 200_000);
                    return None;
                }
            }
            // An evicted node soon loses its locks, which ends the command.
            _ => {}
        }
        Some(command)
    }

    /// Reads the volume group from the disks. Under the `KeepGroup` mutation, returns the version that this node read first.
    fn read_group(&mut self, cluster: &ClusterSim, node: NodeId) -> Rc<ParsedMetadata> {
        let found = self.disks.read();
        if cluster.mutation != Some(Mutation::KeepGroup) {
            return found;
        }

        let known = self.first_read_groups.entry(node).or_insert_with(|| found.group.clone()).clone();
        Rc::new(found.with(known))
    }

    /// Plans a random change. Returns the new volume group if the change is possible, and the lock name of a volume to be
    /// removed.
    fn plan(&mut self, group: &VolumeGroup) -> (Option<VolumeGroup>, Option<String>) {
        let size = SizeSpec::Extents(1 + self.random.below(4) as u32);
        let names: Vec<&str> = group.lvs.iter().map(|lv| lv.name.as_str()).collect();
        let name =
            names.get(self.random.below(names.len().max(1) as u64) as usize).copied().unwrap_or("none");
        let choice = self.random.below(10);
        let mut context = ChangeContext::new(&mut self.random, 1, "web1");

        let next: ChangeResult = match choice {
            _ if names.len() < 2 => create(group, &CreateLv::linear(group, size), &mut context),
            0..3 if names.len() < VOLUMES_MAX => {
                let layout = if choice == 0 {
                    LvLayout::Striped { stripes: 2, stripe_size: 128 }
                } else {
                    LvLayout::LINEAR
                };
                create(group, &CreateLv { layout, ..CreateLv::linear(group, size) }, &mut context)
            }
            0..6 => {
                let is_added = true;
                let choice = PvSelection::all(group);
                let request = ExtendLv { name, size, is_added, stripes: None, choice, allocation: None };
                extend(group, &request, &mut context)
            }
            6..8 => reduce(group, name, 1, None),
            _ => {
                let lock = group.lv(name).map(|lv| lv.uuid.to_string());
                return (remove(group, name).ok(), lock);
            }
        };

        (next.ok(), None)
    }

    /// Asks all nodes to suspend I/O to the volumes that change.
    fn suspend(&mut self, cluster: &mut ClusterSim, node: NodeId, command: &mut Command) {
        command.step = CommandStep::Suspends;
        let (Some(found), Some(next)) = (&command.current, &command.next) else { return };
        let is_same = |lv: &&LogicalVolume| next.lvs.iter().any(|other| other == *lv);
        let changed = found.group.lvs.iter().filter(|lv| !is_same(lv));
        let volumes = changed.map(|lv| lv.uuid.to_string()).collect();

        command.request_id = self.broadcast_request(
            cluster,
            node,
            &VolumeTask::Suspend { group: next.uuid.to_string(), volumes },
        );
    }

    /// Sends a request to all nodes. Returns `None` if it must be retried shortly.
    fn broadcast_request(
        &mut self,
        cluster: &mut ClusterSim,
        node: NodeId,
        task: &VolumeTask,
    ) -> Option<u64> {
        let result = self.nodes.get_mut(&node)?.broadcaster.broadcast(task);
        match result {
            Ok((number, action)) => {
                self.broadcast(cluster, node, action);
                Some(number)
            }
            Err(_) => {
                self.schedule_client_step(cluster, node, ClientId::Command, 40_000);
                None
            }
        }
    }

    fn commit(&mut self, cluster: &mut ClusterSim, node: NodeId, command: &mut Command) {
        let (Some(found), Some(next)) = (&command.current, &command.next) else { return };
        let text = text_for(next, &CreationInfo::default(), &found.targets);
        match MetadataCommit::new(&text, found.targets.clone()) {
            Ok(commit) => {
                self.disks.record_write_start(&text);
                if cluster.mutation == Some(Mutation::WriteUnlocked) {
                    self.unlock(cluster, node, command.locks[0], None);
                }

                command.step = CommandStep::Writes;
                command.commit = Some(commit);
                self.write_next_step(cluster, node, command);
            }
            Err(_) => self.request_reload(cluster, node, command),
        }
    }

    /// Issues all writes of the commit's next step concurrently.
    fn write_next_step(&mut self, cluster: &mut ClusterSim, node: NodeId, command: &mut Command) {
        let Some(commit) = &mut command.commit else { return };
        let mut writes = commit.next_step();

        if cluster.mutation == Some(Mutation::CommitUnordered) {
            writes
                .extend(std::iter::from_fn(|| Some(commit.next_step()).filter(|w| !w.is_empty())).flatten());
        }

        if writes.is_empty() {
            command.is_committed = true;
            return self.request_reload(cluster, node, command);
        }

        for write in writes {
            // Split large writes in two.
            let sectors = write.bytes.len() / 512;
            let first = self.random.below(sectors as u64) as usize * 512;
            let (one, other) = write.bytes.split_at(first);
            for (offset, bytes) in [(write.offset, one), (write.offset + first as u64, other)] {
                if !bytes.is_empty() {
                    let bytes = WritePayload::Text { device: write.device, offset, bytes: bytes.to_vec() };
                    command.writes_in_flight.extend(self.write(cluster, node, bytes));
                }
            }
        }
    }

    fn request_reload(&mut self, cluster: &mut ClusterSim, node: NodeId, command: &mut Command) {
        command.step = CommandStep::Reloads;
        let Some(found) = &command.current else { return };
        command.request_id = self.broadcast_request(
            cluster,
            node,
            &VolumeTask::Reload { group: found.group.uuid.to_string() },
        );
    }

    fn finish_command(&mut self, cluster: &mut ClusterSim, node: NodeId, command: &mut Command) {
        command.step = CommandStep::Unlocks;
        let seqno = command.next.as_ref().filter(|_| command.is_committed).map(|next| next.seqno.into());

        for (at, lock) in command.locks.clone().into_iter().enumerate().rev() {
            self.unlock(cluster, node, lock, seqno.filter(|_| at == 0));
        }
    }

    /// Checks that every node that can still write has tables that match the on-disk metadata.
    fn check_tables_current(&self, cluster: &ClusterSim, command: &Command) -> Result<(), Failure> {
        let group = &self.disks.read().group;
        if command.next.as_ref().is_some_and(|next| next.seqno < group.seqno) {
            // The command's node was paused before reading the replies, and was fenced. The disks hold a later change that is yet
            // to be announced.
            return Ok(());
        }

        for (node, live) in &self.nodes {
            if live.active_incarnation.as_ref().is_none_or(|incarnation| cluster.devices.refuses(incarnation))
            {
                continue;
            }
            for (volume, table) in &live.engine.tables {
                let now = group.lvs.iter().find(|lv| lv.uuid == *volume).map(extents);
                if now.as_ref() != Some(table) {
                    let seqno = group.seqno;
                    fail!("the change to seqno {seqno} succeeded, but node {node} has stale tables");
                }
            }
        }

        Ok(())
    }
}
