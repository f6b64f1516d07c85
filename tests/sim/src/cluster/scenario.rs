//! The scenarios of the cluster simulator.

use super::scripted_faults::FaultScript;

/// The features and faults that are enabled in a simulated cluster.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// The name used on the command line.
    pub name: &'static str,
    /// A one-line description.
    pub description: &'static str,
    /// The possible cluster sizes, of which the seed chooses one.
    pub nodes: &'static [u32],
    /// The number of faults.
    pub fault_count: u32,
    /// Nodes crash and restart with their persisted state.
    pub crashes: bool,
    /// Nodes are reinstalled and lose all their persisted state.
    pub reinstalls: bool,
    /// Nodes pause for a while and then resume without noticing.
    pub pauses: bool,
    /// The network is partitioned: into halves, between single pairs, in one direction, or so that a node receives nothing.
    pub partitions: bool,
    /// Datagrams are lost, duplicated and delayed.
    pub noise: bool,
    /// Fence devices fail, hang or reply after the timeout, stable storage is slow, and wall clocks jump.
    pub devices: bool,
    /// Nodes leave and rejoin.
    pub leaves: bool,
    /// Nodes restart their daemon, and keep their state meanwhile.
    pub restarts: bool,
    /// cluster.conf changes.
    pub configures: bool,
    /// All faults affect one node, and the other nodes must stay together.
    pub single_faulty_node: bool,
    /// One node crashes at a time, and the others must continue within their stated failover budget.
    pub budget: bool,
    /// Two nodes lose contact for less than the delay before fencing, which must have no consequences.
    pub brief_cuts: bool,
    /// Two of three nodes have a dual-primary replicated device.
    pub replica: bool,
    /// All nodes use the volumes of one volume group.
    pub volumes: bool,
    /// Whether there is a quorum disk.
    pub disk: QuorumDiskUse,
    /// All nodes but one die, one after the other.
    pub last: bool,
    /// A script that replaces the random faults.
    pub script: Option<FaultScript>,
}

/// Whether there is a quorum disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuorumDiskUse {
    /// Never.
    No,
    /// For some seeds. If there is a quorum disk, it has faults too.
    Sometimes,
    /// For all seeds.
    Always,
}

const BASELINE: Scenario = Scenario {
    name: "cluster-calm",
    description: "nodes join, send messages, leave and rejoin",
    nodes: &[2, 3, 4, 5],
    fault_count: 4,
    crashes: false,
    reinstalls: false,
    pauses: false,
    partitions: false,
    noise: false,
    devices: false,
    leaves: true,
    restarts: false,
    configures: true,
    single_faulty_node: false,
    budget: false,
    brief_cuts: false,
    replica: false,
    volumes: false,
    disk: QuorumDiskUse::No,
    last: false,
    script: None,
};

