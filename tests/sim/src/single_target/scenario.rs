//! The scenarios of the target simulation: participants, load and faults.

use std::time::Duration;

/// The features and faults that are enabled in a target simulation.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// The name used on the command line.
    pub name: &'static str,
    /// A one-line description.
    pub description: &'static str,
    /// The number of initiators.
    pub initiators: usize,
    /// The number of LUNs, each on its own disk.
    pub lun_count: usize,
    /// The duration of the load, in virtual time.
    pub time: Duration,
    /// Links are cut, noticed by both ends or by only one.
    pub cuts: bool,
    /// Bits flip on links with digests.
    pub flips: bool,
    /// The target and its disks lose power.
    pub power: bool,
    /// The target's process is killed while the disks stay up.
    pub kills: bool,
    /// Disks stall.
    pub stalls: bool,
    /// Disks fail reads, writes and flushes.
    pub errors: bool,
    /// Initiators use persistent reservations on LUN 0.
    pub reservations: bool,
    /// All initiators except the first are cluster nodes, and get fenced.
    pub fences: bool,
    /// Initiators send task management functions.
    pub management: bool,
}

const BASELINE: Scenario = Scenario {
    name: "calm",
    description: "no faults: checks the protocol, the data and task management",
    initiators: 3,
    lun_count: 2,
    time: Duration::from_millis(150),
    cuts: false,
    flips: false,
    power: false,
    kills: false,
    stalls: false,
    errors: false,
    reservations: false,
    fences: false,
    management: true,
};

/// All scenarios.
pub const ALL: &[Scenario] = &[
    BASELINE,
    Scenario {
        name: "network",
        description: "links break, slow down and flip bits",
        cuts: true,
        flips: true,
        stalls: true,
        ..BASELINE
    },
    Scenario {
        name: "power",
        description: "the node loses power, and disks tear and lose unflushed writes",
        power: true,
        cuts: true,
        ..BASELINE
    },
    Scenario {
        name: "kill",
        description: "the target is killed and restarted",
        kills: true,
        cuts: true,
        ..BASELINE
    },
    Scenario {
        name: "disk",
        description: "disks fail and stall",
        errors: true,
        stalls: true,
        power: true,
        ..BASELINE
    },
    Scenario {
        name: "reservations",
        description: "persistent reservations with broken links, kills and power losses",
        initiators: 4,
        reservations: true,
        cuts: true,
        kills: true,
        power: true,
        ..BASELINE
    },
    Scenario {
        name: "fences",
        description: "initiators are fenced while they write, disks stall, and the target crashes",
        initiators: 4,
        fences: true,
        reservations: true,
        stalls: true,
        kills: true,
        power: true,
        ..BASELINE
    },
    Scenario {
        name: "everything",
        description: "all kinds of faults",
        initiators: 4,
        cuts: true,
        flips: true,
        power: true,
        kills: true,
        stalls: true,
        errors: true,
        reservations: true,
        fences: true,
        ..BASELINE
    },
];
