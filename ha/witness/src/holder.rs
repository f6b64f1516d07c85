//! Who has a cluster's vote: a node's side. Sans-IO; the witness's side is in `lease`.

use std::time::Duration;

use base::{Mono, NodeId};
use ha_quorum::disk::Side;

use crate::{Answer, Claim, LEASE_MS_MAX, Who};

/// The lease of a node that nobody can take over from: a slow witness does not cost it its quorum.
const ALONE: Duration = Duration::from_secs(10);
/// No lease is shorter.
const LEASE_MIN: Duration = Duration::from_secs(1);
/// But that of one of two nodes.
const LEASE_OF_TWO_MIN: Duration = Duration::from_millis(500);
/// Part of a lease after which it is renewed.
const PART: u32 = 4;
/// Of two that ask at a time, the lower one has this head start; of more, each has it before the next.
const HEAD_START: Duration = Duration::from_millis(50);
/// Nodes beyond have no later turn.
const TURNS_MAX: u32 = 4;
/// After the witness did not answer.
const RETRY: Duration = Duration::from_millis(250);

/// What a node wants to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Nothing before then, unless something changes.
    Wait(Mono),
    /// Ask, with [`Holder::claim`].
    Ask,
    /// It has no use for the vote any more: once nothing goes on with it here, the witness is told.
    LetGo,
}

/// What an answer says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum News {
    /// This node has the vote until then. With it, where it did not have it before: what the witness remembers.
    Held(Mono, Option<Vec<u8>>),
    /// Another one has it, or may have it.
    Taken(Option<NodeId>),
    /// This node was fenced.
    Refused(String),
    /// It does not work, and why.
    Failed(String),
}

/// See the module.
#[derive(Debug)]
pub struct Holder {
    /// While others are there that could take over.
    lease: Duration,
    /// There may be others on its side, which go on for a while without it.
    several: bool,
    head_start: Duration,
    side: Side,
    until: Option<Mono>,
    due: Mono,
    /// A node that is refused gives up its view, which is another side again: if it asked at once, it would never get to the next view.
    refused_until: Mono,
    /// The last question.
    asked: Option<(Mono, Claim)>,
}

impl Holder {
    /// Of one of `nodes`. A silent node is dead after `deadtime`.
    pub fn new(me: NodeId, nodes: &[NodeId], deadtime: Duration) -> Holder {
        let before = u32::try_from(nodes.iter().filter(|n| **n < me).count()).unwrap_or(u32::MAX);
        // As long as others need to notice that this node died, and once more. Two nodes need the vote only when one of them is gone, and
        // then each time: it is over when the survivor asks.
        let lease =
            if nodes.len() > 2 { (deadtime * 2).max(LEASE_MIN) } else { deadtime.max(LEASE_OF_TWO_MIN) };
        Holder {
            lease: lease.min(Duration::from_millis(LEASE_MS_MAX.into())),
            // Of two nodes, the one that takes over is all that is left of the other one's side.
            several: nodes.len() > 2,
            head_start: HEAD_START * before.min(TURNS_MAX),
            side: Side::default(),
            until: None,
            due: Mono::ZERO,
            refused_until: Mono::ZERO,
            asked: None,
        }
    }

    /// This node's side is another one.
    pub fn side(&mut self, now: Mono, side: Side) {
        self.side = side;
        match self.until {
            None => self.due = self.refused_until.max(now + self.head_start),
            // Somebody is there that could take over: it should not have to wait for the lease of a node that was alone.
            Some(until) if until > now + self.present_lease() => self.due = now,
            Some(_) => {}
        }
    }

    /// Whether this node has the vote.
    pub fn holds(&self, now: Mono) -> bool {
        self.until.is_some_and(|until| until > now)
    }

    /// What to do now.
    pub fn next(&self, now: Mono) -> Next {
        match self.side.enough {
            false if self.until.is_some() => Next::LetGo,
            false => Next::Wait(Mono::NEVER),
            true if self.due > now => Next::Wait(self.due),
            true => Next::Ask,
        }
    }

    fn present_lease(&self) -> Duration {
        if self.side.members.len() < 2 { self.lease.max(ALONE) } else { self.lease }
    }

