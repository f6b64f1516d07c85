//! The fault schedule of a simulation. It is generated from the seed in advance, so that faults can be omitted when investigating
//! a failure.

use std::fmt;
use std::str::FromStr;

use base::random::SeededRandom;
use base::{Entropy, NodeId};

use super::Scenario;
use super::scenario::QuorumDiskUse;
use super::scripted_faults::FaultScript;

/// The kind of a fault. Each variant explains the meaning of the fault's `parameter` and `ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// A node loses power and restarts after `ms`.
    Crash,
    /// A node's process exits while its host stays up.
    ProcessExit,
    /// All nodes lose power at once, and restart one by one within `ms`.
    Blackout,
    /// A node loses power and its disk, and restarts as a new node after `ms`.
    Renew,
    /// A node pauses for `ms`, and then resumes without noticing.
    Pause,
    /// Like `Pause`, but the node's clock stops too, as in a suspended virtual machine. With a quorum disk, the clock keeps
    /// running.
    Freeze,
    /// The nodes in the bit mask `parameter` are partitioned from the others.
    Halves,
    /// A node and node `parameter` cannot reach each other.
    PairCut,
    /// A node cannot reach node `parameter`, but the reverse direction works.
    OneWayCut,
    /// A node receives nothing, but can still send.
    InboundCut,
    /// A node cannot send, but still receives everything.
    OutboundCut,
    /// A node's address number `parameter` is unreachable.
    Path,
    /// The link between a node and node `parameter` (0: all nodes) alternates between down and up, for `ms` each.
    Flap,
    /// `parameter` datagrams per thousand are lost, and others are duplicated or delayed.
    Noise,
    /// Fence requests to the storage fail (`parameter` = 1), hang (2) or are answered late (3).
    Storage,
    /// Like `Storage`, for the power switches.
    Power,
    /// Each write to a node's stable storage takes up to `ms`.
    SlowStore,
    /// A node's wall clock jumps by `parameter` hours, backwards if `ms` is odd.
    Calendar,
    /// A node cannot reach the quorum disk.
    DiskCut,
    /// `parameter` reads and writes per thousand fail on the quorum disk.
    DiskErrors,
    /// A node leaves, and rejoins after `ms`.
    Leave,
    /// A node announces a restart, leaves, and rejoins after `ms`. It then has its state, unless `parameter` is 0.
    Restart,
    /// A node proposes a new cluster.conf, and node `parameter` (0: none) concurrently proposes another. `ms` is a random number that
    /// selects the changes.
    Configure,
    /// The replication connection breaks and cannot be re-established for `ms`, and one node notices immediately. The connections
    /// of that node's lock manager also break.
    ConnectionCut,
    /// The disk of a replicated device fails (`parameter` = 1), hangs (2) or is slower by `ms` (3).
    Medium,
    /// All ongoing faults end.
    ClearAll,
}

/// All kinds, with the names used in the text form of a schedule.
const FAULT_NAMES: [(FaultKind, &str); 26] = [
    (FaultKind::Crash, "crash"),
    (FaultKind::ProcessExit, "end"),
    (FaultKind::Blackout, "blackout"),
    (FaultKind::Renew, "renew"),
    (FaultKind::Pause, "pause"),
    (FaultKind::Freeze, "freeze"),
    (FaultKind::Halves, "halves"),
    (FaultKind::PairCut, "pair"),
    (FaultKind::OneWayCut, "oneway"),
    (FaultKind::InboundCut, "deaf"),
    (FaultKind::OutboundCut, "mute"),
    (FaultKind::Path, "path"),
    (FaultKind::Flap, "flap"),
    (FaultKind::Noise, "noise"),
    (FaultKind::Storage, "storage"),
    (FaultKind::Power, "power"),
    (FaultKind::SlowStore, "slowstore"),
    (FaultKind::Calendar, "calendar"),
    (FaultKind::DiskCut, "diskcut"),
    (FaultKind::DiskErrors, "disktrouble"),
    (FaultKind::Leave, "leave"),
    (FaultKind::Restart, "restart"),
    (FaultKind::Configure, "configure"),
    (FaultKind::ConnectionCut, "line"),
    (FaultKind::Medium, "medium"),
    (FaultKind::ClearAll, "calm"),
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
    pub parameter: u32,
    /// A time in milliseconds whose meaning depends on the [`FaultKind`].
    pub ms: u32,
}

