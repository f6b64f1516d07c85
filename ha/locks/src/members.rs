//! The members of a lockspace, and the frames queued to and from each.

use std::collections::{BTreeMap, VecDeque};

use base::{NODES_MAX, NodeId, NodeIncarnation};

use crate::wire::{self, FrameError, Message};

/// The maximum number of incarnations that may hold locks: current members, and former members that are not fenced yet.
pub(crate) const INCARNATIONS_MAX: usize = 64;
const _: () = assert!(INCARNATIONS_MAX > 2 * NODES_MAX && INCARNATIONS_MAX <= u64::BITS as usize);
/// The maximum number of bytes buffered from a node that is in a later epoch than this one.
pub const EARLY_FRAME_BYTES_MAX: usize = 64 * 1024 * 1024;

/// An incarnation that may hold locks.
#[derive(Clone, Debug)]
pub(crate) struct Member {
    pub node: NodeId,
    /// The incarnation, if it has failed.
    pub incarnation: Option<NodeIncarnation>,
    pub has_failed: bool,
    /// The member knows the master of each shard. Until it does, other members exchange no frames with it and give it no shards.
    pub is_synced: bool,
    /// The member is about to leave, and takes no more shards.
    pub is_leaving: bool,
    /// The number of the member's last state request.
    pub last_state_request: u64,
}

impl Member {
    pub fn new(node: NodeId) -> Member {
        Member {
            node,
            incarnation: None,
            has_failed: false,
            is_synced: false,
            is_leaving: false,
            last_state_request: 0,
        }
    }
}

/// The ordered channel to and from one node.
#[derive(Debug, Default)]
pub(crate) struct PeerChannel {
    /// The epoch in which the link was opened. Frames from earlier epochs are ignored.
    pub since: Option<u64>,
    /// Frames may have been lost since the link was opened.
    pub is_broken: bool,
    outgoing: VecDeque<Vec<u8>>,
    /// The epoch of the last outgoing frame.
    last_epoch: u64,
    /// Frames from later epochs. The flag says whether the link was intact when the frame arrived.
    early_frames: VecDeque<(bool, Vec<u8>)>,
    early_frame_bytes: usize,
}

impl PeerChannel {
    /// Opens or reopens the link.
    pub fn open(&mut self, epoch: u64) {
        self.since = Some(epoch);
        self.is_broken = false;
        self.outgoing.clear();
    }

    /// Stops sending and receiving. Keeps the buffered incoming frames, because the peer may have sent them after it saw this node
    /// rejoin.
    pub fn close(&mut self) {
        self.since = None;
        self.outgoing.clear();
    }

    pub fn send(&mut self, (lockspace, epoch): (u32, u64), message: &Message<'_>) {
        if self.since.is_none() || self.is_broken {
            return;
        }

        let is_full = self.outgoing.back().is_none_or(|frame| frame.len() >= wire::FRAME_BYTES);
        if is_full || self.last_epoch != epoch {
            self.outgoing.push_back(wire::head(lockspace, epoch));
            self.last_epoch = epoch;
        }

        if let Some(frame) = self.outgoing.back_mut() {
            wire::append(frame, message);
        }
    }

    pub fn poll_frame(&mut self) -> Option<Vec<u8>> {
        self.outgoing.pop_front()
    }

    /// Records that the connection has ended. Frames received so far remain valid. Frames on the next connection are ignored
    /// until both sides reopen the link.
    pub fn handle_disconnect(&mut self) {
        self.outgoing.clear();
        self.is_broken = self.since.is_some();
    }

    /// Whether a frame that arrives now and was sent in `epoch` is accepted.
    pub fn accepts_epoch(&self, epoch: u64) -> bool {
        !self.is_broken && self.is_open_since(epoch)
    }

    /// Whether the link has been open since `epoch` or earlier.
    pub fn is_open_since(&self, epoch: u64) -> bool {
        self.since.is_some_and(|since| since <= epoch)
    }

    pub fn has_early_frames(&self) -> bool {
        !self.early_frames.is_empty()
    }

