//! What a resource has of its cluster: answers that wait, a peer that may not be met, devices that are to be primary again.
//!
//! Invariants: a user has no answer while this node may not act: others may have gone on. Nobody connects to a peer that is no member: what
//! it holds of before would reach this node's disk. Where this node gave up, it is a primary again only with the peer's data, or where that
//! one cannot have newer ones.

use std::collections::{BTreeSet, VecDeque};

use block::{IoError, Request};
use replicator_wire::{ConnectionState as Conn, DiskState, Role, State};

use crate::Word;

/// A request that is over, and how it went.
type Answer = (Request, Result<(), IoError>);

/// What is to be done with a resource, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// End the connection, or the try to have one. With the reason.
    Separate(String),
    /// The peer is harmless: the machine goes on without it.
    GoOn,
    /// Refuse what users wait for, held answers too; the machine gives its volumes up.
    GiveUp(String),
}

/// See the module.
#[derive(Default)]
pub struct Guard {
    /// The peer is a node of this node's cluster.
    pub has_peer: bool,
    /// What the last connection allowed, while there is none.
    pub two_primaries: bool,
    may_connect: bool,
    is_harmless: bool,
    /// The last word was to withdraw, or to stay apart after that; and whether all data were here then.
    withdrawn: Option<bool>,
    /// Volumes that are to be primary again.
    returns: BTreeSet<u16>,
    /// Requests that are over, and whose users may not know it yet.
    held: VecDeque<Answer>,
    steps: VecDeque<Step>,
}

impl Guard {
    /// Whether both nodes may connect. Not before it is said who goes on: both would be primary, with data that differ.
    pub fn may_connect(&self, states: &[(u16, State)]) -> bool {
        self.may_connect && !waits_for_word(states)
    }

    /// Whether the cluster knows that nobody else uses the data.
    pub fn is_harmless(&self) -> bool {
        self.is_harmless
    }

    /// Takes what the cluster says; steps follow where the resource `is_guarded` already.
    pub fn heed(&mut self, word: Word, is_guarded: bool) {
        // It counts for a connection that is just being made, too.
        self.may_connect = word == Word::Together;
        self.is_harmless = word == Word::Harmless;
        self.withdrawn = match word {
            Word::Withdraw(_) => self.withdrawn.or(Some(false)),
            Word::Apart | Word::Harmless => self.withdrawn,
            Word::Together | Word::GiveUp(_) => None,
        };
        let steps = match word {
            Word::Apart => vec![Step::Separate("the peer is no member of the cluster".to_owned())],
            Word::Harmless => {
                vec![Step::Separate("the peer was fenced, or has left the cluster".to_owned()), Step::GoOn]
            }
            Word::GiveUp(why) | Word::Withdraw(why) => vec![Step::Separate(why.clone()), Step::GiveUp(why)],
            Word::Together => Vec::new(),
        };
        self.steps.extend(steps.into_iter().filter(|_| is_guarded));
    }

    /// The next step; `states`: of all volumes, after the step before.
    pub fn step(&mut self, states: &[(u16, State)]) -> Option<Step> {
        let step = self.steps.pop_front()?;
        match &step {
            // Who had all data when it withdrew has them still: the peer could go on only by this node's eviction, or by its word.
            Step::GoOn if self.withdrawn.take() != Some(true) && !goes_on(states) => {
                return self.step(states);
            }
            Step::GiveUp(_) => {
                let whole = states.iter().all(|(_, state)| state.disk == DiskState::UpToDate);
                self.withdrawn = self.withdrawn.map(|before| before || whole);
                let primaries = states.iter().filter(|(_, state)| state.role == Role::Primary);
                self.returns.extend(primaries.map(|(number, _)| *number));
            }
            _ => {}
        }
        Some(step)
    }

    /// An answer for a user: comes back at once where that may know it now. Of an error nothing follows that could be wrong later.
    pub fn answer(&mut self, request: Request, result: Result<(), IoError>, may_act: bool) -> Option<Answer> {
        if result.is_err() || self.held.is_empty() && may_act {
            return Some((request, result));
        }
        self.held.push_back((request, result));
        None
    }

    /// What was held, for users who may know it now, or are refused.
    pub fn take_held(&mut self) -> VecDeque<Answer> {
        std::mem::take(&mut self.held)
    }

    /// Somebody wants a volume to be primary as soon as that may be; or does not any more.
    pub fn set_returns(&mut self, volume: u16, wanted: bool) {
        if wanted {
            self.returns.insert(volume);
        } else {
            self.returns.remove(&volume);
        }
    }

    /// Volumes that may be primary again, on a node that may act.
    pub fn returning(&mut self, states: &[(u16, State)]) -> Vec<u16> {
        self.returns.retain(|number| !states.iter().any(|(n, s)| n == number && s.role == Role::Primary));
        let ready = states.iter().filter(|(number, state)| {
            let both = (state.disk, state.peer_disk);
            let together =
                state.connection == Conn::Connected && both == (DiskState::UpToDate, DiskState::UpToDate);
            let alone =
                state.connection < Conn::Connected && both == (DiskState::UpToDate, DiskState::Outdated);
            self.returns.contains(number) && (together || alone)
        });
        ready.map(|(number, _)| *number).collect()
    }

