//! The fault schedule of a simulation. It is generated from the seed in advance, so that faults can be omitted when investigating
//! a failure.

use std::fmt;
use std::str::FromStr;

use base::random::SeededRandom;
use base::{Entropy, NodeId};

use super::Scenario;
use super::scenario::QuorumDiskUse;
use super::scripted_faults::FaultScript;

/// The kind of a fault. Each variant explains the meaning of the fault's `what` and `ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// A node loses power and restarts after `ms`.
    Crash,
    /// A node's process exits while its host stays up.
    End,
    /// All nodes lose power at once, and restart one by one within `ms`.
    Blackout,
    /// A node loses power and its disk, and restarts as a new node after `ms`.
    Renew,
    /// A node pauses for `ms`, and then resumes without noticing.
    Pause,
    /// Like `Pause`, but the node's clock stops too, as in a suspended virtual machine. With a quorum disk, the clock keeps
    /// running.
    Freeze,
    /// The nodes in the bit mask `what` are partitioned from the others.
    Halves,
    /// A node and node `what` cannot reach each other.
    Pair,
    /// A node cannot reach node `what`, but the reverse direction works.
    OneWay,
    /// A node receives nothing, but can still send.
    Deaf,
    /// A node cannot send, but still receives everything.
    Mute,
    /// A node's address number `what` is unreachable.
    Path,
    /// The link between a node and node `what` (0: all nodes) alternates between down and up, for `ms` each.
    Flap,
    /// `what` datagrams per thousand are lost, and others are duplicated or delayed.
    Noise,
    /// Fence requests to the storage fail (`what` = 1), hang (2) or are answered late (3).
    Storage,
    /// Like `Storage`, for the power switches.
    Power,
    /// Each write to a node's stable storage takes up to `ms`.
    SlowStore,
    /// A node's wall clock jumps by `what` hours, backwards if `ms` is odd.
    Calendar,
    /// A node cannot reach the quorum disk.
    DiskCut,
    /// `what` reads and writes per thousand fail on the quorum disk.
    DiskTrouble,
    /// A node leaves, and rejoins after `ms`.
    Leave,
    /// A node proposes a new cluster.conf, and node `what` (0: none) concurrently proposes another. `ms` is a random number that
    /// selects the changes.
    Configure,
    /// The replication connection breaks and cannot be re-established for `ms`, and one node notices immediately. The connections
    /// of that node's lock manager also break.
    Line,
    /// The disk of a replicated device fails (`what` = 1), hangs (2) or is slower by `ms` (3).
    Medium,
    /// All ongoing faults end.
    Calm,
}

/// All kinds, with the names used in the text form of a schedule.
const FAULT_NAMES: [(FaultKind, &str); 25] = [
    (FaultKind::Crash, "crash"),
    (FaultKind::End, "end"),
    (FaultKind::Blackout, "blackout"),
    (FaultKind::Renew, "renew"),
    (FaultKind::Pause, "pause"),
    (FaultKind::Freeze, "freeze"),
    (FaultKind::Halves, "halves"),
    (FaultKind::Pair, "pair"),
    (FaultKind::OneWay, "oneway"),
    (FaultKind::Deaf, "deaf"),
    (FaultKind::Mute, "mute"),
    (FaultKind::Path, "path"),
    (FaultKind::Flap, "flap"),
    (FaultKind::Noise, "noise"),
    (FaultKind::Storage, "storage"),
    (FaultKind::Power, "power"),
    (FaultKind::SlowStore, "slowstore"),
    (FaultKind::Calendar, "calendar"),
    (FaultKind::DiskCut, "diskcut"),
    (FaultKind::DiskTrouble, "disktrouble"),
    (FaultKind::Leave, "leave"),
    (FaultKind::Configure, "configure"),
    (FaultKind::Line, "line"),
    (FaultKind::Medium, "medium"),
    (FaultKind::Calm, "calm"),
];

