//! The lockspaces of one node. They share its connections, and each has its own group.

use std::collections::BTreeMap;

use base::{Mono, NodeId};
use ha_cluster::node::group::GroupEvent;

use crate::lockspace::{Lockspace, LockspaceConfig};
use crate::types::{LockEvent, MembershipChange};
use crate::wire::{self, FrameError};

/// The maximum number of lockspaces per node.
pub const LOCKSPACES_MAX: usize = ha_cluster::node::group::GROUPS_MAX;
/// The maximum length of a lockspace's name in bytes.
pub const LOCKSPACE_BYTES_MAX: usize = 64;

const GROUP_PREFIX: &str = "dlm:ls:";

/// The name of a lockspace's group.
pub fn group_name(lockspace: &str) -> String {
    [GROUP_PREFIX, lockspace].concat()
}

/// The ID of a lockspace as `dlm_tool ls` shows it: the CRC-32 of its group's name, including the terminating NUL.
pub fn lockspace_id(lockspace: &str) -> u32 {
    ![GROUP_PREFIX, lockspace, "\0"].iter().fold(!0, |sum, part| base::crc32::extend(sum, part.as_bytes()))
}

/// The reason why a node cannot join a lockspace.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LockspaceJoinError {
    /// The name is empty or too long.
    #[error("invalid lockspace name {0:?}: expected 1 to {LOCKSPACE_BYTES_MAX} bytes")]
    Name(String),
    /// The node has already joined this lockspace, or another one with the same ID.
    #[error("this node has already joined lockspace {0}")]
    Joined(String),
    /// The node already has [`LOCKSPACES_MAX`] lockspaces.
    #[error("this node has reached the limit of {LOCKSPACES_MAX} lockspaces")]
    TooManyLockspaces,
}

/// All lockspaces of one node. Routes frames and group events to them.
#[derive(Debug)]
pub struct Dlm {
    me: NodeId,
    all: BTreeMap<u32, (String, Lockspace)>,
    /// Keeps new lock IDs distinct from those of removed lockspaces, because users may still pass in the old IDs.
    first_generation: u32,
}

impl Dlm {
    /// Creates a lock manager without any lockspace.
    pub fn new(me: NodeId) -> Dlm {
        Dlm { me, all: BTreeMap::new(), first_generation: 0 }
    }

    /// Adds a lockspace. It is usable after [`LockEvent::Joined`], which follows from the events of its group. For `tail`, see
    /// [`LockspaceConfig::tail`].
    pub fn join(&mut self, name: &str, tail: u8) -> Result<(), LockspaceJoinError> {
        if name.is_empty() || name.len() > LOCKSPACE_BYTES_MAX {
            return Err(LockspaceJoinError::Name(name.to_owned()));
        }

        let id = lockspace_id(name);
        if let Some((existing, _)) = self.all.get(&id) {
            return Err(LockspaceJoinError::Joined(existing.clone()));
        }
        if self.all.len() >= LOCKSPACES_MAX {
            return Err(LockspaceJoinError::TooManyLockspaces);
        }

        let mut space = Lockspace::new(LockspaceConfig { me: self.me, id, tail });
        space.core.first_generation = self.first_generation;
        self.all.insert(id, (name.to_owned(), space));
        Ok(())
    }

    /// Removes a lockspace, because this node is leaving its group or never joined it.
    pub fn remove_lockspace(&mut self, name: &str) {
        if let Some((_, space)) = self.all.remove(&lockspace_id(name)) {
            self.first_generation = self.first_generation.max(space.core.unused_generation());
        }
    }

    /// The lockspace with this name, for making lock requests.
    pub fn lockspace(&mut self, name: &str) -> Option<&mut Lockspace> {
        self.all.get_mut(&lockspace_id(name)).map(|(_, space)| space)
    }

    /// Each lockspace's name, ID and last membership change, for `dlm_tool ls`.
    pub fn list(&self) -> Vec<(&str, u32, MembershipChange)> {
        self.all.iter().map(|(id, (name, space))| (name.as_str(), *id, space.change())).collect()
    }

    /// Handles an event of a lockspace's group.
    pub fn handle_group_event(&mut self, now: Mono, group: &str, event: &GroupEvent) {
        let mut all = self.all.values_mut();
        if let Some((_, space)) = all.find(|(name, _)| group.strip_prefix(GROUP_PREFIX) == Some(name)) {
            space.handle_group_event(now, event);
        }
    }

    /// Sets the time at which this node's lease expires.
    pub fn handle_lease(&mut self, now: Mono, until: Mono) {
        for (_, space) in self.all.values_mut() {
            space.handle_lease(now, until);
        }
    }

    /// Handles the next frame from a member. After an error, the caller must close the connection to that member.
    pub fn handle_frame(&mut self, now: Mono, from: NodeId, frame: &[u8]) -> Result<(), FrameError> {
        let (id, _) = wire::peek_frame_header(frame)?;
        // A frame for a lockspace that this node has left needs no reply.
        self.all.get_mut(&id).map_or(Ok(()), |(_, space)| space.handle_frame(now, from, frame))
    }

    /// Whether more frames from a node can be accepted. While this is false, its connection is not read.
    pub fn can_accept_frames(&self, from: NodeId) -> bool {
        self.all.values().all(|(_, space)| space.can_accept_frames(from))
    }

