//! Tracks the incarnation that new sessions present to the storage, and the actions that must follow when it ends.
//!
//! ```text
//!                   ┌───────────── joins or rejoins the cluster: automatic sessions log in ─────────────┐
//!                   ▼                                                                                   │
//!   started ─▶  present  ──evicted, or rejected by the storage──▶  ended  ──sessions end, mounts get errors──▶ released
//! ```
//!
//! The incarnation is changed on the cluster thread, which must not block. A separate thread performs the [`EvictionAction`]s.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use base::{Epoch, NodeIncarnation, Root, lock};
use initiator_engine::api::{InitiatorError, InitiatorErrorKind};

use super::status::{EvictionRecord, SessionSummary};

/// The initial and maximum delay before a node rejoins if the storage rejects it repeatedly.
const REJOIN_DELAY_BOUNDS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// The delay is reset after this long without a rejection.
const BACKOFF_RESET_PERIOD: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
struct MembershipState {
    /// The incarnation that new sessions present. `None` if the node is not in a cluster or the incarnation has ended.
    present: Option<NodeIncarnation>,
    /// The last incarnation that ended.
    ended: Option<NodeIncarnation>,
    /// Why and when it ended.
    evicted: Option<EvictionRecord>,
    /// When the storage last rejected the node, and the resulting delay before rejoining.
    refused: Option<(Instant, Duration)>,
    /// Whether that rejection still has to be reported to the cluster.
    news: bool,
    /// The incarnation whose resources must be released, and the delay after the release.
    over: Option<(NodeIncarnation, Duration)>,
    /// Set if sessions must log in as the current incarnation: true for all automatic sessions, false for only those being
    /// retried.
    log_in: Option<bool>,
    stopped: bool,
}

/// Work for the eviction thread.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EvictionAction {
    /// Tell the cluster that the storage rejects this node.
    TellRefused,
    /// Release everything that this incarnation holds, wait for the delay, and then tell the cluster.
    GiveUp(NodeIncarnation, Duration),
    /// Log in as the current incarnation.
    LogIn {
        /// Whether to log in to all automatic sessions, or only to those that are being retried.
        all: bool,
    },
}

/// The node's current incarnation and its pending actions.
#[derive(Default)]
pub struct Membership {
    state: Mutex<MembershipState>,
    more: Condvar,
    join_listeners: Mutex<Vec<Box<dyn Fn() + Send>>>,
}

/// Whether this node is configured to be in a cluster.
pub fn is_configured(root: &Root) -> bool {
    root.join(ha_engine::CONF_PATH).exists()
}

/// Whether both belong to the same start of the same node, regardless of epoch.
fn is_same_node_start(a: &NodeIncarnation, b: &NodeIncarnation) -> bool {
    (&a.cluster, a.node, a.incarnation) == (&b.cluster, b.node, b.incarnation)
}