impl FaultKind {
    fn name(self) -> &'static str {
        FAULT_NAMES.iter().find(|k| k.0 == self).map_or("", |k| k.1)
    }
}

/// A fault. Its text form is `KIND-NODE-WHAT-MS-AFTER`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScheduledFault {
    /// The delay since the previous fault, in milliseconds.
    pub after_ms: u32,
    /// The kind of fault.
    pub kind: FaultKind,
    /// The affected node.
    pub node: NodeId,
    /// A parameter whose meaning depends on the [`FaultKind`].
    pub what: u32,
    /// A time in milliseconds whose meaning depends on the [`FaultKind`].
    pub ms: u32,
}

/// A sequence of faults, which can also be given as a command-line argument.
pub type Schedule = world::Schedule<ScheduledFault>;

/// Generates a seed's schedule for `nodes` nodes with `paths` addresses each. If `bad` is set, all faults affect that node.
pub(super) fn draw(
    scenario: &Scenario,
    random: &mut SeededRandom,
    nodes: u32,
    paths: u32,
    bad: Option<NodeId>,
) -> Schedule {
    let mut draw = FaultGenerator { random, nodes, paths, bad };
    let indexes = 0..scenario.accidents;
    if scenario.moments {
        return world::Schedule(indexes.map(|n| draw.moment(n % 2 == 1)).collect());
    }
    if scenario.last {
        let first = draw.below(nodes);
        let node = |n| NodeId(1 + (first + n) % nodes);
        let crash =
            |n| ScheduledFault { after_ms: 1000, kind: FaultKind::Crash, node: node(n), what: 0, ms: 0 };
        return world::Schedule(indexes.take(nodes as usize - 1).map(crash).collect());
    }
    if let Some(script) = scenario.story {
        let first = draw.below(nodes);
        let all = if script == FaultScript::Leavers { nodes - 1 } else { scenario.accidents };
        return world::Schedule(
            (0..all).map(|n| draw.scripted_fault(script, 1 + (first + n) % nodes)).collect(),
        );
    }
    world::Schedule(indexes.map(|_| draw.random_fault(scenario)).collect())
}

struct FaultGenerator<'a> {
    random: &'a mut SeededRandom,
    nodes: u32,
    paths: u32,
    bad: Option<NodeId>,
}

