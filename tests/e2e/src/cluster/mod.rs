//! Clusters of real nodes, killed, paused and cut off from each other.

mod agents;
mod dual;
mod endures;
mod failover;
mod fencing;
mod gfs2;
mod guarded;
mod holders;
mod hostile;
mod lacks;
mod load;
mod locks;
mod log;
mod members;
mod partitions;
mod pause;
mod quorum_disk;
mod rig;
mod services;
mod storage;
mod story;
mod survives;
mod two;
mod units;
mod upgrade;
mod volumes;
mod walks;
mod watch;
mod wire;

pub use walks::fits;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use interop::cases::Cases;
use interop::star::Star;
use interop::target::Programs;

use crate::daemon::Tmpfs;
use rig::{Cluster, Plan};
use storage::Storage;
use story::Story;

/// How the cases of clusters are run.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// How often a node of a cluster is killed, how often each partition happens, and how long the loads of GFS2 are
    #[arg(long, default_value_t = 1)]
    pub runs: u32,
    /// The POSIX suite, the random loads and the locks of GFS2 run on a clustered volume of a shared LUN, not on a file
    #[arg(long)]
    pub on_volume: bool,
    /// The HA target's endurance is also shown to a stock kernel's initiator, in qemu
    #[arg(long)]
    pub kernel: bool,
    /// The token of the clusters whose endurance is shown, ms: a busy machine needs more
    #[arg(long, default_value_t = 1000)]
    pub token: u32,
    /// The faults that the four nodes of docs/walks.md meet under load: `all`, or beginnings of their names with commas between them
    #[arg(long, value_delimiter = ',', default_value = walks::USUAL_FAULTS)]
    pub faults: Vec<String>,
    /// Also upgrades a cluster of this commit or tag, which is built for that
    #[arg(long, value_name = "REVISION")]
    pub release: Option<String>,
    /// Where the logs of the clusters' nodes are put
    #[arg(long, default_value = "build/logs/cluster")]
    pub logs: PathBuf,
}

/// Nodes of the largest cluster.
const NODES_MAX: u8 = 5;
/// What all files of a case may take.
const SCRATCH_MIB: u32 = 512;

/// What the cases share.
pub struct World {
    star: Star,
    programs: Programs,
    /// In memory: a node that waits a second for a busy disk is lost to the others, rightly.
    scratch: Tmpfs,
    options: Options,
    story: Story,
}

impl World {
    /// A storage server with its files in `name`.
    fn storage(&self, name: &str) -> Result<Storage> {
        self.storage_of(name, storage::DATA_BYTES)
    }

    /// The same with so many bytes for data.
    fn storage_of(&self, name: &str, bytes: u64) -> Result<Storage> {
        Storage::start(&self.star, &self.programs, &self.scratch.at().join(name), bytes)
    }

    /// A cluster with its files in `name`.
    fn cluster(&self, name: &str, plan: &Plan) -> Result<Cluster<'_>> {
        Cluster::start((&self.star, &self.story), &self.programs, &self.scratch.at().join(name), plan)
    }
}