impl Membership {
    fn state(&self) -> MutexGuard<'_, MembershipState> {
        lock(&self.state)
    }

    /// The incarnation that a new session must present. Fails if the node was evicted and has not rejoined.
    pub fn for_session(&self) -> Result<Option<NodeIncarnation>, InitiatorError> {
        let state = self.state();
        match &state.evicted {
            Some(evicted) if state.present.is_none() && !evicted.back => {
                let message = format!(
                    "this node was evicted from its cluster, and logs in again once it is back ({})",
                    evicted.why
                );
                Err(InitiatorError { kind: InitiatorErrorKind::Login, message })
            }
            _ => Ok(state.present.clone()),
        }
    }

    /// Registers `came`, which is called whenever the node joins or starts to join its cluster. It must not block.
    pub fn follow(&self, came: impl Fn() + Send + 'static) {
        lock(&self.join_listeners).push(Box::new(came));
    }

    /// Records that the node has joined its cluster or, with epoch 0, is joining it.
    pub fn begin(&self, life: &NodeIncarnation) {
        self.note(life);
        lock(&self.join_listeners).iter().for_each(|came| came());
    }

    fn note(&self, life: &NodeIncarnation) {
        let mut state = self.state();
        let over = state.ended.as_ref().is_some_and(|last| life.is_covered_by(last));
        if over
            || state.present.as_ref().is_some_and(|p| is_same_node_start(p, life) && p.epoch >= life.epoch)
        {
            return;
        }
        state.present = Some(life.clone());
        if life.epoch == Epoch(0) {
            return;
        }
        let back = state.evicted.as_mut().filter(|f| !f.back);
        let all = back.is_some();
        if let Some(evicted) = back {
            tracing::warn!(
                "this node is back in its cluster, as {life}: its automatic sessions log in again"
            );
            evicted.back = true;
        }
        state.log_in = Some(all);
        self.more.notify_all();
    }

    /// Ends the current incarnation, because the other nodes continued without this one. `life` is the node's own current
    /// identity.
    pub fn end(&self, life: NodeIncarnation, why: &str) {
        let mut state = self.state();
        let news = state.present.is_some() || state.evicted.as_ref().is_none_or(|f| f.back);
        // A node that is evicted again while rejoining has nothing new to release, but must still report the release.
        let life = state.present.take().or_else(|| state.ended.clone()).unwrap_or(life);
        if news {
            let unix = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |t| t.as_secs());
            state.evicted =
                Some(EvictionRecord { life: life.to_string(), unix, why: why.to_owned(), back: false });
        }
        state.ended = Some(life.clone());
        state.news = false;
        state.over = Some((life, state.refused.map_or(Duration::ZERO, |(_, pause)| pause)));
        state.log_in = None;
        self.more.notify_all();
    }

    /// Records that the storage rejects sessions of `life`. Returns whether this affects the current incarnation.
    pub fn refused(&self, life: &NodeIncarnation) -> bool {
        let mut state = self.state();
        if !state.present.as_ref().is_some_and(|present| is_same_node_start(present, life))
            || state.ended.as_ref().is_some_and(|last| life.is_covered_by(last))
        {
            return false;
        }
        let recent = state.refused.filter(|(at, _)| at.elapsed() < BACKOFF_RESET_PERIOD);
        let pause = recent.map_or(Duration::ZERO, |(_, pause)| {
            (pause * 2).clamp(REJOIN_DELAY_BOUNDS.0, REJOIN_DELAY_BOUNDS.1)
        });
        state.refused = Some((Instant::now(), pause));
        state.news = true;
        self.more.notify_all();
        true
    }

    /// Records that the node left its cluster.
    pub fn leave(&self) {
        let mut state = self.state();
        (state.present, state.evicted) = (None, None);
    }

    /// The last eviction, if there was one.
    pub fn evicted(&self) -> Option<EvictionRecord> {
        self.state().evicted.clone()
    }

    /// Describes the sessions that the storage cannot fence, because they were created outside the cluster or by an earlier
    /// start.
    pub fn unfenceable(&self, sessions: &[SessionSummary]) -> Vec<String> {
        let Some(present) = self.state().present.clone() else { return Vec::new() };
        let ours = |s: &&SessionSummary| {
            let life = s.life.as_ref().and_then(|life| life.parse().ok());
            life.is_some_and(|life| is_same_node_start(&life, &present))
        };
        let line = |s: &SessionSummary| {
            let target = if s.target.is_empty() { "a target" } else { &s.target };
            format!(
                "session {} to {target} is older than this node's part in its cluster, so that the storage cannot fence it: log out \
                 and in again",
                s.sid
            )
        };
        sessions.iter().filter(|s| !ours(s)).map(line).collect()
    }

    /// Stops handing out actions.
    pub fn stop(&self) {
        self.state().stopped = true;
        self.more.notify_all();
    }

    /// Waits for the next action. Returns `None` after `stop`.
    pub fn next(&self) -> Option<EvictionAction> {
        let mut state = self.state();
        while !state.stopped {
            if std::mem::take(&mut state.news) {
                return Some(EvictionAction::TellRefused);
            }
            if let Some((life, pause)) = state.over.take() {
                return Some(EvictionAction::GiveUp(life, pause));
            }
            if let Some(all) = state.log_in.take() {
                return Some(EvictionAction::LogIn { all });
            }
            state = self.more.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        None
    }

    /// Sleeps for `time`. Returns false if `stop` was called first.
    pub fn wait(&self, time: Duration) -> bool {
        let (state, _) = self
            .more
            .wait_timeout_while(self.state(), time, |state| !state.stopped)
            .unwrap_or_else(PoisonError::into_inner);
        !state.stopped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn life(text: &str) -> NodeIncarnation {
        text.parse().unwrap()
    }

    fn names(membership: &Membership) -> Option<String> {
        membership.for_session().unwrap().map(|life| life.to_string())
    }

    #[test]
    fn sessions_carry_the_current_incarnation_and_none_after_eviction() {
        let membership = Membership::default();
        assert_eq!(names(&membership), None, "in no cluster");
        membership.begin(&life("c/1/3/0"));
        assert_eq!((names(&membership), membership.state().log_in), (Some("c/1/3/0".into()), None));
        membership.begin(&life("c/1/3/7"));
        membership.begin(&life("c/1/3/0"));
        assert_eq!(names(&membership), Some("c/1/3/7".into()));
        assert_eq!(membership.next(), Some(EvictionAction::LogIn { all: false }));

        membership.end(life("c/1/3/0"), "others went on");
        let error = membership.for_session().unwrap_err().message;
        assert!(error.contains("was evicted") && error.contains("others went on"), "{error}");
        assert_eq!(membership.next(), Some(EvictionAction::GiveUp(life("c/1/3/7"), Duration::ZERO)));
        membership.begin(&life("c/1/3/7"));
        assert!(membership.for_session().is_err(), "that one is over");
        membership.end(life("c/1/3/0"), "and again, before it was back");
        assert_eq!(membership.next(), Some(EvictionAction::GiveUp(life("c/1/3/7"), Duration::ZERO)));
        assert_eq!(membership.evicted().unwrap().why, "others went on");
        membership.begin(&life("c/1/3/9"));
        assert_eq!(names(&membership), Some("c/1/3/9".into()));
        assert_eq!(membership.next(), Some(EvictionAction::LogIn { all: true }));
        assert!(membership.evicted().unwrap().back);
    }

    #[test]
    fn only_refusal_of_current_incarnation_evicts_and_repeats_back_off() {
        let membership = Membership::default();
        assert!(!membership.refused(&life("c/1/3/0")));
        membership.begin(&life("c/1/3/7"));
        assert!(!membership.refused(&life("c/1/2/5")), "an earlier start");
        let mut pauses = Vec::new();
        for epoch in [7, 9, 11, 13] {
            let present = life(&format!("c/1/3/{epoch}"));
            membership.begin(&present);
            assert!(membership.refused(&present));
            assert_eq!(membership.next(), Some(EvictionAction::TellRefused));
            membership.end(life("c/1/3/0"), "the storage refuses this node");
            assert!(!membership.refused(&present), "it is known");
            let Some(EvictionAction::GiveUp(_, pause)) = membership.next() else { panic!("nothing to do") };
            pauses.push(pause.as_secs());
        }
        assert_eq!(pauses, [0, 1, 2, 4]);
        let present = life("c/1/3/15");
        membership.begin(&present);
        assert!(membership.refused(&present));
        membership.end(life("c/1/3/0"), "others went on");
        assert!(
            matches!(membership.next(), Some(EvictionAction::GiveUp(..))),
            "the cluster knows it by itself"
        );
    }
}
