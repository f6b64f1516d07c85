//! Decides how a starting node treats the nodes that it does not find.
//!
//! This node waits longer for nodes that were shut down gracefully, or that were still running when it left, because they are probably
//! just slow to start. It cannot assume that they are down, because they may have run without this node in the meantime.
//!
//! If one node of a `two_node` cluster starts alone, its peer may be off, or may be cut off and quorate. The node therefore
//! fences its peer first, as RHCS does. It uses only power fencing, because storage fencing would leave the peer quorate. Two
//! nodes that start without hearing each other must not fence each other simultaneously, and a node that returns after being
//! fenced must not fence the survivor. Each node's last known state decides:
//!
//! | the node's last incarnation ended | the node then |
//! |---|---|
//! | alone and quorate | fences its peer, which had been fenced or had left |
//! | together with its peer | fences its peer after a delay, the higher node later than the lower one |
//! | after it had lost its peer, without having fenced it | waits, because the peer has probably continued |
//! | before it ever had quorum | waits, because the peer's setup may not be finished |
//!
//! A waiting node continues when its peer joins, or when an operator confirms that the peer is off (`fence_ack_manual`). If the
//! nodes keep fencing each other anyway because the network stays partitioned, each waits longer after every unclean shutdown.

use std::collections::BTreeSet;
use std::time::Duration;

use base::cluster::View;
use base::{Incarnation, NodeId};
use ha_conf::ClusterConf;
use serde::{Deserialize, Serialize};

use crate::fence::LoneStartPolicy;

/// The head start that decides which node fences first. A node that was alone goes before one that was not, and the lower node goes
/// before the higher one. The head start exceeds the difference in boot time between hosts that are powered on together.
const HEAD_START: Duration = Duration::from_secs(20);
/// The minimum and maximum backoff. The backoff starts at the minimum after the second unclean shutdown in a row, and doubles with
/// each further unclean shutdown.
const RESTART_BACKOFF_RANGE: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(3600));

/// The last state that a node of a two-node cluster saw.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LastPeerState {
    /// The node was never quorate.
    #[default]
    #[serde(rename = "nothing")]
    NeverQuorate,
    /// Both nodes were in a quorate view.
    Both,
    /// The node was alone and quorate.
    Alone,
    /// The peer was lost and had not been fenced yet.
    #[serde(rename = "feud")]
    Race,
}

impl LastPeerState {
    /// Returns the state that node `me` sees in `view`, or `None` if the view says nothing new.
    pub(crate) fn of(view: &View, me: NodeId, quorate: bool, has_lost_peer: bool) -> Option<LastPeerState> {
        match (quorate, view.active().all(|id| id == me)) {
            (true, false) => Some(LastPeerState::Both),
            (true, true) => Some(LastPeerState::Alone),
            (false, _) => has_lost_peer.then_some(LastPeerState::Race),
        }
    }
}

/// The information that is persisted for the node's next start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartupRecord {
    /// The last state that the node saw.
    pub last: LastPeerState,
    /// The number of consecutive incarnations that ended uncleanly while the node was alone. The current incarnation is counted as if
    /// it crashed now.
    #[serde(rename = "falls")]
    pub unclean_shutdowns: u32,
    /// The nodes that have not shared a view with this node since either they or this node left cleanly.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[serde(rename = "parted")]
    pub separated_cleanly: BTreeSet<NodeId>,
    /// An incarnation number that a peer saw before this node was reinstalled. The next start must use a higher one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_incarnation: Option<u64>,
}

impl StartupRecord {
    /// Returns how long a starting node waits, in addition to the usual delay, before it fences its peer. With `None`, it waits
    /// until the peer joins or an operator confirms that it is off.
    pub(crate) fn max_wait(&self, is_lower: bool) -> Option<Duration> {
        let backoff = RESTART_BACKOFF_RANGE.0 * 2u32.pow(self.unclean_shutdowns.saturating_sub(2).min(10));
        let backoff =
            if self.unclean_shutdowns < 2 { Duration::ZERO } else { backoff.min(RESTART_BACKOFF_RANGE.1) };

        match self.last {
            LastPeerState::NeverQuorate | LastPeerState::Race => None,
            LastPeerState::Alone => Some(backoff),
            LastPeerState::Both if is_lower => Some(HEAD_START),
            LastPeerState::Both => Some(HEAD_START * 2),
        }
    }
}

/// The startup records of the previous incarnation and of this one.
#[derive(Clone, Debug)]
pub(crate) struct StartupState {
    previous: StartupRecord,
    current: StartupRecord,
    /// The number of consecutive unclean shutdowns before this incarnation.
    unclean_shutdowns: u32,
    /// Whether the node has not been in a quorate view since it started.
    is_starting: bool,
}

impl StartupState {
    pub fn new(previous: StartupRecord) -> StartupState {
        let unclean_shutdowns =
            if previous.last == LastPeerState::Alone { previous.unclean_shutdowns } else { 0 };
        StartupState { current: previous.clone(), previous, unclean_shutdowns, is_starting: true }
    }

    /// See [`StartupRecord::max_wait`]. A node that has discarded its state gets `None`, because it was fenced and its peer has continued.
    fn max_wait(&self, is_lower: bool) -> Option<Duration> {
        self.previous.max_wait(is_lower).filter(|_| self.is_starting)
    }

