//! What is run, in which order: the cheap and general first, then what mostly waits, beside what mostly computes.

/// How a tier's successes are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Count {
    /// The command as a whole is one test.
    Whole,
    /// cargo test's (or nextest's) summaries.
    Cargo,
    /// The runner's own last line, `tally: N passed, N failed, N skipped`.
    Tally,
}

/// One tier.
#[derive(Debug)]
pub struct Tier {
    /// Its name on the command line and in the log's name.
    pub name: &'static str,
    /// What it shows.
    pub about: &'static str,
    /// The command: cargo's, or that of a program of this workspace.
    pub command: &'static [&'static str],
    /// How long it may take, builds included.
    pub limit_s: u64,
    /// How it is counted.
    pub count: Count,
    /// Packages that it needs and does not look for itself, each with the program that it brings.
    pub needs: &'static [(&'static str, &'static str)],
    /// How it shares the machine.
    pub place: Place,
}

/// How a tier shares the machine with others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// It waits for those before it, and those after it wait for its end.
    InTurn,
    /// Those after it run beside it, and get the processors first: its priority is lower by so much.
    Beside { nice: i32 },
}

impl Tier {
    /// The command as one would type it.
    pub fn shown(&self) -> String {
        match self.command {
            ["cargo", ..] => self.command.join(" "),
            [program, args @ ..] => format!("cargo run -p {program} -- {}", args.join(" ")),
            [] => String::new(),
        }
    }
}

const INTEROP: &str = "plinth-interop";

