//! The scenarios of the host simulation: the number of paths and the kinds of faults.

use std::time::Duration;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// A connection breaks at any byte. The target may notice much later.
    Cut,
    /// A connection stops delivering in one or both directions, temporarily or permanently.
    Freeze,
    /// A portal refuses or drops all traffic for a while. Another portal stays up.
    Portal,
    /// All portals are down for less than the replacement timeout.
    Blackout,
    /// All portals are down for longer than the replacement timeout.
    LongBlackout,
    /// A target is killed and restarted while its disks stay up.
    Kill,
    /// A target and its disks lose power.
    Power,
    /// A disk completes no requests for a while.
    Stall,
    /// A disk fails some reads, writes or flushes.
    Fail,
    /// Another initiator resets a LUN or the target.
    Reset,
    /// The host is killed and started again.
    HostCrash,
}

/// The topology and faults of a host simulation.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// The name used on the command line.
    pub name: &'static str,
    /// A one-line description.
    pub description: &'static str,
    /// The number of targets.
    pub nodes: usize,
    /// The number of portals per target. The host has a session with each.
    pub portals: usize,
    /// The number of LUNs per target, each on its own disk.
    pub lun_count: usize,
    /// The total number of requests over all LUNs.
    pub requests: u64,
    /// `node.session.timeo.replacement_timeout`.
    pub replacement: Duration,
    /// The faults to choose from, with equal probability.
    pub fault_kinds: &'static [FaultKind],
}

const BASELINE: Scenario = Scenario {
    name: "host-calm",
    description: "a host with its sessions and disks, without faults",
    nodes: 1,
    portals: 2,
    lun_count: 2,
    requests: 400,
    replacement: Duration::from_secs(120),
    fault_kinds: &[],
};

use FaultKind::{Blackout, Cut, Fail, Freeze, HostCrash, Kill, LongBlackout, Portal, Power, Reset, Stall};

/// All scenarios.
pub const ALL: &[Scenario] = &[
    BASELINE,
    Scenario {
        name: "host-cuts",
        description: "a host whose connections break, stall, or fail in one direction",
        portals: 1,
        fault_kinds: &[Cut, Cut, Freeze, Stall, Reset],
        ..BASELINE
    },
    Scenario {
        name: "host-paths",
        description: "a host with several paths, one of which stays up",
        nodes: 2,
        lun_count: 1,
        portals: 3,
        fault_kinds: &[Portal, Portal, Cut, Freeze, Stall, Reset],
        ..BASELINE
    },
    Scenario {
        name: "host-power",
        description: "a host whose target is killed or loses power",
        fault_kinds: &[Power, Power, Kill, Cut, HostCrash],
        ..BASELINE
    },
    Scenario {
        name: "host-blackout",
        description: "a host that loses all paths for less than the replacement timeout",
        fault_kinds: &[Blackout, Blackout, Cut, Kill],
        ..BASELINE
    },
    Scenario {
        name: "host-replacement",
        description: "a host that loses all paths for longer than the replacement timeout",
        replacement: Duration::from_secs(20),
        fault_kinds: &[LongBlackout, Blackout, Cut, Power],
        ..BASELINE
    },
    Scenario {
        name: "host-disk",
        description: "a host whose LUNs fail and stall",
        fault_kinds: &[Fail, Fail, Stall, Reset],
        ..BASELINE
    },
    Scenario {
        name: "host-everything",
        description: "a host with all kinds of faults",
        nodes: 2,
        replacement: Duration::from_secs(60),
        fault_kinds: &[Cut, Freeze, Portal, Blackout, LongBlackout, Kill, Power, Stall, Reset, HostCrash],
        ..BASELINE
    },
];