    /// Buffers a frame from a later epoch.
    pub fn buffer_early_frame(&mut self, frame: &[u8]) -> Result<(), FrameError> {
        if self.early_frame_bytes + frame.len() > EARLY_FRAME_BYTES_MAX {
            return Err(FrameError::EarlyFrameOverflow(self.early_frame_bytes));
        }

        self.early_frame_bytes += frame.len();
        self.early_frames.push_back((!self.is_broken, frame.to_vec()));
        Ok(())
    }

    /// The next buffered frame that can be processed now that this node has reached `epoch`.
    pub fn pop_early_frame(&mut self, epoch: u64) -> Option<Vec<u8>> {
        loop {
            let (_, first) = self.early_frames.front()?;
            if wire::epoch(first).is_ok_and(|frame_epoch| frame_epoch > epoch) {
                return None;
            }

            let (was_unbroken, frame) = self.early_frames.pop_front()?;
            self.early_frame_bytes -= frame.len();

            let is_accepted = was_unbroken || !self.is_broken;
            if is_accepted && wire::epoch(&frame).is_ok_and(|frame_epoch| self.is_open_since(frame_epoch)) {
                return Some(frame);
            }
        }
    }
}

/// All members. The first is this node.
#[derive(Debug)]
pub(crate) struct MemberTable {
    pub all: Vec<Option<Member>>,
    pub links: BTreeMap<NodeId, PeerChannel>,
}

impl MemberTable {
    pub fn new(me: NodeId) -> MemberTable {
        MemberTable { all: vec![Some(Member::new(me))], links: BTreeMap::new() }
    }

    pub fn get(&self, holder: u8) -> Option<&Member> {
        self.all.get(usize::from(holder))?.as_ref()
    }

    /// All members with their holder numbers.
    pub fn iter(&self) -> impl Iterator<Item = (u8, &Member)> {
        self.all.iter().enumerate().filter_map(|(holder, member)| Some((holder as u8, member.as_ref()?)))
    }

    /// The holder number of a node's current incarnation.
    pub fn find(&self, node: NodeId) -> Option<u8> {
        self.iter().find(|(_, m)| m.node == node && !m.has_failed).map(|(holder, _)| holder)
    }

    pub fn find_mut(&mut self, node: NodeId) -> Option<&mut Member> {
        self.all.iter_mut().flatten().find(|m| m.node == node && !m.has_failed)
    }

    /// Adds an incarnation. Returns `None` if there are too many, which the cluster's own limit prevents.
    pub fn add(&mut self, member: Member) -> Option<u8> {
        let free = self.all.iter().position(Option::is_none).unwrap_or(self.all.len());
        if free >= INCARNATIONS_MAX {
            return None;
        }

        if free == self.all.len() {
            self.all.push(None);
        }

        self.all[free] = Some(member);
        Some(free as u8)
    }

    /// The current members that know the shards' masters, sorted by node ID.
    pub fn synced_members(&self) -> Vec<NodeId> {
        let mut all: Vec<NodeId> =
            self.iter().filter(|(_, m)| m.is_synced && !m.has_failed).map(|(_, m)| m.node).collect();
        all.sort();
        all
    }

    /// The synced member with the lowest node ID, which acts on behalf of all.
    pub fn first_member(&self) -> Option<NodeId> {
        self.synced_members().first().copied()
    }

    /// The `synced_members` that may become masters: those that are not leaving, unless all are.
    pub fn eligible_masters(&self) -> Vec<NodeId> {
        let mut all = self.synced_members();
        let is_leaving =
            |id: &NodeId| self.iter().any(|(_, m)| m.node == *id && !m.has_failed && m.is_leaving);
        if !all.iter().all(is_leaving) {
            all.retain(|id| !is_leaving(id));
        }
        all
    }

    /// A bitmask of the members that `predicate` selects.
    pub fn holder_mask(&self, predicate: impl Fn(&Member) -> bool) -> u64 {
        self.iter().filter(|(_, m)| predicate(m)).fold(0, |bits, (holder, _)| bits | 1 << holder)
    }

    pub fn link(&mut self, node: NodeId) -> &mut PeerChannel {
        self.links.entry(node).or_default()
    }
}