/// A sequence of faults, which can also be given as a command-line argument.
pub type Schedule = world::Schedule<ScheduledFault>;

/// Generates a seed's schedule for `nodes` nodes with `paths` addresses each. If `bad` is set, all faults affect that node.
pub(super) fn generate_schedule(
    scenario: &Scenario,
    random: &mut SeededRandom,
    nodes: u32,
    paths: u32,
    bad: Option<NodeId>,
) -> Schedule {
    let mut draw = FaultGenerator { random, nodes, paths, faulty_node: bad };
    let indexes = 0..scenario.fault_count;
    if scenario.brief_cuts {
        return world::Schedule(indexes.map(|n| draw.link_toggle_fault(n % 2 == 1)).collect());
    }

    if scenario.last {
        let first = draw.below(nodes);
        let node = |n| NodeId(1 + (first + n) % nodes);
        let crash =
            |n| ScheduledFault { after_ms: 1000, kind: FaultKind::Crash, node: node(n), parameter: 0, ms: 0 };

        return world::Schedule(indexes.take(nodes as usize - 1).map(crash).collect());
    }

    if let Some(script) = scenario.script {
        let first = draw.below(nodes);
        let all = if script == FaultScript::PermanentLeaves { nodes - 1 } else { scenario.fault_count };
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
    faulty_node: Option<NodeId>,
}

impl FaultGenerator<'_> {
    fn below(&mut self, bound: u32) -> u32 {
        self.random.below(u64::from(bound)) as u32
    }

    /// Returns a fault that cuts or restores the link between the first two nodes.
    fn link_toggle_fault(&mut self, ends: bool) -> ScheduledFault {
        let (kind, after_ms) =
            if ends { (FaultKind::ClearAll, 1 + self.below(1800)) } else { (FaultKind::PairCut, 1500) };
        ScheduledFault { after_ms, kind, node: NodeId(1), parameter: 2, ms: 0 }
    }

    /// Returns the next fault of a script.
    fn scripted_fault(&mut self, script: FaultScript, node: u32) -> ScheduledFault {
        let kinds = match script {
            FaultScript::PermanentLeaves => [FaultKind::Leave; 3],
            FaultScript::Starts => [FaultKind::Crash, FaultKind::Blackout, FaultKind::PairCut],
            FaultScript::Ended => [FaultKind::ProcessExit, FaultKind::ProcessExit, FaultKind::Pause],
            FaultScript::SiteShutdowns => [FaultKind::Blackout, FaultKind::DiskCut, FaultKind::Leave],
            FaultScript::Fenced => [FaultKind::ClearAll, FaultKind::Crash, FaultKind::PairCut],
        };

        let kind = kinds[self.below(3) as usize];
        let ms = if kind == FaultKind::Pause { 500 + self.below(6000) } else { self.below(4000) };

        // Vary the scale, because broadcasts take about a millisecond and fence devices up to a second.
        let ms = if script == FaultScript::Fenced { ms >> self.below(13) } else { ms };
        ScheduledFault { after_ms: 1 + self.below(1500), kind, node: NodeId(node), parameter: 0, ms }
    }

    fn random_fault(&mut self, s: &Scenario) -> ScheduledFault {
        use FaultKind::{
            Calendar, ClearAll, Configure, ConnectionCut, Crash, DiskCut, DiskErrors, Flap, Freeze, Halves,
            InboundCut, Leave, Medium, Noise, OneWayCut, OutboundCut, PairCut, Path, Pause, Power,
            ProcessExit, Renew, SlowStore, Storage,
        };

        let after_ms = 1 + self.below(1500);

        // If a single pair is cut, it is impossible to tell which of the two nodes is faulty.
        let one = self.faulty_node.is_some();
        let groups: [(bool, &[FaultKind]); 15] = [
            (s.crashes, &[Crash, Crash, ProcessExit]),
            // A node whose clock was stopped would answer requests without knowing that its lease has expired.
            (s.pauses, if s.replica || s.volumes { &[Pause] } else { &[Pause, Freeze] }),
            (
                s.partitions,
                if one {
                    &[Halves, InboundCut, OutboundCut, Path]
                } else {
                    &[Halves, PairCut, OneWayCut, InboundCut, OutboundCut, Path, Flap]
                },
            ),
            (s.reinstalls, &[Renew]),
            (s.noise, &[Noise]),
            (s.devices, &[Storage, Power, SlowStore, Calendar]),
            (s.disk != QuorumDiskUse::No, &[DiskCut, DiskErrors]),
            (s.leaves, &[Leave]),
            // Three times as likely as the others, so that faults often hit a restart.
            (s.restarts, &[FaultKind::Restart]),
            (s.restarts, &[FaultKind::Restart]),
            (s.restarts, &[FaultKind::Restart]),
            (s.configures, &[Configure]),
            (s.replica, &[ConnectionCut, ConnectionCut, Medium]),
            (s.volumes, &[ConnectionCut]),
            (!s.budget, &[ClearAll]),
        ];

        let on: Vec<_> = groups.into_iter().filter(|g| g.0).map(|g| g.1).collect();
        let group = if s.budget { &[Crash][..] } else { on[self.below(on.len() as u32) as usize] };
        let kind = group[self.below(group.len() as u32) as usize];
        let kind = if kind == Crash && !one && self.below(12) == 0 { FaultKind::Blackout } else { kind };
        let node = self.faulty_node.unwrap_or(NodeId(1 + self.below(self.nodes)));

        // Always reinstall the same node. If several lose their state, the cluster cannot know what was agreed.
        let node = if kind == Renew { NodeId(self.nodes) } else { node };
        let other = 1 + (node.0 + self.below(self.nodes - 1)) % self.nodes;
        let (parameter, ms) = match kind {
            Crash | ProcessExit | Renew | FaultKind::Blackout => (0, self.below(4000)),
            Pause if s.replica || s.volumes => (0, self.below(6000)),
            Pause | Freeze | Leave => (0, self.below(2000)),
            ConnectionCut => (0, self.below(1500)),
            FaultKind::Restart => (self.below(6), self.below(6000) >> self.below(4)),
            Medium => (1 + self.below(3), self.below(50)),
            Halves if one => (1 << (node.0 - 1), 0),
            Halves => (self.below(1 << self.nodes), 0),
            PairCut | OneWayCut => (other, 0),
            Flap => (if self.below(2) == 0 { 0 } else { other }, 20 + self.below(1500)),
            Path => (self.below(self.paths), 0),
            Noise | DiskErrors => (self.below(200), 0),
            Storage | Power => (1 + self.below(3), 0),
            // A disk may also hang.
            SlowStore if self.below(4) == 0 => (0, self.below(8000)),
            SlowStore => (0, self.below(500)),
            Configure => (if self.below(3) == 0 { other } else { 0 }, self.below(1000)),
            Calendar => (self.below(10_000), self.below(2)),
            InboundCut | OutboundCut | DiskCut | ClearAll => (0, 0),
        };

        ScheduledFault { after_ms, kind, node, parameter, ms }
    }
}

