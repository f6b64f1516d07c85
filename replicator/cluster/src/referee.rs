//! The [`Rules`] through time: what had no effect is said again, and who may not act for long gives up.

use std::collections::BTreeSet;
use std::time::Duration;

use base::{Mono, NodeId};
use ha_node::group::News;

use crate::rules::{Act, Rules};

/// Until what was said without an effect is said again.
const AGAIN: Duration = Duration::from_secs(1);
/// For how long requests wait for a cluster without quorum. Then they are refused, so that initiators take another path.
const PATIENCE: Duration = Duration::from_secs(3);

/// See the module.
#[derive(Debug, Default)]
pub struct Referee {
    rules: Rules,
    /// Resources that wait for a word.
    apart: BTreeSet<String>,
    /// Since when this node may not act, and whether it gave up since.
    suspended: Option<Mono>,
    gave_up: bool,
    /// See [`Referee::set_two_node`].
    two_node: bool,
    /// When it looked last.
    looked: Mono,
}

impl Referee {
    /// Whether there is anything to decide.
    pub fn has_resources(&self) -> bool {
        self.rules.has_resources()
    }

    /// Of two nodes without a third vote, the survivor has no quorum either until it has fenced the other one, however long that takes.
    /// So neither gives up: mounts and volumes have no other path, and the loser is about to be fenced.
    pub fn set_two_node(&mut self, two_node: bool) {
        self.two_node = two_node;
    }

    /// Since when it may not act, where it is to give up for that.
    fn retreats(&self) -> Option<Mono> {
        self.suspended.filter(|_| !self.gave_up && !self.two_node)
    }

    /// A resource whose peer is that node.
    pub fn know(&mut self, now: Mono, resource: &str, peer: NodeId) -> Vec<Act> {
        let acts = self.rules.know(resource, peer);
        self.count(now);
        acts
    }

    /// What follows from the group's news.
    pub fn hear(&mut self, now: Mono, news: &News) -> Vec<Act> {
        let acts = self.rules.hear(news);
        self.count(now);
        acts
    }

    /// A resource waits for a word.
    pub fn is_apart(&mut self, now: Mono, resource: &str) -> Vec<Act> {
        if self.apart.is_empty() {
            self.looked = now;
        }
        self.apart.insert(resource.to_owned());
        self.rules.is_apart(resource)
    }

    /// This node ends: others may go on without it.
    pub fn give_up(&self, why: &str) -> Vec<Act> {
        self.rules.give_up(why)
    }

    fn count(&mut self, now: Mono) {
        if self.rules.acts() {
            (self.suspended, self.gave_up) = (None, false);
        } else if self.suspended.is_none() && self.has_resources() {
            (self.suspended, self.looked) = (Some(now), now);
        }
    }

    /// When to call [`Referee::tick`].
    pub fn due(&self) -> Mono {
        let waits = !self.apart.is_empty() || self.retreats().is_some();
        if waits { self.looked + AGAIN } else { Mono::NEVER }
    }

    /// Says again what had no effect yet, to resources that still wait; gives up where there is no quorum for long.
    pub fn tick(&mut self, now: Mono, waits: impl Fn(&str) -> bool) -> Vec<Act> {
        self.looked = now;
        self.apart.retain(|resource| waits(resource));
        if self.retreats().is_some_and(|since| now.since(since) > PATIENCE) {
            self.gave_up = true;
            return self.rules.withdraw("this node may not act: its side of the cluster has no quorum");
        }
        self.apart.iter().flat_map(|resource| self.rules.is_apart(resource)).collect()
    }
}

#[cfg(test)]
mod tests {
    use base::{Epoch, Incarnation, Life};

    use super::*;
    use crate::Word;

    fn at(seconds: u64) -> Mono {
        Mono::ZERO + Duration::from_secs(seconds)
    }

    #[test]
    fn who_may_not_act_for_long_gives_up_once() {
        let mut referee = Referee::default();
        assert_eq!((referee.due(), referee.know(at(0), "r0", NodeId(2))), (Mono::NEVER, Vec::new()));
        assert_eq!((referee.due(), referee.tick(at(3), |_| true)), (at(1), Vec::new()));
        let acts = referee.tick(at(4), |_| true);
        assert!(matches!(&acts[..], [Act::Tell(_, Word::Withdraw(_))]), "{acts:?}");
        assert_eq!(referee.due(), Mono::NEVER);
        let life =
            Life { cluster: "c".into(), node: NodeId(1), incarnation: Incarnation(1), epoch: Epoch(1) };
        referee.hear(at(5), &News::Active { life, epoch: Epoch(1) });
        referee.hear(at(6), &News::Suspended);
        assert_eq!(referee.due(), at(7));
    }

    #[test]
    fn one_of_two_nodes_keeps_its_devices_while_it_fences_the_other() {
        let mut referee = Referee::default();
        referee.know(at(0), "r0", NodeId(2));
        referee.set_two_node(true);
        referee.hear(at(1), &News::Suspended);
        assert_eq!((referee.due(), referee.tick(at(100), |_| true)), (Mono::NEVER, Vec::new()));
        let acts = referee.hear(at(101), &News::Evicted { why: "fenced".into() });
        assert!(matches!(&acts[..], [Act::Tell(_, Word::GiveUp(_)), Act::Release]), "{acts:?}");
    }

    #[test]
    fn a_resource_that_waits_is_looked_at_until_it_does_not() {
        let mut referee = Referee::default();
        referee.know(at(0), "r0", NodeId(2));
        let life =
            Life { cluster: "c".into(), node: NodeId(1), incarnation: Incarnation(1), epoch: Epoch(1) };
        referee.hear(at(0), &News::Active { life, epoch: Epoch(1) });
        assert_eq!(referee.is_apart(at(1), "r0"), [Act::Tell("r0".into(), Word::Harmless)]);
        assert_eq!((referee.due(), referee.tick(at(2), |_| true).len()), (at(2), 1));
        assert_eq!((referee.tick(at(3), |_| false), referee.due()), (Vec::new(), Mono::NEVER));
    }
}
