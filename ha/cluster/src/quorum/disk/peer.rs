//! Interprets the other nodes' slots.

use std::time::Duration;

use base::{Mono, NodeId};
use ha_conf::qdisk::{BlockError, ElectionMessage, SlotLiveness, SlotState, StatusBlock, slot_liveness};

/// A slot flag: this node's partition would be inquorate even with the disk's votes. qdiskd has no such flag.
pub(super) const INQUORATE_WITH_DISK: u16 = 8;
/// A slot flag: the node was the master a moment ago. qdiskd has no such flag.
pub(super) const WAS_MASTER: u16 = 16;
/// If [`WAS_MASTER`] is set, the flags from this bit upwards hold the handover time, in units of [`HANDOVER_STEP`]. That is how
/// long the node's partition may continue without it.
const HANDOVER_SHIFT: u32 = 5;
const HANDOVER_STEP: Duration = Duration::from_millis(500);
/// The longest time for which a master's partition may continue without it.
const HANDOVER_MAX: Duration = Duration::from_secs(600);

/// Returns the flags of a node that was the master a moment ago. Its term may have been too short for others to see.
pub(super) fn was_master_flags(handover: Duration) -> u16 {
    let steps = handover.min(HANDOVER_MAX).as_millis().div_ceil(HANDOVER_STEP.as_millis());
    WAS_MASTER | u16::try_from(steps).unwrap_or_default() << HANDOVER_SHIFT
}

/// A change in a node's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeerChange {
    Up,
    /// The node has stopped writing.
    TimedOut,
    /// The node has announced its shutdown.
    Shutdown,
    /// Another node has written an eviction notice for it.
    Evicted,
    Master,
}

/// What the reads so far have shown about another node's slot.
#[derive(Clone, Debug)]
pub(super) struct PeerSlot {
    pub node: NodeId,
    /// The newest status that the node wrote itself.
    pub last: Option<StatusBlock>,
    /// Whether the slot is torn or was written by another node, so that the node's current status is unknown.
    is_status_unknown: bool,
    /// The end time of the read that first showed the latest write. The write itself began before this time.
    changed_at: Mono,
    /// Whether there has been no new write for longer than any claim lasts.
    is_stale: bool,
    /// The number of new writes seen from the current incarnation.
    writes_seen: u32,
    /// Whether enough writes have been seen for the node to count as up.
    pub up: bool,
    /// Set if the incarnation that wrote last is proven fenced. The value becomes true once a read has completed since the fence. That
    /// read has shown the incarnation's final write.
    fenced: Option<bool>,
    /// Whether the slot holds an eviction notice.
    evicted: bool,
    /// Whether this node has scheduled an eviction notice for the slot.
    is_eviction_requested: bool,
    /// Whether the node's `WAS_MASTER` flag first appeared in the latest read.
    pub just_resigned: bool,
}

impl PeerSlot {
    /// Creates the state before any slot has been processed. `now` is the end of the first read.
    pub fn new(node: NodeId, now: Mono) -> PeerSlot {
        PeerSlot {
            node,
            last: None,
            is_status_unknown: true,
            changed_at: now,
            is_stale: false,
            writes_seen: 0,
            up: false,
            fenced: None,
            evicted: false,
            is_eviction_requested: false,
            just_resigned: false,
        }
    }

    /// Processes the slot from a read that ran from `began` to `ended`. A claim lasts for less than `claim_timeout`. If the node is
    /// proven fenced, its claim ends unless it is rewritten within `fenced_timeout`.
    pub fn read(
        &mut self,
        (began, ended): (Mono, Mono),
        slot: &Result<StatusBlock, BlockError>,
        (claim_timeout, fenced_timeout): (Duration, Duration),
        tko_up: u32,
    ) -> Option<PeerChange> {
        let previous = self.last.as_ref();
        let own_status = slot.as_ref().ok().filter(|s| s.updated_by == s.node || s.updated_by == NodeId(0));
        self.is_status_unknown = own_status.is_none();

        let evicted = slot.as_ref().is_ok_and(|s| s.state == SlotState::Evicted && own_status.is_none());
        let liveness = own_status
            .map_or(SlotLiveness::NoHeartbeat, |status| slot_liveness(previous, &Ok(status.clone())));
        let was_recent_master = |s: &StatusBlock| s.flags & WAS_MASTER != 0;

        self.just_resigned = liveness != SlotLiveness::NoHeartbeat
            && own_status.is_some_and(was_recent_master)
            && !previous.is_some_and(was_recent_master);

        // A node that keeps writing was only fenced from some storage, and keeps its claims until it releases them.
        self.fenced =
            self.fenced.filter(|shown| liveness == SlotLiveness::NoHeartbeat || !shown).map(|_| true);

        if liveness != SlotLiveness::NoHeartbeat {
            let previous_state = previous.map_or(SlotState::None, |s| s.state);
            self.writes_seen =
                if liveness == SlotLiveness::New { 0 } else { self.writes_seen.saturating_add(1) };
            self.changed_at = ended;
            self.is_stale = false;
            self.evicted = false;
            self.is_eviction_requested = false;
            self.last = own_status.cloned();
            return self.handle_new_write(liveness, previous_state, tko_up);
        }

        // The read began after all claims in the node's last write had expired, and showed nothing new.
        let claim_timeout = if self.fenced.is_some() { fenced_timeout } else { claim_timeout };
        if !self.is_stale && began >= self.changed_at + claim_timeout {
            self.is_stale = true;
            let was_up = std::mem::take(&mut self.up);
            return was_up.then_some(PeerChange::TimedOut);
        }

        (evicted && !std::mem::replace(&mut self.evicted, true)).then_some(PeerChange::Evicted)
    }