    /// Returns the policy for fencing a peer that this node has not heard from since startup. Applies to two-node clusters.
    pub fn lone_start_policy(&self, me: NodeId, conf: &ClusterConf) -> LoneStartPolicy {
        let waits_for_all = conf.cman.wait_for_all == Some(true);
        let is_lower = conf.nodes.iter().all(|n| n.id >= me);
        LoneStartPolicy { max_wait: self.max_wait(is_lower).filter(|_| !waits_for_all) }
    }

    /// Records the peer's state in a new view. Returns the record to persist, if it has changed.
    pub fn record_peer_state(&mut self, last: Option<LastPeerState>) -> Option<StartupRecord> {
        let last = last?;
        self.is_starting = false;

        if last == LastPeerState::Both {
            self.unclean_shutdowns = 0;
        }

        let unclean_shutdowns =
            if last == LastPeerState::Alone { self.unclean_shutdowns.saturating_add(1) } else { 0 };
        self.update_record(StartupRecord { last, unclean_shutdowns, ..self.current.clone() })
    }

    /// Records that nodes have joined or left.
    pub fn record_view(&mut self, view: &View) -> Option<StartupRecord> {
        let mut record = self.current.clone();
        record.separated_cleanly.extend(&view.left_cleanly);
        record.separated_cleanly.retain(|id| view.member(*id).is_none());
        self.update_record(record)
    }

    /// Records that a missing node was fenced, so it was not just slow.
    pub fn record_fenced(&mut self, node: NodeId) -> Option<StartupRecord> {
        let mut record = self.current.clone();
        record.separated_cleanly.remove(&node);
        self.update_record(record)
    }

    /// See [`StartupRecord::used_incarnation`].
    pub fn record_used_incarnation(&mut self, latest: Incarnation) -> Option<StartupRecord> {
        let used_incarnation = self.current.used_incarnation.max(Some(latest.0));
        self.update_record(StartupRecord { used_incarnation, ..self.current.clone() })
    }

    /// Records that this node is leaving `others` cleanly.
    pub fn record_clean_leave(&mut self, others: impl IntoIterator<Item = NodeId>) -> Option<StartupRecord> {
        let mut record = StartupRecord { unclean_shutdowns: 0, ..self.current.clone() };
        record.separated_cleanly.extend(others);
        self.update_record(record)
    }

    fn update_record(&mut self, record: StartupRecord) -> Option<StartupRecord> {
        (std::mem::replace(&mut self.current, record.clone()) != record).then_some(record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: Duration = Duration::from_secs(1);

    fn simulate_incarnation(
        previous: &StartupRecord,
        peer_states: &[LastPeerState],
        leaves: bool,
    ) -> StartupRecord {
        let mut state = StartupState::new(previous.clone());
        for last in peer_states {
            state.record_peer_state(Some(*last));
        }

        if leaves {
            state.record_clean_leave([]);
        }

        state.current
    }

    #[test]
    fn startup_wait_depends_on_last_peer_state() {
        let never = StartupRecord::default();
        assert_eq!(never.max_wait(true), None);

        let both = simulate_incarnation(&never, &[LastPeerState::Both], false);
        assert_eq!([true, false].map(|lower| both.max_wait(lower)), [Some(20 * S), Some(40 * S)]);
        assert_eq!(simulate_incarnation(&both, &[LastPeerState::Race], false).max_wait(true), None);
        assert_eq!(simulate_incarnation(&both, &[LastPeerState::Race], true).max_wait(true), None);

        let alone = simulate_incarnation(
            &both,
            &[LastPeerState::Both, LastPeerState::Race, LastPeerState::Alone],
            false,
        );

        assert_eq!(alone.max_wait(false), Some(Duration::ZERO));

        // The node restarts repeatedly, and is alone each time.
        let mut record = alone;
        let backoffs = [60, 120, 240, 480, 960, 1920, 3600, 3600];
        for seconds in backoffs {
            record = simulate_incarnation(&record, &[LastPeerState::Alone], false);
            assert_eq!(record.max_wait(true), Some(seconds * S));
        }

        assert_eq!(
            simulate_incarnation(&record, &[LastPeerState::Alone], true).max_wait(true),
            Some(Duration::ZERO),
            "a clean shutdown resets the backoff"
        );
        assert_eq!(
            simulate_incarnation(&record, &[LastPeerState::Both, LastPeerState::Alone], false)
                .unclean_shutdowns,
            1
        );
    }

    #[test]
    fn startup_fencing_is_disabled_after_a_view_with_the_peer() {
        let mut state =
            StartupState::new(StartupRecord { last: LastPeerState::Alone, ..StartupRecord::default() });
        assert!(state.max_wait(true).is_some());
        assert_eq!(state.record_peer_state(None), None);
        assert!(state.max_wait(true).is_some());
        assert_eq!(
            state.record_peer_state(Some(LastPeerState::Both)),
            Some(StartupRecord { last: LastPeerState::Both, ..StartupRecord::default() })
        );
        assert_eq!(state.record_peer_state(Some(LastPeerState::Both)), None);
        assert_eq!(state.max_wait(true), None);
    }
}
