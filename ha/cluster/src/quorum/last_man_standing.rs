//! Implements `last_man_standing` (votequorum(5)). Nodes that have been absent for the whole window are no longer expected, so a
//! large cluster can lose one node after another. This needs no fencing. The surviving partition was a majority of the previously
//! expected votes, and its members persist the new set of voters, so the absent nodes can never form a majority without one of
//! them. Going from two nodes to one needs `auto_tie_breaker`.

use std::collections::BTreeSet;
use std::time::Duration;

use base::{Mono, NodeId};

/// The timer for absent nodes. It runs only while there is quorum, and restarts when a further node is lost.
#[derive(Clone, Debug, Default)]
pub struct LastManStanding {
    window: Option<Duration>,
    absent: BTreeSet<NodeId>,
    expires_at: Option<Mono>,
}

impl LastManStanding {
    /// Creates the timer with `last_man_standing_window`, or with `None` if the option is off.
    pub fn new(window: Option<Duration>) -> LastManStanding {
        LastManStanding { window, ..LastManStanding::default() }
    }

    /// Reports a new view. `absent` holds the expected nodes that are not in it.
    pub fn record_view(&mut self, now: Mono, quorate: bool, absent: BTreeSet<NodeId>) {
        let Some(window) = self.window.filter(|_| quorate && !absent.is_empty()) else {
            self.absent = BTreeSet::new();
            self.expires_at = None;
            return;
        };

        if !absent.is_subset(&self.absent) {
            self.expires_at = Some(now + window);
        }

        self.absent = absent;
    }

    /// Returns the time at which [`LastManStanding::no_longer_expected`] must be called.
    pub fn next_deadline(&self) -> Mono {
        self.expires_at.unwrap_or(Mono::NEVER)
    }

    /// If the window has just expired, returns the nodes that are no longer expected. Later calls return `None`.
    pub fn no_longer_expected(&mut self, now: Mono) -> Option<BTreeSet<NodeId>> {
        self.expires_at.take_if(|due| *due <= now).map(|_| self.absent.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_restarts_at_each_node_loss_and_requires_quorum() {
        let ids = |all: &[u32]| all.iter().map(|&n| NodeId(n)).collect::<BTreeSet<_>>();
        let at = |s| Mono::default() + Duration::from_secs(s);
        let mut timer = LastManStanding::new(Some(Duration::from_secs(10)));
        timer.record_view(at(0), true, ids(&[]));
        assert_eq!(timer.next_deadline(), Mono::NEVER);
        timer.record_view(at(1), true, ids(&[4]));
        timer.record_view(at(5), true, ids(&[3, 4]));
        timer.record_view(at(7), true, ids(&[3]));
        assert_eq!((timer.next_deadline(), timer.no_longer_expected(at(14))), (at(15), None));
        assert_eq!(timer.no_longer_expected(at(15)), Some(ids(&[3])));
        assert_eq!((timer.next_deadline(), timer.no_longer_expected(at(99))), (Mono::NEVER, None));

        timer.record_view(at(100), true, ids(&[2]));
        timer.record_view(at(101), false, ids(&[1, 2]));
        assert_eq!(timer.next_deadline(), Mono::NEVER);
        timer.record_view(at(102), true, ids(&[2]));
        assert_eq!(timer.next_deadline(), at(112));
        let mut off = LastManStanding::new(None);
        off.record_view(at(0), true, ids(&[1]));
        assert_eq!(off.next_deadline(), Mono::NEVER);
    }
}