    /// How long the answer may take.
    pub fn patience(&self) -> Duration {
        (self.present_lease() / PART).max(RETRY)
    }

    /// A lease that is longer than the next one will be: the node is to go by this one first, since the witness will.
    pub fn shorten(&mut self, now: Mono) -> Option<Mono> {
        let next = now + self.present_lease();
        let longer = self.until.as_mut().filter(|until| **until > next)?;
        *longer = next;
        Some(next)
    }

    /// The question. To be asked at once, over a channel that is there already, and after [`Holder::shorten`].
    pub fn claim(&mut self, now: Mono, by: Who) -> Claim {
        let ms = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(LEASE_MS_MAX).min(LEASE_MS_MAX);
        let handover = if self.several { self.side.handover } else { Duration::ZERO };
        let (lease_ms, handover_ms) = (ms(self.present_lease()), ms(handover));
        let claim = Claim { by, number: now.as_nanos(), lease_ms, handover_ms, holds: self.holds(now) };
        self.asked = Some((now, claim));
        claim
    }

    /// The witness does not answer.
    pub fn failed(&mut self, now: Mono) {
        self.asked = None;
        self.due = now + RETRY;
    }

    /// The answer to the last question.
    pub fn answered(&mut self, now: Mono, answer: Answer) -> News {
        let Some((asked, claim)) = self.asked.take() else {
            return News::Failed("an answer to no question".into());
        };
        let lease = Duration::from_millis(claim.lease_ms.into());
        match answer {
            Answer::Yours { memory } => {
                // From before it asked: the witness counts from later on.
                let until = asked + lease;
                self.until = Some(until);
                // Also where it lasts longer: the node may have given it up for a moment.
                self.due = asked + self.lease / PART;
                News::Held(until, (!claim.holds).then_some(memory))
            }
            Answer::Taken { by, left_ms } => {
                self.until = None;
                let left = Duration::from_millis(left_ms.into());
                // A member of this side that has it keeps it for all.
                let ours = by.is_some_and(|by| self.side.members.contains_key(&by));
                let pause = if ours { self.lease / 2 } else { left.min(self.lease / PART) + self.head_start };
                self.due = now + pause.max(Duration::from_millis(1));
                News::Taken(by)
            }
            Answer::Refused(why) => {
                (self.until, self.refused_until) = (None, now + RETRY);
                self.due = now + self.lease;
                News::Refused(why)
            }
            Answer::Failed(why) => {
                self.due = now + RETRY;
                News::Failed(why)
            }
            Answer::Done => {
                self.due = now + RETRY;
                News::Failed("an answer to another question".into())
            }
        }
    }

