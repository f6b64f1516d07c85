//! Tracks the incarnation that new sessions present to the storage, and the actions that must follow when it ends.
//!
//! ```text
//!                   ┌───────────── joins or rejoins the cluster: automatic sessions log in ─────────────┐
//!                   ▼                                                                                   │
//!   started ─▶  current  ──evicted, or rejected by the storage──▶  ended  ──sessions end, mounts get errors──▶ released
//! ```
//!
//! The incarnation is changed on the cluster thread, which must not block. A separate thread performs the [`EvictionAction`]s.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use base::{Epoch, NodeIncarnation, Root, lock};
use initiator_engine::api::{InitiatorError, InitiatorErrorKind, Sid};

/// The initial and maximum delay before a node rejoins if the storage rejects it repeatedly.
const REJOIN_DELAY_BOUNDS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// The rejoin delay is reset after this long without a rejection.
const BACKOFF_RESET_PERIOD: Duration = Duration::from_secs(600);

/// The end of an incarnation, because it was fenced or the other nodes continued without it.
#[derive(Clone, Debug)]
pub struct Eviction {
    /// The incarnation that ended.
    pub incarnation: NodeIncarnation,
    /// When it ended, in seconds since 1970.
    pub unix_time: u64,
    /// Why it ended.
    pub reason: String,
    /// Whether the node has rejoined its cluster.
    pub has_rejoined: bool,
}

/// A session, and the incarnation that owns it.
pub struct SessionOwner<'a> {
    /// The session ID.
    pub sid: Sid,
    /// The target's name, if it is known.
    pub target: &'a str,
    /// The incarnation, or `None` if the node was not in a cluster when it logged in.
    pub incarnation: Option<NodeIncarnation>,
}

#[derive(Debug, Default)]
struct MembershipState {
    /// The incarnation that new sessions present. `None` if the node is not in a cluster or the incarnation has ended.
    current: Option<NodeIncarnation>,
    /// The last incarnation that ended.
    ended: Option<NodeIncarnation>,
    /// The most recent eviction.
    evicted: Option<Eviction>,
    /// When the storage last rejected the node, and the resulting delay before rejoining.
    last_refusal: Option<(Instant, Duration)>,
    /// Whether the last rejection still has to be reported to the cluster.
    is_refusal_unreported: bool,
    /// The incarnation whose resources must be released, and the delay after the release.
    to_release: Option<(NodeIncarnation, Duration)>,
    /// Whether sessions from outside the cluster still have to declare the current incarnation.
    is_undeclared: bool,
    /// Set if sessions must log in as the current incarnation. `true` selects all automatic sessions, and `false` selects only the
    /// sessions that are being retried.
    pending_login: Option<bool>,
    stopped: bool,
}

/// Work for the eviction thread.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EvictionAction {
    /// Tell the cluster that the storage rejects this node.
    ReportRefusal,
    /// Release everything that this incarnation holds, wait for the delay, and then tell the cluster.
    Release(NodeIncarnation, Duration),
    /// Move the sessions that were created outside the cluster into this incarnation.
    Declare(NodeIncarnation),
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
    changed: Condvar,
    join_listeners: Mutex<Vec<Box<dyn Fn() + Send>>>,
    member_listeners: Mutex<Vec<Box<dyn Fn() + Send>>>,
}

/// Whether this node is configured to be in a cluster.
pub fn is_configured(root: &Root) -> bool {
    root.join(ha_engine::cluster::CONF_PATH).exists()
}

