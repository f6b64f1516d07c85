//! What is switched on in a simulated cluster.

use super::stories::Story;

/// See the module.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// For the command line.
    pub name: &'static str,
    /// What it is for.
    pub about: &'static str,
    /// How many nodes; the seed chooses one of them.
    pub nodes: &'static [u32],
    /// How many accidents there are.
    pub accidents: u32,
    /// Nodes crash, and start again with what was stored.
    pub crashes: bool,
    /// Nodes are set up anew: nothing is left of what they had stored.
    pub renewals: bool,
    /// Nodes stop for a while and go on as if nothing had been.
    pub pauses: bool,
    /// Halves, single pairs, one direction, a deaf node.
    pub partitions: bool,
    /// Datagrams are lost, come twice and late.
    pub noise: bool,
    /// Fence devices fail, hang, and answer when nobody waits any more; stable storage is slow; calendars jump.
    pub devices: bool,
    /// Nodes leave, and come again.
    pub leaves: bool,
    /// cluster.conf changes.
    pub configures: bool,
    /// All accidents happen to one node: the others have to stay together.
    pub one: bool,
    /// One node at a time crashes, and the others have to go on within the budget that they say.
    pub budget: bool,
    /// Two nodes lose each other for moments that are shorter than the delay before fencing: nothing comes of it.
    pub moments: bool,
    /// Two of three nodes have a replicated device, and both are its primary.
    pub replica: bool,
    /// All nodes use the volumes of one group.
    pub volumes: bool,
    /// There is a quorum disk.
    pub disk: Disk,
    /// All nodes but one die, one after the other.
    pub last: bool,
    /// In place of accidents at random.
    pub story: Option<Story>,
}

/// Whether there is a quorum disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disk {
    /// None.
    No,
    /// In some worlds, and then it has accidents too.
    Some,
    /// In all.
    Always,
}

const CALM: Scenario = Scenario {
    name: "cluster-calm",
    about: "nodes come, talk, leave and come again",
    nodes: &[2, 3, 4, 5],
    accidents: 4,
    crashes: false,
    renewals: false,
    pauses: false,
    partitions: false,
    noise: false,
    devices: false,
    leaves: true,
    configures: true,
    one: false,
    budget: false,
    moments: false,
    replica: false,
    volumes: false,
    disk: Disk::No,
    last: false,
    story: None,
};

/// All scenarios.
pub const ALL: &[Scenario] = &[
    CALM,
    Scenario {
        name: "cluster-budget",
        about: "nodes crash one at a time, and the others go on in time",
        leaves: false,
        configures: false,
        budget: true,
        ..CALM
    },
    Scenario {
        name: "cluster-moments",
        about: "two nodes lose each other for moments, and nobody gives anything up",
        nodes: &[2],
        accidents: 8,
        leaves: false,
        moments: true,
        ..CALM
    },
    Scenario {
        name: "cluster-one",
        about: "one node is slow, deaf or away: the others stay together",
        nodes: &[3, 4, 5],
        accidents: 8,
        crashes: true,
        pauses: true,
        partitions: true,
        leaves: false,
        configures: false,
        one: true,
        ..CALM
    },
    Scenario {
        name: "cluster-partitions",
        about: "the network splits in all ways, and loses datagrams",
        nodes: &[3, 4, 5],
        accidents: 12,
        partitions: true,
        noise: true,
        leaves: false,
        ..CALM
    },
    Scenario {
        name: "cluster-two",
        about: "two nodes, each of which may fence the other, under all accidents",
        nodes: &[2],
        accidents: 10,
        crashes: true,
        pauses: true,
        partitions: true,
        noise: true,
        devices: true,
        ..CALM
    },
    Scenario {
        name: "cluster-disk",
        about: "nodes share a quorum disk that is slow, tears and loses writes, and that they are cut off from",
        nodes: &[2, 3, 4, 5],
        accidents: 14,
        crashes: true,
        pauses: true,
        partitions: true,
        devices: true,
        disk: Disk::Always,
        ..CALM
    },
    Scenario {
        name: "cluster-last",
        about: "nodes with a quorum disk die until one is left, which goes on",
        nodes: &[2, 3, 4],
        accidents: 3,
        leaves: false,
        disk: Disk::Always,
        last: true,
        ..CALM
    },
    Scenario {
        name: "cluster-leavers",
        about: "nodes leave for good until one is left, which goes on",
        nodes: &[3, 4, 5],
        story: Some(Story::Leavers),
        ..CALM
    },
    Scenario {
        name: "cluster-alone",
        about: "one of two nodes starts while the other one is off, or cut off",
        nodes: &[2],
        accidents: 2,
        story: Some(Story::Starts),
        ..CALM
    },
    Scenario {
        name: "cluster-ended",
        about: "processes end and are missed at once, others only stand still and are not",
        nodes: &[3, 4, 5],
        accidents: 6,
        story: Some(Story::Ended),
        ..CALM
    },
    Scenario {
        name: "cluster-fenced",
        about: "an operator fences a live member, and the others keep or regain quorum",
        nodes: &[2, 2, 2, 3],
        story: Some(Story::Fenced),
        ..CALM
    },
    Scenario {
        name: "cluster-everything",
        about: "two to five nodes, now and then sixteen, under all accidents",
        nodes: &[2, 3, 4, 5, 2, 3, 4, 5, 16],
        accidents: 16,
        crashes: true,
        pauses: true,
        partitions: true,
        noise: true,
        devices: true,
        disk: Disk::Some,
        ..CALM
    },
    Scenario {
        name: "cluster-renewal",
        about: "nodes crash, and one comes back without its disk",
        nodes: &[3, 4, 5],
        accidents: 10,
        crashes: true,
        renewals: true,
        partitions: true,
        leaves: false,
        ..CALM
    },
    Scenario {
        name: "cluster-sixteen",
        about: "sixteen nodes under all accidents",
        nodes: &[16],
        accidents: 8,
        crashes: true,
        pauses: true,
        partitions: true,
        noise: true,
        devices: true,
        ..CALM
    },
    Scenario {
        name: "cluster-replica",
        about: "two of three nodes write to one replicated device, under all accidents",
        nodes: &[3],
        accidents: 8,
        crashes: true,
        pauses: true,
        partitions: true,
        leaves: false,
        configures: false,
        replica: true,
        ..CALM
    },
    Scenario {
        name: "cluster-volumes",
        about: "nodes change one volume group and use its volumes, under all accidents",
        nodes: &[2, 3, 4, 5],
        accidents: 8,
        crashes: true,
        pauses: true,
        partitions: true,
        devices: true,
        configures: false,
        volumes: true,
        ..CALM
    },
];