    /// Nothing goes on with the vote here.
    pub fn let_go(&mut self) {
        self.until = None;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use base::{Epoch, Incarnation};

    use super::*;
    use crate::lease::{Kept, Lease};

    fn at(ms: u64) -> Mono {
        Mono::ZERO + Duration::from_millis(ms)
    }

    fn side(members: &[u32], enough: bool) -> Side {
        let members: BTreeMap<_, _> = members.iter().map(|&n| (NodeId(n), Incarnation(1))).collect();
        Side { members, enough, handover: Duration::ZERO }
    }

    /// One of two nodes; the other one is dead after a second.
    fn node(me: u32) -> Holder {
        Holder::new(NodeId(me), &[NodeId(1), NodeId(2)], Duration::from_secs(1))
    }

    fn who(node: u32) -> Who {
        Who { node: NodeId(node), incarnation: Incarnation(1), epoch: Epoch(1) }
    }

    /// Asks where the node wants to; both ways take `way` milliseconds. Gives whether it has the vote then.
    fn turn(holder: &mut Holder, lease: &mut Lease, me: u32, now: u64, way: u64) -> bool {
        if holder.next(at(now)) == Next::Ask {
            let claim = holder.claim(at(now), who(me));
            let answer = match lease.claim(at(now + way), &claim) {
                Ok(_) => Answer::Yours { memory: Vec::new() },
                Err(busy) => {
                    Answer::Taken { by: busy.by, left_ms: busy.left.as_millis().try_into().unwrap() }
                }
            };
            holder.answered(at(now + 2 * way), answer);
        }
        holder.holds(at(now + 2 * way))
    }

    #[test]
    fn a_node_that_was_refused_has_time_for_its_next_view() {
        let mut one = node(1);
        one.side(at(0), side(&[1, 2], true));
        one.claim(at(0), who(1));
        assert_eq!(one.answered(at(1), Answer::Refused("fenced".into())), News::Refused("fenced".into()));
        one.side(at(2), side(&[1], true));
        assert_eq!(one.next(at(2)), Next::Wait(at(1) + RETRY));
    }

    #[test]
    fn two_that_lose_each_other_and_both_reach_the_witness() {
        let (mut one, mut two, mut lease) = (node(1), node(2), Lease::new(at(0), Kept::default()));
        one.side(at(0), side(&[1, 2], true));
        two.side(at(0), side(&[1, 2], true));
        let mut held = [0; 2];
        for ms in 0..20_000 {
            if ms == 5000 {
                one.side(at(ms), side(&[1], true));
                two.side(at(ms), side(&[2], true));
            }
            let has = [turn(&mut one, &mut lease, 1, ms, 0), turn(&mut two, &mut lease, 2, ms, 0)];
            assert_ne!(has, [true, true], "at {ms} ms");
            held = [held[0] + u32::from(has[0]), held[1] + u32::from(has[1])];
        }
        assert_eq!(held, [20_000, 0], "who has it keeps it");
    }

    #[test]
    fn the_survivor_has_it_soon_after_the_holder_died() {
        let (mut one, mut two, mut lease) = (node(1), node(2), Lease::new(at(0), Kept::default()));
        one.side(at(0), side(&[1, 2], true));
        two.side(at(0), side(&[1, 2], true));
        for ms in 0..5000 {
            assert!(turn(&mut one, &mut lease, 1, ms, 0) && !turn(&mut two, &mut lease, 2, ms, 0));
        }
        two.side(at(5700), side(&[2], true));
        let got = (5700..).find(|&ms| turn(&mut two, &mut lease, 2, ms, 0)).unwrap();
        assert!(got <= 6100, "{got}");
    }

    #[test]
    fn of_two_nodes_the_survivor_has_it_when_it_has_noticed_the_death() {
        let nodes = [NodeId(1), NodeId(2)];
        let [mut one, mut two] = nodes.map(|me| Holder::new(me, &nodes, Duration::from_millis(500)));
        let mut lease = Lease::new(at(0), Kept::default());
        one.side(at(0), side(&[1, 2], true));
        assert!((0..=5000).all(|ms| turn(&mut one, &mut lease, 1, ms, 0)));
        two.side(at(5500), side(&[2], true));
        assert_eq!((5500..).find(|&ms| turn(&mut two, &mut lease, 2, ms, 0)), Some(5550));
    }

    #[test]
    fn who_was_alone_has_a_short_lease_as_soon_as_somebody_is_there() {
        let (mut one, mut two, mut lease) = (node(1), node(2), Lease::new(at(0), Kept::default()));
        one.side(at(0), side(&[1], true));
        assert!(turn(&mut one, &mut lease, 1, 0, 0));
        one.side(at(1), side(&[1, 2], true));
        assert_eq!(one.next(at(1)), Next::Ask);
        one.shorten(at(1));
        assert!(turn(&mut one, &mut lease, 1, 1, 0));
        // It dies at once.
        two.side(at(600), side(&[2], true));
        let got = (600..).find(|&ms| turn(&mut two, &mut lease, 2, ms, 0)).unwrap();
        assert!(got <= 1100, "{got}");
    }

    #[test]
    fn whoever_has_no_use_for_it_gives_it_back() {
        let (mut one, mut lease) = (node(1), Lease::new(at(0), Kept::default()));
        assert_eq!(one.next(at(0)), Next::Wait(Mono::NEVER));
        one.side(at(0), side(&[1], true));
        assert!(turn(&mut one, &mut lease, 1, 0, 5));
        one.side(at(20), side(&[1], false));
        assert_eq!(one.next(at(20)), Next::LetGo);
        one.let_go();
        assert_eq!(one.next(at(20)), Next::Wait(Mono::NEVER));
    }

    #[test]
    fn the_lease_counts_from_before_the_question_and_a_late_answer_is_worth_nothing() {
        let (mut two, mut lease) = (node(2), Lease::new(at(0), Kept::default()));
        two.side(at(0), side(&[1, 2], true));
        assert_eq!(two.next(at(0)), Next::Wait(at(50)), "the lower one goes first");
        assert!(!turn(&mut two, &mut lease, 2, 50, 500), "a second later it is over");
        assert!(!two.holds(at(1050)));
        let claim = two.claim(at(2000), who(2));
        assert!(!claim.holds);
        assert_eq!(
            two.answered(at(2001), Answer::Yours { memory: vec![7] }),
            News::Held(at(3000), Some(vec![7]))
        );
        assert!(two.claim(at(2999), who(2)).holds && !two.claim(at(3000), who(2)).holds);
    }

    /// What is on its way in the test below.
    #[derive(Clone, Copy)]
    enum Way {
        Asked(Claim),
        Answered(Option<NodeId>),
    }

    /// Whatever messages take, in whatever order connections that were given up are read, and whoever restarts: at most one
    /// counts on the vote.
    #[test]
    fn never_two_at_a_time() {
        use base::Entropy;
        let nodes = [NodeId(1), NodeId(2), NodeId(3)];
        let mut changes = 0;
        for seed in 0..200 {
            let mut random = base::random::SeededRandom::new(seed);
            let mut all = nodes.map(|n| Holder::new(n, &nodes, Duration::from_millis(400)));
            let mut lease = Lease::new(at(0), Kept::default());
            let mut ways: [Option<(u64, Way)>; 3] = [None; 3];
            // Questions whose connections were given up.
            let mut late: Vec<(u64, Claim)> = Vec::new();
            let mut last = None;
            for now in 1..20_000 {
                if random.below(4000) == 0 {
                    lease = Lease::new(at(now), lease.kept().clone());
                    late.clear();
                    for (holder, _) in
                        all.iter_mut().zip(&mut ways).filter_map(|(h, w)| w.take().map(|w| (h, w)))
                    {
                        holder.failed(at(now));
                    }
                }
                if random.below(2000) == 0 {
                    let alone = random.below(2) == 0;
                    all.iter_mut().zip(1..).for_each(|(h, n)| {
                        h.side(at(now), if alone { side(&[n], true) } else { side(&[1, 2, 3], true) });
                    });
                }
                for (_, claim) in late.extract_if(.., |(then, _)| *then <= now) {
                    // Nobody hears the answer.
                    let _ = lease.claim(at(now), &claim);
                }
                for (n, holder) in all.iter_mut().enumerate() {
                    let arrives = now + 1 + random.below(30) * random.below(60);
                    let gives_up = random.below(300) == 0;
                    ways[n] = match ways[n] {
                        Some((then, Way::Asked(claim))) if gives_up => {
                            late.push((then + random.below(3000), claim));
                            holder.failed(at(now));
                            None
                        }
                        Some((then, Way::Asked(claim))) if then <= now => {
                            let by = lease.claim(at(now), &claim).err().map(|b| b.by.unwrap_or(NodeId(0)));
                            Some((arrives, Way::Answered(by)))
                        }
                        Some((then, Way::Answered(by))) if then <= now => {
                            holder.answered(
                                at(now),
                                match by {
                                    None => Answer::Yours { memory: Vec::new() },
                                    Some(_) => Answer::Taken { by, left_ms: 0 },
                                },
                            );
                            None
                        }
                        None if holder.next(at(now)) == Next::Ask => {
                            holder.shorten(at(now));
                            Some((arrives, Way::Asked(holder.claim(at(now), who(n as u32 + 1)))))
                        }
                        way => way,
                    };
                }
                let held: Vec<usize> = (0..3).filter(|&n| all[n].holds(at(now))).collect();
                assert!(held.len() <= 1, "seed {seed}, {now} ms: {held:?} have the vote");
                if held.first().is_some_and(|h| last.replace(*h) != Some(*h)) {
                    changes += 1;
                }
            }
        }
        assert!(changes > 400, "{changes}");
    }
}