/// A case.
type Case = (&'static str, fn(&World) -> Result<()>);

const CASES: &[Case] = &[
    ("cluster: five nodes come together, one leaves and comes back", members::together),
    ("cluster: kill -9 of a node: a view without it, fenced, logged in order and in time", members::killed),
    ("cluster: partitions never make two quorate sides, and end when they are healed", partitions::all),
    (
        "cluster: a fence device that never succeeds is waited for, and a person's word ends that",
        fencing::stuck,
    ),
    (
        "cluster: without a quorum disk the survivors of three deaths lose quorum, and say why",
        fencing::too_few,
    ),
    ("cluster: who has no key changes nothing: replays, garbage, oversize, another key", hostile::strangers),
    (
        "cluster: a node that was stopped under IO is fenced by the storage, and knows it when it goes on",
        pause::stopped,
    ),
    ("cluster: four nodes and a quorum disk: three die, the last one is quorate", quorum_disk::last_one),
    ("cluster: two halves and a quorum disk: the side that has the disk goes on", quorum_disk::halves),
    ("upgrade: daemons start again one by one, and no other node notices", upgrade::restarts),
    ("cluster: two nodes lose each other: one goes on, with a witness and without", two::alone),
    ("cluster: one of two nodes starts without the other: it fences that one, and goes on", two::starts),
    (
        "replica: two primaries with one LUN lose each other: no write is lost, and nobody does anything",
        dual::lost,
    ),
    ("ha target: made by one command, it survives moves and crashes under load", survives::with_witness),
    ("ha target: it fails over on full disks, and keeps its rules and accounts", guarded::all),
    (
        "units: reservations outlive a crash, a pause and a power cut, and no older ones come back",
        units::travel,
    ),
    (
        "units: two nodes serve one LUN: reservations, resets and COMPARE AND WRITE hold across both",
        units::shared,
    ),
    ("volumes: two nodes use one group, and change it at once; one dies with its lock", volumes::shared),
    ("volumes: groups on a LUN fail over, are shared, and stay as they are without quorum", failover::all),
    ("cluster: a lock is held by one node at a time, and outlives nobody who was not fenced", locks::taken),
    ("cluster: a lock lasts as long as its command, and a command no longer than its lock", holders::all),
    ("cluster: a node that cannot store its state is out, says so, and comes back", lacks::room),
    ("cluster: names that are not known yet are waited for, and the daemon does not", lacks::names),
];

/// Those that take too long for each run: they are for `--runs` above 1.
const LONG_CASES: &[Case] =
    &[("ha target: with a quorum disk in the witness's place", survives::with_quorum_disk)];

/// Those for `--release`.
const UPGRADES: &[Case] = &[
    ("upgrade: machine by machine under load, without an error", upgrade::rolling),
    ("upgrade: nodes of two releases fence each other, and share one cluster.conf", upgrade::mixed),
];

/// All of them.
pub fn all(programs: &Programs, scratch: &Path, options: &Options, cases: &Cases) -> Result<()> {
    let long = || LONG_CASES.iter().filter(|_| options.runs > 1);
    let all = || CASES.iter().chain(services::CASES).chain(agents::CASES).chain(gfs2::CASES).chain(long());
    let all = || all().chain(walks::CASES);
    let all =
        || all().chain(endures::cases(options)).chain(UPGRADES.iter().filter(|_| options.release.is_some()));
    if !all().any(|(name, _)| cases.wants(name)) {
        return Ok(());
    }
    let (programs, scratch) = (programs.clone(), Tmpfs::mount(&scratch.join("cluster"), SCRATCH_MIB)?);
    let (star, story) = (Star::make(NODES_MAX)?, Story::default());
    let world = World { star, programs, scratch, options: options.clone(), story };
    for (name, case) in all() {
        cases.run(name, || {
            let result = case(&world);
            let kept = logs(&world).and_then(|logs| {
                world.story.tell(&logs)?;
                keep(&logs, &world.options.logs)
            });
            let emptied =
                std::fs::read_dir(world.scratch.at())?.try_for_each(|e| std::fs::remove_dir_all(e?.path()));
            result.and(kept).and(Ok(emptied?))
        });
    }
    Ok(())
}

/// A daemon's log: who wrote it, the name of its cluster, and where it is.
struct Log {
    by: String,
    cluster: String,
    path: PathBuf,
}

/// The logs of the case.
fn logs(world: &World) -> Result<Vec<Log>> {
    let mut all = Vec::new();
    for cluster in std::fs::read_dir(world.scratch.at())? {
        let cluster = cluster?;
        let nodes = (1..=NODES_MAX).map(|n| (cluster.path().join(n.to_string()), format!("web{n}")));
        for (dir, by) in nodes.chain([(cluster.path(), "san".to_owned())]) {
            let (cluster, path) =
                (cluster.file_name().to_string_lossy().into_owned(), dir.join("plinthd.log"));
            all.extend(path.exists().then_some(Log { by, cluster, path }));
        }
    }
    Ok(all)
}

/// Keeps them as `CLUSTER-NODE.log` in the folder `to`.
fn keep(logs: &[Log], to: &Path) -> Result<()> {
    std::fs::create_dir_all(to).with_context(|| format!("cannot create {}", to.display()))?;
    for log in logs {
        std::fs::copy(&log.path, to.join(format!("{}-{}.log", log.cluster, log.by)))?;
    }
    Ok(())
}