/// All tiers.
pub const TIERS: &[Tier] = &[
    Tier {
        name: "format",
        about: "the source is formatted",
        command: &["cargo", "fmt", "--all", "--check"],
        limit_s: 60,
        count: Count::Whole,
        needs: &[],
        place: Place::InTurn,
    },
    Tier {
        name: "lint",
        about: "clippy finds nothing",
        command: &["cargo", "clippy", "-q", "--workspace", "--all-targets", "--", "-D", "warnings"],
        limit_s: 1800,
        count: Count::Whole,
        needs: &[],
        place: Place::InTurn,
    },
    Tier {
        name: "build",
        about: "everything builds",
        command: &["cargo", "build", "-q", "--workspace"],
        limit_s: 1800,
        count: Count::Whole,
        needs: &[],
        place: Place::InTurn,
    },
    Tier {
        name: "rules",
        about: "layers, circles of imports, lengths of files",
        command: &["plinth-rules"],
        limit_s: 60,
        count: Count::Whole,
        needs: &[],
        place: Place::InTurn,
    },
    Tier {
        name: "manuals",
        about: "each command has the help that the package makes its manual page of",
        command: &["plinth-package", "--check"],
        limit_s: 120,
        count: Count::Whole,
        needs: &[],
        place: Place::InTurn,
    },
    Tier {
        name: "fuzz",
        about: "every parser of bytes from outside, briefly",
        command: &["plinth-fuzz", "--self-check", "--seconds", "5"],
        limit_s: 3600,
        count: Count::Tally,
        needs: &[("g++", "c++")],
        place: Place::Beside { nice: 15 },
    },
    Tier {
        name: "unit",
        about: "unit tests, property tests and simulations beside the code",
        command: &["cargo", "test", "--workspace", "--no-fail-fast"],
        limit_s: 3000,
        count: Count::Cargo,
        needs: &[
            ("fio", "fio"),
            ("e2fsprogs", "mkfs.ext4"),
            ("mount", "losetup"),
            ("thin-provisioning-tools", "thin_check"),
            ("iproute2", "ip"),
            ("nftables", "nft"),
            ("ethtool", "ethtool"),
            ("openssl", "openssl"),
        ],
        place: Place::InTurn,
    },
    Tier {
        name: "simulator",
        about: "simulated targets, disks and networks: seeds that are always the same",
        command: &["plinth-sim", "--seed", "1", "--seeds", "200"],
        limit_s: 1200,
        count: Count::Whole,
        needs: &[],
        place: Place::Beside { nice: 15 },
    },
    Tier {
        name: "fresh-seeds",
        about: "the same with seeds that nobody ran before; a failing one is printed",
        command: &["plinth-sim", "--seeds", "100"],
        limit_s: 900,
        count: Count::Whole,
        needs: &[],
        place: Place::Beside { nice: 15 },
    },
    Tier {
        name: "conformance",
        about: "iscsi-test-cu, suite by suite, over each kind of logical unit",
        command: &[INTEROP, "conformance", "--quick"],
        limit_s: 900,
        count: Count::Tally,
        needs: &[],
        place: Place::Beside { nice: 5 },
    },
    Tier {
        name: "tools",
        about: "libiscsi's tools against the target",
        command: &[INTEROP, "libiscsi"],
        limit_s: 180,
        count: Count::Tally,
        needs: &[],
        place: Place::InTurn,
    },
    Tier {
        name: "transcript",
        about: "tgtadm and tgt-admin, ours and stock, call by call",
        command: &[INTEROP, "transcript"],
        limit_s: 300,
        count: Count::Tally,
        needs: &[],
        place: Place::InTurn,
    },
    Tier {
        name: "iscsiadm",
        about: "iscsiadm and its record database, ours and stock, call by call",
        command: &[INTEROP, "iscsiadm"],
        limit_s: 300,
        count: Count::Tally,
        needs: &[],
        place: Place::InTurn,
    },
    Tier {
        name: "services",
        about: "where services are placed, by us and by pacemaker's crm_simulate",
        command: &[INTEROP, "services"],
        limit_s: 300,
        count: Count::Tally,
        needs: &[],
        place: Place::InTurn,
    },
    Tier {
        name: "pcs",
        about: "pcs and crm against what the stock ones said, call by call",
        command: &[INTEROP, "pcs"],
        limit_s: 300,
        count: Count::Tally,
        needs: &[],
        place: Place::InTurn,
    },
    Tier {
        name: "drbd",
        about: "drbdadm and drbdmeta, ours and stock, on the same files and disks",
        command: &[INTEROP, "drbd"],
        limit_s: 300,
        count: Count::Tally,
        needs: &[],
        place: Place::InTurn,
    },
    Tier {
        name: "drbd-kernel",
        about: "our replicator and a stock kernel's DRBD as each other's peer",
        command: &[INTEROP, "drbd-kernel"],
        limit_s: 600,
        count: Count::Tally,
        needs: &[("e2fsprogs", "debugfs")],
        place: Place::InTurn,
    },
    Tier {
        name: "lvm",
        about: "metadata of volume groups, written by us and by lvm2, on the same disks",
        command: &[INTEROP, "lvm"],
        limit_s: 900,
        count: Count::Tally,
        needs: &[],
        place: Place::InTurn,
    },
    Tier {
        name: "gfs2",
        about: "our GFS2, fsck.gfs2 and a stock kernel on the same file systems",
        command: &[INTEROP, "gfs2"],
        limit_s: 600,
        count: Count::Tally,
        needs: &[],
        place: Place::InTurn,
    },
    Tier {
        name: "lvm-kernel",
        about: "our volume groups and a stock kernel's device-mapper, on the same disks in turns",
        command: &[INTEROP, "lvm-kernel"],
        limit_s: 900,
        count: Count::Tally,
        needs: &[],
        place: Place::InTurn,
    },
    Tier {
        name: "lvs",
        about: "the load balancer beside a stock kernel's ip_vs, ipvsadm and keepalived",
        command: &[INTEROP, "lvs"],
        limit_s: 1200,
        count: Count::Tally,
        needs: &[("nftables", "nft")],
        place: Place::InTurn,
    },
    Tier {
        name: "import",
        about: "what was imported runs, and shows a stock kernel the disks that LIO and tgt did",
        command: &[INTEROP, "import"],
        limit_s: 900,
        count: Count::Tally,
        needs: &[],
        place: Place::InTurn,
    },
    Tier {
        name: "backends",
        about: "LUNs, replicas and volumes on qemu-nbd and on a Ceph of one machine",
        command: &[INTEROP, "backends"],
        limit_s: 900,
        count: Count::Tally,
        needs: &[],
        place: Place::InTurn,
    },
    Tier {
        name: "qemu-img",
        about: "qemu's block driver against the target",
        command: &[INTEROP, "qemu-img"],
        limit_s: 300,
        count: Count::Tally,
        needs: &[],
        place: Place::InTurn,
    },
    Tier {
        name: "initiator",
        about: "our initiator against stock tgtd, our tgtd and a stock kernel's target",
        command: &[INTEROP, "initiator"],
        limit_s: 900,
        count: Count::Tally,
        needs: &[],
        place: Place::InTurn,
    },
    Tier {
        name: "e2e",
        about: "real processes in network namespaces, killed and cut off",
        command: &["plinth-e2e"],
        limit_s: 2400,
        count: Count::Tally,
        needs: &[],
        place: Place::InTurn,
    },
    Tier {
        name: "kernel",
        about: "a stock kernel's initiator, its file system and its multipath",
        command: &[INTEROP, "kernel"],
        limit_s: 1500,
        count: Count::Tally,
        needs: &[],
        place: Place::InTurn,
    },
];