    /// Whether something waits for its time.
    pub fn waits(&self) -> bool {
        !(self.held.is_empty() && self.returns.is_empty())
    }
}

impl Drop for Guard {
    /// For a thread that stops: whoever waits for a request is gone too.
    fn drop(&mut self) {
        self.held.drain(..).for_each(|(request, _)| request.abandon());
    }
}

/// Whether a node goes on where its peer is harmless. Where its data are whole, nobody has newer ones: who was not there gave up.
fn goes_on(states: &[(u16, State)]) -> bool {
    let whole = states.iter().all(|(_, state)| state.disk == DiskState::UpToDate);
    // It may be told again.
    whole && states.iter().any(|(_, s)| s.suspended_fencing || s.peer_disk > DiskState::Outdated)
}

/// Whether a resource waits for a word, and has all data.
pub fn waits_for_word(states: &[(u16, State)]) -> bool {
    states.iter().any(|(_, state)| state.suspended_fencing)
        && states.iter().all(|(_, state)| state.disk == DiskState::UpToDate)
}

#[cfg(test)]
mod tests {
    use replicator_wire::Role::{Primary, Secondary};

    use super::*;

    /// A primary that lost its peer, and waits for a word.
    const APART: State = State {
        role: Primary,
        peer: replicator_wire::Role::Unknown,
        connection: Conn::WFConnection,
        disk: DiskState::UpToDate,
        peer_disk: DiskState::DUnknown,
        suspended: false,
        paused_after: false,
        paused_by_peer: false,
        paused_by_user: false,
        suspended_no_data: false,
        suspended_fencing: true,
    };

    #[test]
    fn who_waits_for_a_word_meets_nobody_before() {
        let mut guard = Guard::default();
        guard.heed(Word::Together, true);
        assert!(!guard.may_connect(&[(0, APART)]));
        assert!(guard.may_connect(&[(0, State { suspended_fencing: false, ..APART })]));
        guard.heed(Word::Apart, true);
        assert!(!guard.may_connect(&[(0, State { suspended_fencing: false, ..APART })]));
    }

    #[test]
    fn who_gives_up_returns_once_both_have_the_same() {
        let mut guard = Guard::default();
        guard.heed(Word::GiveUp("why".into()), true);
        assert!(matches!(guard.step(&[(0, APART)]), Some(Step::Separate(_))));
        assert!(matches!(guard.step(&[(0, APART)]), Some(Step::GiveUp(_))));
        assert_eq!((guard.step(&[(0, APART)]), guard.waits()), (None, true));
        let alone = State { role: Secondary, disk: DiskState::Consistent, ..APART };
        assert!(guard.returning(&[(0, alone)]).is_empty());
        let (connection, peer_disk) = (Conn::Connected, DiskState::UpToDate);
        let both = State { role: Secondary, connection, peer_disk, suspended_fencing: false, ..APART };
        assert_eq!(guard.returning(&[(0, both)]), [0]);
        assert_eq!(
            (guard.returning(&[(0, State { role: Primary, ..both })]), guard.waits()),
            (vec![], false)
        );
    }

    #[test]
    fn only_whole_data_go_on_alone() {
        for (disk, goes_on) in [(DiskState::UpToDate, true), (DiskState::Consistent, false)] {
            let mut guard = Guard::default();
            guard.heed(Word::Harmless, true);
            let states = [(0, State { disk, ..APART })];
            assert!(matches!(guard.step(&states), Some(Step::Separate(_))));
            assert_eq!(guard.step(&states), goes_on.then_some(Step::GoOn));
        }
    }

    #[test]
    fn who_only_lacked_quorum_goes_on_once_the_peer_is_harmless() {
        let doubted =
            State { role: Secondary, disk: DiskState::Consistent, suspended_fencing: false, ..APART };
        for (before, between, goes_on) in [
            (APART, Word::Apart, true),
            (doubted, Word::Apart, false),
            (APART, Word::GiveUp("evicted".into()), false),
            (APART, Word::Together, false),
        ] {
            let mut guard = Guard::default();
            let mut steps = |word: Word, state: State| {
                guard.heed(word, true);
                std::iter::from_fn(|| guard.step(&[(0, state)])).collect::<Vec<_>>()
            };
            assert!(matches!(steps(Word::Withdraw("no quorum".into()), before)[..], [_, Step::GiveUp(_)]));
            steps(between.clone(), doubted);
            assert_eq!(steps(Word::Harmless, doubted).contains(&Step::GoOn), goes_on, "{between:?}");
        }
    }

    #[test]
    fn answers_wait_in_order_until_the_node_may_act() {
        let mut guard = Guard::default();
        assert!(guard.answer(Request::flush(), Ok(()), false).is_none());
        // The one before it comes first.
        assert!(guard.answer(Request::flush(), Ok(()), true).is_none());
        assert!(guard.answer(Request::flush(), Err(block::IoErrorKind::Medium.into()), false).is_some());
        assert_eq!(guard.take_held().len(), 2);
        assert!(guard.answer(Request::flush(), Ok(()), true).is_some());
    }
}