/// Whether `a` and `b` belong to the same start of the same node, regardless of epoch.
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
            Some(evicted) if state.current.is_none() && !evicted.has_rejoined => {
                let message = format!(
                    "this node was evicted from its cluster, and will log in again after it rejoins ({})",
                    evicted.reason
                );
                Err(InitiatorError { kind: InitiatorErrorKind::Login, message })
            }
            _ => Ok(state.current.clone()),
        }
    }

    /// Registers `listener`, which is called whenever the node joins or starts to join its cluster. It must not block.
    pub fn subscribe(&self, listener: impl Fn() + Send + 'static) {
        lock(&self.join_listeners).push(Box::new(listener));
    }

    /// Registers `listener`, which is called whenever any node becomes a member, including this one. It must not block.
    pub fn subscribe_to_members(&self, listener: impl Fn() + Send + 'static) {
        lock(&self.member_listeners).push(Box::new(listener));
    }

    pub(crate) fn announce_member(&self) {
        for listener in lock(&self.member_listeners).iter() {
            listener();
        }
    }

    /// Records that the node has joined its cluster or, with epoch 0, is joining it.
    pub fn begin_incarnation(&self, incarnation: &NodeIncarnation) {
        self.set_current(incarnation);
        for listener in lock(&self.join_listeners).iter() {
            listener();
        }
    }

    fn set_current(&self, incarnation: &NodeIncarnation) {
        let mut state = self.state();
        let has_ended = state.ended.as_ref().is_some_and(|last| incarnation.is_covered_by(last));
        if has_ended
            || state.current.as_ref().is_some_and(|current| {
                is_same_node_start(current, incarnation) && current.epoch >= incarnation.epoch
            })
        {
            return;
        }

        state.current = Some(incarnation.clone());
        state.is_undeclared = true;
        self.changed.notify_all();

        if incarnation.epoch == Epoch(0) {
            return;
        }

        let rejoined = state.evicted.as_mut().filter(|eviction| !eviction.has_rejoined);
        let all = rejoined.is_some();

        if let Some(evicted) = rejoined {
            tracing::warn!(%incarnation, "this node has rejoined its cluster; logging in its automatic sessions again");
            evicted.has_rejoined = true;
        }

        state.pending_login = Some(all);
    }

    /// Ends the current incarnation, because the other nodes continued without this node. `incarnation` comes from the cluster's state
    /// machine, and is used only if no incarnation has been recorded here.
    pub fn end_incarnation(&self, incarnation: NodeIncarnation, reason: &str) {
        let mut state = self.state();
        let is_new_eviction =
            state.current.is_some() || state.evicted.as_ref().is_none_or(|eviction| eviction.has_rejoined);

        // A node that is evicted again while rejoining has nothing new to release, but must still report the release.
        let incarnation = state.current.take().or_else(|| state.ended.clone()).unwrap_or(incarnation);
        if is_new_eviction {
            let unix_time = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |t| t.as_secs());
            state.evicted = Some(Eviction {
                incarnation: incarnation.clone(),
                unix_time,
                reason: reason.to_owned(),
                has_rejoined: false,
            });
        }

        state.ended = Some(incarnation.clone());
        state.is_refusal_unreported = false;
        state.to_release = Some((incarnation, state.last_refusal.map_or(Duration::ZERO, |(_, delay)| delay)));
        state.pending_login = None;
        self.changed.notify_all();
    }

    /// Records that the storage rejects sessions of `incarnation`. Returns whether this affects the current incarnation.
    pub fn refused(&self, incarnation: &NodeIncarnation) -> bool {
        let mut state = self.state();
        if !state.current.as_ref().is_some_and(|current| is_same_node_start(current, incarnation))
            || state.ended.as_ref().is_some_and(|last| incarnation.is_covered_by(last))
        {
            return false;
        }

        let recent = state.last_refusal.filter(|(at, _)| at.elapsed() < BACKOFF_RESET_PERIOD);
        let delay = recent.map_or(Duration::ZERO, |(_, delay)| {
            (delay * 2).clamp(REJOIN_DELAY_BOUNDS.0, REJOIN_DELAY_BOUNDS.1)
        });

        state.last_refusal = Some((Instant::now(), delay));
        state.is_refusal_unreported = true;
        self.changed.notify_all();
        true
    }

    /// Records that the node left its cluster.
    pub fn leave(&self) {
        let mut state = self.state();
        state.current = None;
        state.evicted = None;
    }

    /// The last eviction, if there was one.
    pub fn evicted(&self) -> Option<Eviction> {
        self.state().evicted.clone()
    }

    /// Describes the sessions that the storage cannot fence, because they were adopted from another program or belong to an earlier
    /// start of the cluster node.
    pub fn unfenceable(&self, sessions: &[SessionOwner<'_>]) -> Vec<String> {
        let Some(current) = self.state().current.clone() else { return Vec::new() };
        let is_current = |s: &&SessionOwner<'_>| {
            s.incarnation.as_ref().is_some_and(|owner| is_same_node_start(owner, &current))
        };

        let line = |s: &SessionOwner<'_>| {
            let target = if s.target.is_empty() { "a target" } else { s.target };
            format!(
                "session {} to {target} was created before this node joined its cluster, so the storage cannot fence it; log out and \
                 log in again",
                s.sid
            )
        };

        sessions.iter().filter(|s| !is_current(s)).map(line).collect()
    }

    /// Stops handing out actions.
    pub fn stop(&self) {
        self.state().stopped = true;
        self.changed.notify_all();
    }

    /// Waits for the next action. Returns `None` after `stop`.
    pub fn next_action(&self) -> Option<EvictionAction> {
        let mut state = self.state();
        while !state.stopped {
            if std::mem::take(&mut state.is_refusal_unreported) {
                return Some(EvictionAction::ReportRefusal);
            }
            if let Some((incarnation, delay)) = state.to_release.take() {
                return Some(EvictionAction::Release(incarnation, delay));
            }
            if std::mem::take(&mut state.is_undeclared)
                && let Some(incarnation) = state.current.clone()
            {
                return Some(EvictionAction::Declare(incarnation));
            }
            if let Some(all) = state.pending_login.take() {
                return Some(EvictionAction::LogIn { all });
            }

            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }

        None
    }

    /// Sleeps for `duration`. Returns false if `stop` was called first.
    pub fn wait(&self, duration: Duration) -> bool {
        let (state, _) = self
            .changed
            .wait_timeout_while(self.state(), duration, |state| !state.stopped)
            .unwrap_or_else(PoisonError::into_inner);
        !state.stopped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn incarnation(text: &str) -> NodeIncarnation {
        text.parse().unwrap()
    }

    fn session_incarnation(membership: &Membership) -> Option<String> {
        membership.for_session().unwrap().map(|incarnation| incarnation.to_string())
    }

    #[test]
    fn sessions_carry_the_current_incarnation_and_none_after_eviction() {
        let membership = Membership::default();
        assert_eq!(session_incarnation(&membership), None, "not in a cluster");
        membership.begin_incarnation(&incarnation("c/1/3/0"));
        assert_eq!(
            (session_incarnation(&membership), membership.state().pending_login),
            (Some("c/1/3/0".into()), None)
        );
        membership.begin_incarnation(&incarnation("c/1/3/7"));
        membership.begin_incarnation(&incarnation("c/1/3/0"));
        assert_eq!(session_incarnation(&membership), Some("c/1/3/7".into()));
        assert_eq!(membership.next_action(), Some(EvictionAction::Declare(incarnation("c/1/3/7"))));
        assert_eq!(membership.next_action(), Some(EvictionAction::LogIn { all: false }));

        membership.end_incarnation(incarnation("c/1/3/0"), "the others continued");
        let error = membership.for_session().unwrap_err().message;
        assert!(error.contains("was evicted") && error.contains("the others continued"), "{error}");
        assert_eq!(
            membership.next_action(),
            Some(EvictionAction::Release(incarnation("c/1/3/7"), Duration::ZERO))
        );
        membership.begin_incarnation(&incarnation("c/1/3/7"));
        assert!(membership.for_session().is_err(), "an ended incarnation must not be reused");
        membership.end_incarnation(incarnation("c/1/3/0"), "evicted again before rejoining");
        assert_eq!(
            membership.next_action(),
            Some(EvictionAction::Release(incarnation("c/1/3/7"), Duration::ZERO))
        );
        assert_eq!(membership.evicted().unwrap().reason, "the others continued");
        membership.begin_incarnation(&incarnation("c/1/3/9"));
        assert_eq!(session_incarnation(&membership), Some("c/1/3/9".into()));
        assert_eq!(membership.next_action(), Some(EvictionAction::Declare(incarnation("c/1/3/9"))));
        assert_eq!(membership.next_action(), Some(EvictionAction::LogIn { all: true }));
        assert!(membership.evicted().unwrap().has_rejoined);
    }

    #[test]
    fn only_refusal_of_current_incarnation_evicts_and_repeats_back_off() {
        let membership = Membership::default();
        assert!(!membership.refused(&incarnation("c/1/3/0")));

        membership.begin_incarnation(&incarnation("c/1/3/7"));
        assert!(!membership.refused(&incarnation("c/1/2/5")), "an earlier incarnation");

        let mut delays = Vec::new();
        for epoch in [7, 9, 11, 13] {
            let current = incarnation(&format!("c/1/3/{epoch}"));
            membership.begin_incarnation(&current);
            assert!(membership.refused(&current));
            assert_eq!(membership.next_action(), Some(EvictionAction::ReportRefusal));

            membership.end_incarnation(incarnation("c/1/3/0"), "the storage refuses this node");
            assert!(!membership.refused(&current), "the refusal has already been handled");

            let Some(EvictionAction::Release(_, delay)) = membership.next_action() else {
                panic!("expected a release")
            };

            delays.push(delay.as_secs());
        }

        assert_eq!(delays, [0, 1, 2, 4]);
        let current = incarnation("c/1/3/15");
        membership.begin_incarnation(&current);
        assert!(membership.refused(&current));

        membership.end_incarnation(incarnation("c/1/3/0"), "the others continued");
        assert!(
            matches!(membership.next_action(), Some(EvictionAction::Release(..))),
            "an eviction supersedes the refusal report"
        );
    }
}
