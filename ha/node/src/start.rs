//! What a node knows at its start of those that it does not find.
//!
//! Nodes that were stopped in order, or that it left behind when it was, are probably only slower: they are waited for longer. That is no
//! proof that they are harmless, since they may have run without this node meanwhile.
//!
//! Where one of two nodes (`two_node`) starts alone, the other one may be off, or cut off and quorate. So it is fenced first, as RHCS does, and only by what turns it off: storage that
//! refuses it would leave it its quorum. Two nodes that start without hearing each other must not shoot at the same time, and one
//! that is back after it was fenced must not shoot at the one that goes on. What each knew last decides:
//!
//! | its last life ended | then it |
//! |---|---|
//! | alone and quorate | fences the other one, which was fenced or had left |
//! | together with the other one | does so later, the higher node after the lower one |
//! | after it had lost the other one, and had not fenced it | waits: the other one probably goes on |
//! | before it ever had quorum | waits: the other one is perhaps being set up |
//!
//! Who waits goes on when the other one comes, or a person says that it is off (`fence_ack_manual`). Where nodes shoot at each other
//! all the same, since the network between them stays cut, each waits longer after every fall.

use std::collections::BTreeSet;
use std::time::Duration;

use base::cluster::View;
use base::{Incarnation, NodeId};
use serde::{Deserialize, Serialize};

/// The head start of a node that was alone before one that was not, and of the lower of two before the higher one: more than what
/// machines that get power at the same time differ by.
const HEAD_START: Duration = Duration::from_secs(20);
/// After a second fall, and at most; it doubles with each.
const REST: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(3600));

/// What a node of two saw last.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Last {
    /// It was never quorate.
    #[default]
    Nothing,
    /// Both, quorate.
    Both,
    /// Itself, quorate.
    Alone,
    /// The other one was lost, and not fenced yet.
    #[serde(rename = "feud")]
    Race,
}

/// What is kept for the next start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// What it saw last.
    pub last: Last,
    /// Lives in a row, this one included, that end alone and without a good-bye if they end now.
    pub falls: u32,
    /// Nodes from which this one parted with a good-bye, theirs or its own, and which it has not met since.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub parted: BTreeSet<NodeId>,
    /// A peer has seen this incarnation of the node before it was reinstalled: the next start must use a later one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_incarnation: Option<u64>,
}

impl Mark {
    /// How long it waits at its start, beyond what all wait, before it fences the other one; none: until that comes, or somebody
    /// says that it is off.
    pub(crate) fn patience(&self, is_lower: bool) -> Option<Duration> {
        let rest = REST.0 * 2u32.pow(self.falls.saturating_sub(2).min(10));
        let rest = if self.falls < 2 { Duration::ZERO } else { rest.min(REST.1) };
        match self.last {
            Last::Nothing | Last::Race => None,
            Last::Alone => Some(rest),
            Last::Both if is_lower => Some(HEAD_START),
            Last::Both => Some(HEAD_START * 2),
        }
    }
}

/// The marks of the life before, and of this one.
#[derive(Clone, Debug)]
pub(crate) struct Start {
    before: Mark,
    now: Mark,
    /// Falls until this life.
    falls: u32,
    /// It was in no quorate view since then.
    begins: bool,
}

impl Start {
    pub fn new(before: Mark) -> Start {
        let falls = if before.last == Last::Alone { before.falls } else { 0 };
        Start { now: before.clone(), before, falls, begins: true }
    }

    /// See [`Mark::patience`]. Who gave its state up was fenced, and the other one goes on.
    pub fn patience(&self, is_lower: bool) -> Option<Duration> {
        self.before.patience(is_lower).filter(|_| self.begins)
    }

    /// Another view is there. Gives what is to be kept now, where that changed.
    pub fn viewed(&mut self, last: Option<Last>) -> Option<Mark> {
        let last = last?;
        self.begins = false;
        if last == Last::Both {
            self.falls = 0;
        }
        let falls = if last == Last::Alone { self.falls.saturating_add(1) } else { 0 };
        self.keep(Mark { last, falls, ..self.now.clone() })
    }

    /// Nodes came or went.
    pub fn met(&mut self, view: &View) -> Option<Mark> {
        let mut mark = self.now.clone();
        mark.parted.extend(&view.left_cleanly);
        mark.parted.retain(|id| view.member(*id).is_none());
        self.keep(mark)
    }

    /// A node that did not come was not only slower.
    pub fn fenced(&mut self, node: NodeId) -> Option<Mark> {
        let mut mark = self.now.clone();
        mark.parted.remove(&node);
        self.keep(mark)
    }

    /// See [`Mark::used_incarnation`].
    pub fn outdated(&mut self, latest: Incarnation) -> Option<Mark> {
        let used_incarnation = self.now.used_incarnation.max(Some(latest.0));
        self.keep(Mark { used_incarnation, ..self.now.clone() })
    }

    /// It says good-bye to these.
    pub fn left(&mut self, others: impl IntoIterator<Item = NodeId>) -> Option<Mark> {
        let mut mark = Mark { falls: 0, ..self.now.clone() };
        mark.parted.extend(others);
        self.keep(mark)
    }

    fn keep(&mut self, mark: Mark) -> Option<Mark> {
        (std::mem::replace(&mut self.now, mark.clone()) != mark).then_some(mark)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: Duration = Duration::from_secs(1);

    fn next(before: &Mark, seen: &[Last], leaves: bool) -> Mark {
        let mut start = Start::new(before.clone());
        for last in seen {
            start.viewed(Some(*last));
        }
        if leaves {
            start.left([]);
        }
        start.now
    }

    #[test]
    fn who_was_alone_begins_and_who_lost_a_race_waits() {
        let never = Mark::default();
        assert_eq!(never.patience(true), None);
        let both = next(&never, &[Last::Both], false);
        assert_eq!([true, false].map(|lower| both.patience(lower)), [Some(20 * S), Some(40 * S)]);
        assert_eq!(next(&both, &[Last::Race], false).patience(true), None);
        assert_eq!(next(&both, &[Last::Race], true).patience(true), None);
        let alone = next(&both, &[Last::Both, Last::Race, Last::Alone], false);
        assert_eq!(alone.patience(false), Some(Duration::ZERO));
        // It came again and again, and was alone each time.
        let mut mark = alone;
        let rests = [60, 120, 240, 480, 960, 1920, 3600, 3600];
        for seconds in rests {
            mark = next(&mark, &[Last::Alone], false);
            assert_eq!(mark.patience(true), Some(seconds * S));
        }
        assert_eq!(next(&mark, &[Last::Alone], true).patience(true), Some(Duration::ZERO), "it was stopped");
        assert_eq!(next(&mark, &[Last::Both, Last::Alone], false).falls, 1);
    }

    #[test]
    fn who_gave_its_state_up_shoots_no_more_in_this_life() {
        let mut start = Start::new(Mark { last: Last::Alone, ..Mark::default() });
        assert!(start.patience(true).is_some());
        assert_eq!(start.viewed(None), None);
        assert!(start.patience(true).is_some());
        assert_eq!(start.viewed(Some(Last::Both)), Some(Mark { last: Last::Both, ..Mark::default() }));
        assert_eq!(start.viewed(Some(Last::Both)), None);
        assert_eq!(start.patience(true), None);
    }
}