impl FaultGenerator<'_> {
    fn below(&mut self, bound: u32) -> u32 {
        self.random.below(u64::from(bound)) as u32
    }

    /// Returns a fault that cuts or restores the link between the first two nodes.
    fn moment(&mut self, ends: bool) -> ScheduledFault {
        let (kind, after_ms) =
            if ends { (FaultKind::Calm, 1 + self.below(1800)) } else { (FaultKind::Pair, 1500) };
        ScheduledFault { after_ms, kind, node: NodeId(1), what: 2, ms: 0 }
    }

    /// Returns the next fault of a script.
    fn scripted_fault(&mut self, script: FaultScript, node: u32) -> ScheduledFault {
        let kinds = match script {
            FaultScript::Leavers => [FaultKind::Leave; 3],
            FaultScript::Starts => [FaultKind::Crash, FaultKind::Blackout, FaultKind::Pair],
            FaultScript::Ended => [FaultKind::End, FaultKind::End, FaultKind::Pause],
            FaultScript::Fenced => [FaultKind::Calm, FaultKind::Crash, FaultKind::Pair],
        };
        let kind = kinds[self.below(3) as usize];
        let ms = if kind == FaultKind::Pause { 500 + self.below(6000) } else { self.below(4000) };
        // Vary the scale, because broadcasts take about a millisecond and fence devices up to a second.
        let ms = if script == FaultScript::Fenced { ms >> self.below(13) } else { ms };
        ScheduledFault { after_ms: 1 + self.below(1500), kind, node: NodeId(node), what: 0, ms }
    }

    fn random_fault(&mut self, s: &Scenario) -> ScheduledFault {
        use FaultKind::{
            Calendar, Calm, Configure, Crash, Deaf, DiskCut, DiskTrouble, End, Flap, Freeze, Halves, Leave,
            Line, Medium, Mute, Noise, OneWay, Pair, Path, Pause, Power, Renew, SlowStore, Storage,
        };
        let after_ms = 1 + self.below(1500);
        // If a single pair is cut, it is impossible to tell which of the two nodes is faulty.
        let one = self.bad.is_some();
        let groups: [(bool, &[FaultKind]); 12] = [
            (s.crashes, &[Crash, Crash, End]),
            // A node whose clock was stopped would answer requests without knowing that its lease has expired.
            (s.pauses, if s.replica || s.volumes { &[Pause] } else { &[Pause, Freeze] }),
            (
                s.partitions,
                if one {
                    &[Halves, Deaf, Mute, Path]
                } else {
                    &[Halves, Pair, OneWay, Deaf, Mute, Path, Flap]
                },
            ),
            (s.renewals, &[Renew]),
            (s.noise, &[Noise]),
            (s.devices, &[Storage, Power, SlowStore, Calendar]),
            (s.disk != QuorumDiskUse::No, &[DiskCut, DiskTrouble]),
            (s.leaves, &[Leave]),
            (s.configures, &[Configure]),
            (s.replica, &[Line, Line, Medium]),
            (s.volumes, &[Line]),
            (!s.budget, &[Calm]),
        ];
        let on: Vec<_> = groups.into_iter().filter(|g| g.0).map(|g| g.1).collect();
        let group = if s.budget { &[Crash][..] } else { on[self.below(on.len() as u32) as usize] };
        let kind = group[self.below(group.len() as u32) as usize];
        let kind = if kind == Crash && !one && self.below(12) == 0 { FaultKind::Blackout } else { kind };
        let node = self.bad.unwrap_or(NodeId(1 + self.below(self.nodes)));
        // Always reinstall the same node. If several lose their state, the cluster cannot know what was agreed.
        let node = if kind == Renew { NodeId(self.nodes) } else { node };
        let other = 1 + (node.0 + self.below(self.nodes - 1)) % self.nodes;
        let (what, ms) = match kind {
            Crash | End | Renew | FaultKind::Blackout => (0, self.below(4000)),
            Pause if s.replica || s.volumes => (0, self.below(6000)),
            Pause | Freeze | Leave => (0, self.below(2000)),
            Line => (0, self.below(1500)),
            Medium => (1 + self.below(3), self.below(50)),
            Halves if one => (1 << (node.0 - 1), 0),
            Halves => (self.below(1 << self.nodes), 0),
            Pair | OneWay => (other, 0),
            Flap => (if self.below(2) == 0 { 0 } else { other }, 20 + self.below(1500)),
            Path => (self.below(self.paths), 0),
            Noise | DiskTrouble => (self.below(200), 0),
            Storage | Power => (1 + self.below(3), 0),
            // A disk may also hang.
            SlowStore if self.below(4) == 0 => (0, self.below(8000)),
            SlowStore => (0, self.below(500)),
            Configure => (if self.below(3) == 0 { other } else { 0 }, self.below(1000)),
            Calendar => (self.below(10_000), self.below(2)),
            Deaf | Mute | DiskCut | Calm => (0, 0),
        };
        ScheduledFault { after_ms, kind, node, what, ms }
    }
}