impl ScheduledFault {
    /// Describes the fault in prose.
    pub fn describe(&self) -> String {
        let ScheduledFault { after_ms, kind, node, parameter, ms } = *self;
        let behavior =
            ["works", "fails", "hangs", "replies late"].get(parameter as usize).copied().unwrap_or("works");

        let side = || {
            let nodes = (0..32).filter(|n| parameter & 1 << n != 0).map(|n: u32| (n + 1).to_string());
            nodes.collect::<Vec<_>>().join(", ")
        };

        let text = match kind {
            FaultKind::Crash => format!("node {node} loses power and restarts after {ms} ms"),
            FaultKind::ProcessExit => format!("the process of node {node} exits"),
            FaultKind::Blackout => format!("all nodes lose power and restart within {ms} ms"),
            FaultKind::Renew => {
                format!("node {node} loses power and its disk, and restarts as a new node after {ms} ms")
            }
            FaultKind::Pause => format!("node {node} pauses for {ms} ms"),
            FaultKind::Freeze => format!("node {node} pauses for {ms} ms, and its clock stops"),
            FaultKind::Halves => format!("nodes {} are partitioned from the others", side()),
            FaultKind::PairCut => format!("nodes {node} and {parameter} cannot reach each other"),
            FaultKind::OneWayCut => format!("node {node} cannot reach node {parameter}"),
            FaultKind::InboundCut => format!("node {node} cannot receive"),
            FaultKind::OutboundCut => format!("node {node} cannot send"),
            FaultKind::Path => format!("address {parameter} of node {node} is unreachable"),
            FaultKind::Flap if parameter == 0 => format!("the links of node {node} flap every {ms} ms"),
            FaultKind::Flap => format!("the link between nodes {node} and {parameter} flaps every {ms} ms"),
            FaultKind::Noise => {
                format!("{parameter} in 1000 datagrams are lost, and others are delayed or duplicated")
            }
            FaultKind::Storage => format!("storage fencing {behavior}"),
            FaultKind::Power => format!("power fencing {behavior}"),
            FaultKind::SlowStore => format!("writes to the stable storage of node {node} take up to {ms} ms"),
            FaultKind::Calendar if ms % 2 == 1 => {
                format!("the wall clock of node {node} jumps back by {parameter} hours")
            }
            FaultKind::Calendar => {
                format!("the wall clock of node {node} jumps forward by {parameter} hours")
            }
            FaultKind::DiskCut => format!("node {node} cannot reach the quorum disk"),
            FaultKind::DiskErrors => format!("{parameter} in 1000 reads and writes fail on the quorum disk"),
            FaultKind::Leave => format!("node {node} leaves and rejoins after {ms} ms"),
            FaultKind::Restart if parameter == 0 => {
                format!("node {node} restarts for {ms} ms, and loses its state")
            }
            FaultKind::Restart => format!("node {node} restarts for {ms} ms"),
            FaultKind::Configure if parameter == 0 => format!("node {node} changes cluster.conf"),
            FaultKind::Configure => format!("nodes {node} and {parameter} change cluster.conf concurrently"),
            FaultKind::ConnectionCut => {
                format!("the replication or lock manager connections of node {node} break for {ms} ms")
            }
            FaultKind::Medium => {
                let behavior = ["fails", "hangs"]
                    .get((parameter as usize).wrapping_sub(1))
                    .copied()
                    .unwrap_or("is slow");
                format!("the replicated disk of node {node} {behavior}")
            }
            FaultKind::ClearAll => "all ongoing faults end".to_owned(),
        };

        format!("after {after_ms} ms: {text}")
    }
}

impl fmt::Display for ScheduledFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}-{}-{}", self.kind.name(), self.node, self.parameter, self.ms, self.after_ms)
    }
}

impl FromStr for ScheduledFault {
    type Err = String;

    fn from_str(text: &str) -> Result<ScheduledFault, String> {
        let mut parts = text.split('-');
        let kind = parts.next().and_then(|name| FAULT_NAMES.iter().find(|k| k.1 == name)).map(|k| k.0);
        let numbers: Vec<u32> = parts.filter_map(|n| n.parse().ok()).collect();
        match (kind, &numbers[..]) {
            (Some(kind), &[node, parameter, ms, after_ms]) => {
                Ok(ScheduledFault { after_ms, kind, node: NodeId(node), parameter, ms })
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
                let drawn = generate_schedule(scenario, &mut SeededRandom::new(seed), 5, 2, None);
                assert_eq!(drawn.to_string().parse(), Ok(drawn.clone()));
                assert!(drawn.0.iter().all(|fault| fault.describe().starts_with("after")));
            }
        }
        assert!("crash-1-2-3".parse::<Schedule>().is_err() && "fire-1-2-3-4".parse::<Schedule>().is_err());
    }
}