    fn handle_new_write(
        &mut self,
        liveness: SlotLiveness,
        previous_state: SlotState,
        tko_up: u32,
    ) -> Option<PeerChange> {
        let state = self.state();
        if self.up && (liveness == SlotLiveness::New || state == SlotState::None) {
            self.up = false;
            return Some(PeerChange::Shutdown);
        }

        if !self.up && self.writes_seen >= tko_up && state >= SlotState::Initializing {
            self.up = true;
            return Some(if state == SlotState::Master { PeerChange::Master } else { PeerChange::Up });
        }

        (self.up && state == SlotState::Master && previous_state != SlotState::Master)
            .then_some(PeerChange::Master)
    }

    fn state(&self) -> SlotState {
        self.last.as_ref().map_or(SlotState::None, |s| s.state)
    }

    /// Records that an incarnation of the node is fenced. `None` means the one that wrote last.
    pub fn record_fenced(&mut self, incarnation: Option<u64>) {
        let written = self.last.as_ref().map(|s| s.incarnation);
        if written.is_some_and(|written| incarnation.is_none_or(|last| written <= last)) {
            self.fenced = Some(false);
        }
    }

    /// Whether the node is proven fenced and has not written since.
    pub fn is_proven_fenced(&self) -> bool {
        self.fenced.is_some()
    }

    /// Returns the node's claim if the node may be the master or may be about to become the master. While there is such a claim, no
    /// other node may be the master.
    pub fn claims(&self) -> Option<DiskClaim> {
        match &self.last {
            _ if self.is_stale => None,
            _ if self.is_status_unknown => Some(DiskClaim::Unreadable),
            Some(s) if s.state == SlotState::Master => Some(DiskClaim::Master),
            Some(s) if s.message == ElectionMessage::Bid => Some(DiskClaim::Bid),
            _ => None,
        }
    }

    /// Returns the handover time that a master publishes: how long its partition may continue after losing the master.
    pub fn handover(&self) -> Duration {
        let handover_ms = self.last.as_ref().map_or(0, |s| s.argument);
        Duration::from_millis(handover_ms.into()).min(HANDOVER_MAX)
    }

    /// Returns the handover time of a node that has just resigned as master. Returns `None` if its slot has none.
    pub fn last_handover(&self) -> Option<Duration> {
        let flags = self.last.as_ref().filter(|_| self.just_resigned)?.flags;
        Some(HANDOVER_STEP * u32::from(flags >> HANDOVER_SHIFT)).filter(|time| !time.is_zero())
    }

    /// Whether the node is running, and its partition would be quorate with the disk's votes.
    pub fn is_candidate(&self) -> bool {
        let is_eligible =
            |s: &StatusBlock| s.state >= SlotState::Running && s.flags & INQUORATE_WITH_DISK == 0;
        self.up && !self.is_stale && self.last.as_ref().is_some_and(is_eligible)
    }

    /// Whether the peer's slot says that it is running, but the peer has been silent for too long. The local node's own I/O has been
    /// working from time `since` onwards.
    pub fn is_overdue(&self, since: Mono, now: Mono, claim_timeout: Duration) -> bool {
        let stopped_writing = self.is_stale && self.state() >= SlotState::Initializing;
        stopped_writing && !self.evicted && !self.is_eviction_requested && now >= since + claim_timeout
    }

    /// Marks the node for an eviction notice. Returns its ID and the incarnation that wrote last.
    pub fn mark_for_eviction(&mut self) -> (NodeId, Option<u64>) {
        self.is_eviction_requested = true;
        (self.node, self.last.as_ref().map(|s| s.incarnation))
    }

    /// Returns the node's vote on this node's bid with the number `sequence`.
    pub fn vote(&self, me: NodeId, sequence: u16) -> Option<bool> {
        let status = self.last.as_ref().filter(|s| s.argument == me.0 && s.sequence == sequence)?;
        match status.message {
            ElectionMessage::Ack => Some(true),
            ElectionMessage::Nack => Some(false),
            _ => None,
        }
    }
}

/// Another node's claim on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DiskClaim {
    /// The node is the master.
    Master,
    /// The node is bidding.
    Bid,
    /// The node's slot cannot be interpreted.
    Unreadable,
}
