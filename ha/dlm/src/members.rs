//! Who is in a lockspace, and what is on its way to and from each.

use std::collections::{BTreeMap, VecDeque};

use base::{Life, NODES_MAX, NodeId};

use crate::wire::{self, BadFrame, Message};

/// Lives of nodes that may have locks: members, and those of before that are not harmless yet.
pub(crate) const LIVES_MAX: usize = 64;
const _: () = assert!(LIVES_MAX > 2 * NODES_MAX && LIVES_MAX <= u64::BITS as usize);
/// Bytes from one node that wait until this one has heard what it had heard.
pub const AHEAD_BYTES_MAX: usize = 64 * 1024 * 1024;

/// One that may have locks.
#[derive(Clone, Debug)]
pub(crate) struct Member {
    pub node: NodeId,
    /// Which life it was that was lost.
    pub life: Option<Life>,
    pub is_lost: bool,
    /// It knows who is master of what. Nobody has to do with it before.
    pub knows: bool,
    /// It is about to leave, and takes no families.
    pub leaves: bool,
    /// Its last question.
    pub asked: u64,
}

impl Member {
    pub fn new(node: NodeId) -> Member {
        Member { node, life: None, is_lost: false, knows: false, leaves: false, asked: 0 }
    }
}

/// The way to and from a node.
#[derive(Debug, Default)]
pub(crate) struct Link {
    /// Since which epoch the two talk. What was written before is not heard.
    pub since: Option<u64>,
    /// Something was lost since.
    pub is_broken: bool,
    out: VecDeque<Vec<u8>>,
    /// The epoch of the last frame.
    last: u64,
    /// What came too early, and whether nothing was lost before it.
    ahead: VecDeque<(bool, Vec<u8>)>,
    ahead_bytes: usize,
}

impl Link {
    /// Begins to talk, or does so anew.
    pub fn open(&mut self, epoch: u64) {
        (self.since, self.is_broken) = (Some(epoch), false);
        self.out.clear();
    }

    /// Nothing goes and nothing is heard. What was kept may be for the next stay: who sent it may have heard of that before.
    pub fn close(&mut self) {
        self.since = None;
        self.out.clear();
    }

    pub fn send(&mut self, (lockspace, epoch): (u32, u64), message: &Message<'_>) {
        if self.since.is_none() || self.is_broken {
            return;
        }
        let is_full = self.out.back().is_none_or(|frame| frame.len() >= wire::FRAME_BYTES);
        if is_full || self.last != epoch {
            self.out.push_back(wire::head(lockspace, epoch));
            self.last = epoch;
        }
        if let Some(frame) = self.out.back_mut() {
            wire::append(frame, message);
        }
    }

    pub fn take(&mut self) -> Option<Vec<u8>> {
        self.out.pop_front()
    }

    /// The connection ended: what came over it counts, and what comes over the next one does not, until both begin anew.
    pub fn end(&mut self) {
        self.out.clear();
        self.is_broken = self.since.is_some();
    }

    /// Whether that is heard which comes now, and was written then.
    pub fn hears(&self, epoch: u64) -> bool {
        !self.is_broken && self.has_met(epoch)
    }

    /// Whether the two have talked since then.
    pub fn has_met(&self, epoch: u64) -> bool {
        self.since.is_some_and(|since| since <= epoch)
    }

    pub fn is_ahead(&self) -> bool {
        !self.ahead.is_empty()
    }

    /// Keeps what cannot be understood yet.
    pub fn keep(&mut self, frame: &[u8]) -> Result<(), BadFrame> {
        if self.ahead_bytes + frame.len() > AHEAD_BYTES_MAX {
            return Err(BadFrame::Ahead(self.ahead_bytes));
        }
        self.ahead_bytes += frame.len();
        self.ahead.push_back((!self.is_broken, frame.to_vec()));
        Ok(())
    }

    /// The next frame that can be, now that this node has come to `epoch`.
    pub fn take_ahead(&mut self, epoch: u64) -> Option<Vec<u8>> {
        loop {
            let (_, first) = self.ahead.front()?;
            if wire::epoch(first).is_ok_and(|said| said > epoch) {
                return None;
            }
            let (is_whole, frame) = self.ahead.pop_front()?;
            self.ahead_bytes -= frame.len();
            let counts = is_whole || !self.is_broken;
            if counts && wire::epoch(&frame).is_ok_and(|said| self.has_met(said)) {
                return Some(frame);
            }
        }
    }
}

/// All of them. The first one is this node.
#[derive(Debug)]
pub(crate) struct Members {
    pub all: Vec<Option<Member>>,
    pub links: BTreeMap<NodeId, Link>,
}

impl Members {
    pub fn new(me: NodeId) -> Members {
        Members { all: vec![Some(Member::new(me))], links: BTreeMap::new() }
    }

    pub fn get(&self, who: u8) -> Option<&Member> {
        self.all.get(usize::from(who))?.as_ref()
    }

    /// With their numbers.
    pub fn iter(&self) -> impl Iterator<Item = (u8, &Member)> {
        self.all.iter().enumerate().filter_map(|(who, member)| Some((who as u8, member.as_ref()?)))
    }

    /// The present life of a node.
    pub fn find(&self, node: NodeId) -> Option<u8> {
        self.iter().find(|(_, m)| m.node == node && !m.is_lost).map(|(who, _)| who)
    }

    pub fn find_mut(&mut self, node: NodeId) -> Option<&mut Member> {
        self.all.iter_mut().flatten().find(|m| m.node == node && !m.is_lost)
    }

    /// Another life. None: there are too many, which the cluster's own limit excludes.
    pub fn add(&mut self, member: Member) -> Option<u8> {
        let free = self.all.iter().position(Option::is_none).unwrap_or(self.all.len());
        if free >= LIVES_MAX {
            return None;
        }
        if free == self.all.len() {
            self.all.push(None);
        }
        self.all[free] = Some(member);
        Some(free as u8)
    }

    /// Present members that know who is master of what, by node.
    pub fn knowing(&self) -> Vec<NodeId> {
        let mut all: Vec<NodeId> =
            self.iter().filter(|(_, m)| m.knows && !m.is_lost).map(|(_, m)| m.node).collect();
        all.sort();
        all
    }

    /// Those of them that may be masters: who stays, if anybody does.
    pub fn lasting(&self) -> Vec<NodeId> {
        let mut all = self.knowing();
        let leaves = |id: &NodeId| self.iter().any(|(_, m)| m.node == *id && !m.is_lost && m.leaves);
        if !all.iter().all(leaves) {
            all.retain(|id| !leaves(id));
        }
        all
    }

    /// A bit for each of those.
    pub fn bits(&self, which: impl Fn(&Member) -> bool) -> u64 {
        self.iter().filter(|(_, m)| which(m)).fold(0, |bits, (who, _)| bits | 1 << who)
    }

    pub fn link(&mut self, node: NodeId) -> &mut Link {
        self.links.entry(node).or_default()
    }
}