/// All scenarios.
pub const ALL: &[Scenario] = &[
    BASELINE,
    Scenario {
        name: "cluster-budget",
        description: "nodes crash one at a time, and the others resume within the failover budget",
        leaves: false,
        configures: false,
        budget: true,
        ..BASELINE
    },
    Scenario {
        name: "cluster-moments",
        description: "two nodes briefly lose contact, and neither is evicted",
        nodes: &[2],
        fault_count: 8,
        leaves: false,
        brief_cuts: true,
        ..BASELINE
    },
    Scenario {
        name: "cluster-one",
        description: "one node is slow, unreachable or down, and the others keep their membership",
        nodes: &[3, 4, 5],
        fault_count: 8,
        crashes: true,
        pauses: true,
        partitions: true,
        leaves: false,
        configures: false,
        single_faulty_node: true,
        ..BASELINE
    },
    Scenario {
        name: "cluster-partitions",
        description: "the network partitions in every way and loses datagrams",
        nodes: &[3, 4, 5],
        fault_count: 12,
        partitions: true,
        noise: true,
        leaves: false,
        ..BASELINE
    },
    Scenario {
        name: "cluster-two",
        description: "two nodes that can fence each other, with all kinds of faults",
        nodes: &[2],
        fault_count: 10,
        crashes: true,
        pauses: true,
        partitions: true,
        noise: true,
        devices: true,
        ..BASELINE
    },
    Scenario {
        name: "cluster-disk",
        description: "nodes share a quorum disk that is slow, tears and loses writes, and becomes unreachable",
        nodes: &[2, 3, 4, 5],
        fault_count: 14,
        crashes: true,
        pauses: true,
        partitions: true,
        devices: true,
        disk: QuorumDiskUse::Always,
        ..BASELINE
    },
    Scenario {
        name: "cluster-last",
        description: "nodes with a quorum disk fail one by one, and the last one stays quorate",
        nodes: &[2, 3, 4],
        fault_count: 3,
        leaves: false,
        disk: QuorumDiskUse::Always,
        last: true,
        ..BASELINE
    },
    Scenario {
        name: "cluster-leavers",
        description: "nodes leave permanently one by one, and the last one stays quorate",
        nodes: &[3, 4, 5],
        script: Some(FaultScript::PermanentLeaves),
        ..BASELINE
    },
    Scenario {
        name: "cluster-alone",
        description: "one of two nodes starts while its peer is off or unreachable",
        nodes: &[2],
        fault_count: 2,
        script: Some(FaultScript::Starts),
        ..BASELINE
    },
    Scenario {
        name: "cluster-ended",
        description: "exited processes are detected immediately, and paused ones are not declared dead",
        nodes: &[3, 4, 5],
        fault_count: 6,
        script: Some(FaultScript::Ended),
        ..BASELINE
    },
    Scenario {
        name: "cluster-fenced",
        description: "an operator fences a live member, and the others keep or regain quorum",
        nodes: &[2, 2, 2, 3],
        script: Some(FaultScript::Fenced),
        ..BASELINE
    },
    Scenario {
        name: "cluster-site",
        description: "all nodes stop and start in any order, often without their quorum device, and an operator forces quorum",
        nodes: &[2, 2, 2, 3],
        fault_count: 3,
        disk: QuorumDiskUse::Always,
        script: Some(FaultScript::SiteShutdowns),
        ..BASELINE
    },
    Scenario {
        name: "cluster-everything",
        description: "two to five nodes, occasionally sixteen, with all kinds of faults",
        nodes: &[2, 3, 4, 5, 2, 3, 4, 5, 16],
        fault_count: 16,
        crashes: true,
        pauses: true,
        partitions: true,
        noise: true,
        devices: true,
        disk: QuorumDiskUse::Sometimes,
        ..BASELINE
    },
    Scenario {
        name: "cluster-restarts",
        description: "nodes keep their state across a restart, or return late or without it, with all kinds of faults",
        fault_count: 14,
        restarts: true,
        crashes: true,
        pauses: true,
        partitions: true,
        noise: true,
        ..BASELINE
    },
    Scenario {
        name: "cluster-renewal",
        description: "nodes crash, and one is reinstalled without its persisted state",
        nodes: &[3, 4, 5],
        fault_count: 10,
        crashes: true,
        reinstalls: true,
        partitions: true,
        leaves: false,
        ..BASELINE
    },
    Scenario {
        name: "cluster-sixteen",
        description: "sixteen nodes, with all kinds of faults",
        nodes: &[16],
        fault_count: 8,
        crashes: true,
        pauses: true,
        partitions: true,
        noise: true,
        devices: true,
        ..BASELINE
    },
    Scenario {
        name: "cluster-replica",
        description: "two of three nodes write to one replicated device, with all kinds of faults",
        nodes: &[3],
        fault_count: 8,
        crashes: true,
        pauses: true,
        partitions: true,
        leaves: false,
        configures: false,
        replica: true,
        ..BASELINE
    },
    Scenario {
        name: "cluster-volumes",
        description: "nodes change one volume group and use its volumes, with all kinds of faults",
        nodes: &[2, 3, 4, 5],
        fault_count: 8,
        crashes: true,
        pauses: true,
        partitions: true,
        devices: true,
        configures: false,
        volumes: true,
        ..BASELINE
    },
];