impl ScheduledFault {
    /// Describes the fault in prose.
    pub fn words(&self) -> String {
        let ScheduledFault { after_ms, kind, node, what, ms } = *self;
        let behavior =
            ["works", "fails", "hangs", "replies late"].get(what as usize).copied().unwrap_or("works");
        let side = || {
            let nodes = (0..32).filter(|n| what & 1 << n != 0).map(|n: u32| (n + 1).to_string());
            nodes.collect::<Vec<_>>().join(", ")
        };
        let text = match kind {
            FaultKind::Crash => format!("node {node} loses power and restarts after {ms} ms"),
            FaultKind::End => format!("the process of node {node} exits"),
            FaultKind::Blackout => format!("all nodes lose power and restart within {ms} ms"),
            FaultKind::Renew => {
                format!("node {node} loses power and its disk, and restarts as a new node after {ms} ms")
            }
            FaultKind::Pause => format!("node {node} pauses for {ms} ms"),
            FaultKind::Freeze => format!("node {node} pauses for {ms} ms, and its clock stops"),
            FaultKind::Halves => format!("nodes {} are partitioned from the others", side()),
            FaultKind::Pair => format!("nodes {node} and {what} cannot reach each other"),
            FaultKind::OneWay => format!("node {node} cannot reach node {what}"),
            FaultKind::Deaf => format!("node {node} cannot receive"),
            FaultKind::Mute => format!("node {node} cannot send"),
            FaultKind::Path => format!("address {what} of node {node} is unreachable"),
            FaultKind::Flap if what == 0 => format!("the links of node {node} flap every {ms} ms"),
            FaultKind::Flap => format!("the link between nodes {node} and {what} flaps every {ms} ms"),
            FaultKind::Noise => {
                format!("{what} in 1000 datagrams are lost, and others are delayed or duplicated")
            }
            FaultKind::Storage => format!("storage fencing {behavior}"),
            FaultKind::Power => format!("power fencing {behavior}"),
            FaultKind::SlowStore => format!("writes to the stable storage of node {node} take up to {ms} ms"),
            FaultKind::Calendar if ms % 2 == 1 => {
                format!("the wall clock of node {node} jumps back by {what} hours")
            }
            FaultKind::Calendar => format!("the wall clock of node {node} jumps forward by {what} hours"),
            FaultKind::DiskCut => format!("node {node} cannot reach the quorum disk"),
            FaultKind::DiskTrouble => format!("{what} in 1000 reads and writes fail on the quorum disk"),
            FaultKind::Leave => format!("node {node} leaves and rejoins after {ms} ms"),
            FaultKind::Configure if what == 0 => format!("node {node} changes cluster.conf"),
            FaultKind::Configure => format!("nodes {node} and {what} change cluster.conf concurrently"),
            FaultKind::Line => {
                format!("the replication or lock manager connections of node {node} break for {ms} ms")
            }
            FaultKind::Medium => {
                let behavior =
                    ["fails", "hangs"].get((what as usize).wrapping_sub(1)).copied().unwrap_or("is slow");
                format!("the replicated disk of node {node} {behavior}")
            }
            FaultKind::Calm => "all ongoing faults end".to_owned(),
        };
        format!("after {after_ms} ms: {text}")
    }
}

impl fmt::Display for ScheduledFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}-{}-{}", self.kind.name(), self.node, self.what, self.ms, self.after_ms)
    }
}

impl FromStr for ScheduledFault {
    type Err = String;

    fn from_str(text: &str) -> Result<ScheduledFault, String> {
        let mut parts = text.split('-');
        let kind = parts.next().and_then(|name| FAULT_NAMES.iter().find(|k| k.1 == name)).map(|k| k.0);
        let numbers: Vec<u32> = parts.filter_map(|n| n.parse().ok()).collect();
        match (kind, &numbers[..]) {
            (Some(kind), &[node, what, ms, after_ms]) => {
                Ok(ScheduledFault { after_ms, kind, node: NodeId(node), what, ms })
            }
            _ => Err(format!("invalid fault {text:?}: expected KIND-NODE-WHAT-MS-AFTER")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_round_trips_through_text() {
        for scenario in super::super::ALL {
            for seed in 0..50 {
                let drawn = draw(scenario, &mut SeededRandom::new(seed), 5, 2, None);
                assert_eq!(drawn.to_string().parse(), Ok(drawn.clone()));
                assert!(drawn.0.iter().all(|fault| fault.words().starts_with("after")));
            }
        }
        assert!("crash-1-2-3".parse::<Schedule>().is_err() && "fire-1-2-3-4".parse::<Schedule>().is_err());
    }
}