    /// Handles the end of the connection to a node.
    pub fn handle_connection_closed(&mut self, now: Mono, peer: NodeId) {
        for (_, space) in self.all.values_mut() {
            space.handle_connection_closed(now, peer);
        }
    }

    /// When to call [`Dlm::tick`].
    pub fn next_deadline(&self) -> Mono {
        self.all.values().map(|(_, space)| space.next_deadline()).min().unwrap_or(Mono::NEVER)
    }

    /// Handles expired timers.
    pub fn tick(&mut self, now: Mono) {
        for (_, space) in self.all.values_mut() {
            space.tick(now);
        }
    }

    /// The next frame to send, with its recipient.
    pub fn poll_frame(&mut self) -> Option<(NodeId, Vec<u8>)> {
        self.all.values_mut().find_map(|(_, space)| space.poll_frame())
    }

    /// The next message to broadcast, with its group.
    pub fn poll_broadcast(&mut self) -> Option<(String, Vec<u8>)> {
        self.all.values_mut().find_map(|(name, space)| Some((group_name(name), space.poll_broadcast()?)))
    }

    /// The next event for users, with its lockspace.
    pub fn poll_event(&mut self) -> Option<(&str, LockEvent)> {
        self.all.values_mut().find_map(|(name, space)| Some((name.as_str(), space.poll_event()?)))
    }
}

#[cfg(test)]
mod tests {
    use base::{Epoch, Incarnation, NodeIncarnation};
    use ha_cluster::node::group::GroupMembers;

    use super::*;
    use crate::{Flags, LockReply, LockRequest, LockStatus, Mode};

    const NOW: Mono = Mono::from_nanos(5);

    #[test]
    fn lockspace_id_matches_dlm_tool() {
        assert_eq!(lockspace_id("lvm_global"), 0x12aa_bd2d);
    }

    #[test]
    fn lock_ids_of_a_lost_lockspace_are_not_reused() {
        let mut dlm = Dlm::new(NodeId(1));
        let node = NodeId(1);
        let own_incarnation =
            NodeIncarnation { cluster: "c".into(), node, incarnation: Incarnation(1), epoch: Epoch(1) };
        let request = LockRequest { name: b"r", mode: Mode::Ex, flags: Flags::NOQUEUE, pid: 1, token: 1 };
        let mut lost = Vec::new();

        for position in 1..4 {
            dlm.join("a", 0).unwrap();
            let members = GroupMembers {
                position,
                all: vec![node],
                joined: vec![own_incarnation.clone()],
                ..GroupMembers::default()
            };

            dlm.handle_group_event(NOW, &group_name("a"), &GroupEvent::Members(members));
            dlm.handle_group_event(
                NOW,
                &group_name("a"),
                &GroupEvent::Active { incarnation: own_incarnation.clone(), epoch: Epoch(1) },
            );

            dlm.handle_lease(NOW, Mono::NEVER);
            let space = dlm.lockspace("a").unwrap();
            let Ok(LockReply::Done(done)) = space.lock(NOW, &request) else { panic!("not granted") };
            assert!(space.has(done.lock) && !lost.iter().any(|&lock| space.has(lock)));

            lost.push(done.lock);
            dlm.remove_lockspace("a");
        }
    }

    #[test]
    fn lockspaces_are_independent() {
        let mut dlm = Dlm::new(NodeId(1));
        let own_incarnation = NodeIncarnation {
            cluster: "c".into(),
            node: NodeId(1),
            incarnation: Incarnation(1),
            epoch: Epoch(1),
        };

        for name in ["a", "b"] {
            dlm.join(name, 0).unwrap();
            assert_eq!(dlm.join(name, 0), Err(LockspaceJoinError::Joined(name.into())));

            let position = 1;
            let all = vec![NodeId(1)];
            let joined = vec![own_incarnation.clone()];
            let members = GroupMembers { position, all, joined, ..GroupMembers::default() };

            dlm.handle_group_event(NOW, &group_name(name), &GroupEvent::Members(members));
            assert_eq!(dlm.poll_event(), Some((name, LockEvent::Joined)));
        }

        let active = GroupEvent::Active { incarnation: own_incarnation, epoch: Epoch(1) };
        dlm.handle_group_event(NOW, &group_name("a"), &active);
        dlm.handle_group_event(NOW, &group_name("b"), &active);
        dlm.handle_lease(NOW, Mono::NEVER);

        let request = LockRequest { name: b"r", mode: Mode::Ex, flags: Flags::NOQUEUE, pid: 1, token: 1 };
        let mut try_lock = |name| match dlm.lockspace(name).map(|space| space.lock(NOW, &request)) {
            Some(Ok(LockReply::Done(done))) => done.status,
            other => panic!("{other:?}"),
        };

        assert_eq!(
            [try_lock("a"), try_lock("b"), try_lock("a")],
            [LockStatus::Granted, LockStatus::Granted, LockStatus::WouldBlock]
        );
        assert_eq!(dlm.list().len(), 2);

        dlm.remove_lockspace("a");
        assert!(dlm.lockspace("a").is_none() && dlm.lockspace("b").is_some());
    }
}
