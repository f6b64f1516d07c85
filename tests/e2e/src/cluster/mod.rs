//! Tests of clusters of real nodes that are killed, paused and partitioned.

mod agents;
mod clustered_luns;
mod dual_primary;
mod endurance;
mod fencing;
mod fixture;
mod gfs2;
mod guides;
mod ha_target_config;
mod ha_target_failover;
mod host_failures;
mod lock_holders;
mod locks;
mod log;
mod membership;
mod partitions;
mod paused_node;
mod quorum_disk;
mod quorum_monitor;
mod raw_packets;
mod replicated_volumes;
mod safety;
mod scheduling_delay;
mod services;
mod storage_server;
mod timeline;
mod tutorials;
mod two_nodes;
mod unauthenticated;
mod upgrade;
mod volume_failover;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use fixture::{ClusterSpec, TestCluster};
pub use gfs2::unshare_mounts;
use interop::star_network::StarNetwork;
use interop::target::{Implementation, Programs};
use storage_server::StorageServer;
use timeline::Timeline;
pub use tutorials::output_matches;

use crate::target_fixture::{Tmpfs, isolate_dev};
use crate::{CaseRegistry, LONG_TIMEOUT};

/// Options of the cluster tests.
#[derive(Clone, Debug, clap::Args)]
pub struct ClusterOptions {
    /// Number of times that each node kill and each partition is repeated; also scales the GFS2 workloads
    #[arg(long, default_value_t = 1)]
    pub runs: u32,
    /// Seed of the first round of overlapping failures; `--runs` sets the number of rounds
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Keep starting rounds for this many minutes in the test of two full pools, even after `--runs`
    #[arg(long, default_value_t = 0)]
    pub minutes: u64,
    /// Run the GFS2 POSIX suite, random workloads and lock tests on a clustered volume on a shared LUN instead of a file
    #[arg(long)]
    pub on_volume: bool,
    /// Also run the HA target's endurance tests with a stock kernel's initiator, in QEMU
    #[arg(long)]
    pub kernel: bool,
    /// Token timeout of the endurance clusters in milliseconds; increase it on a busy host
    #[arg(long, default_value_t = 1000)]
    pub token: u32,
    /// Faults to inject under load into the four nodes of docs/start/cluster-tutorials.md: `all`, or comma-separated name prefixes
    #[arg(long, value_delimiter = ',', default_value = tutorials::DEFAULT_FAULTS)]
    pub faults: Vec<String>,
    /// Also test upgrades from this commit or tag, which is built first
    #[arg(long, value_name = "REVISION")]
    pub release: Option<String>,
}

/// The number of nodes in the largest cluster.
const NODES_MAX: u8 = 5;
/// The space available for all files of a case.
const SCRATCH_MIB: u32 = 512;

/// The hosts and files of one case.
pub struct ClusterEnv {
    star: StarNetwork,
    programs: Programs,
    /// The case's files. They are in memory, because a node that waits a second for a busy disk would rightly be declared dead.
    scratch: Tmpfs,
    options: ClusterOptions,
    timeline: Timeline,
}

impl ClusterEnv {
    /// Starts a storage server with its files in the directory `name`.
    fn storage(&self, name: &str) -> Result<StorageServer> {
        self.storage_of(name, storage_server::DATA_BYTES)
    }

    /// Like `storage`, with a data disk of `bytes` bytes.
    fn storage_of(&self, name: &str, bytes: u64) -> Result<StorageServer> {
        StorageServer::start(&self.star, &self.programs, &self.scratch.at().join(name), bytes)
    }

    /// Starts a cluster with its files in the directory `name`.
    fn cluster(&self, name: &str, spec: &ClusterSpec) -> Result<TestCluster<'_>> {
        TestCluster::start((&self.star, &self.timeline), &self.programs, &self.scratch.at().join(name), spec)
    }
}

/// A case: its name, the number of hosts it needs besides the storage server and the non-member host, and its body.
type Case = (&'static str, u8, fn(&ClusterEnv) -> Result<()>);

const CASES: &[Case] = &[
    ("e2e::cluster::five_nodes_join_and_leave", 5, membership::nodes_join_and_leave),
    ("e2e::cluster::join_starts_newly_configured_subsystems", 2, membership::join_starts_subsystems),
    ("e2e::cluster::killed_node_is_fenced", 5, membership::killed_node_is_fenced),
    ("e2e::cluster::partitions_leave_one_quorate_side", 5, partitions::all),
    ("e2e::cluster::failed_fencing_waits_for_manual_ack", 3, fencing::failed_fencing_waits_for_ack),
    ("e2e::cluster::survivors_lose_quorum_without_quorum_disk", 4, fencing::survivors_lose_quorum),
    (
        "e2e::cluster::unauthenticated_traffic_changes_nothing",
        3,
        unauthenticated::unauthenticated_traffic_is_ignored,
    ),
    ("e2e::cluster::paused_node_is_fenced_by_storage", 3, paused_node::paused_node_is_fenced_by_storage),
    ("e2e::cluster::quorum_disk_keeps_last_node_quorate", 4, |w| {
        quorum_disk::survives_three_failures(w, quorum_disk::KILL_ORDER)
    }),
    ("e2e::cluster::quorum_disk_master_outlives_all_others", 4, |w| {
        quorum_disk::survives_three_failures(w, [4, 3, 2])
    }),
    ("e2e::cluster::quorum_disk_master_dies_three_times", 4, |w| {
        quorum_disk::survives_three_failures(w, [1, 2, 3])
    }),
    ("e2e::cluster::quorum_disk_breaks_tie", 4, quorum_disk::breaks_tie),
    ("e2e::cluster::one_of_two_nodes_survives_partition", 2, two_nodes::one_node_survives_partition),
    ("e2e::cluster::lone_node_fences_peer_at_startup", 2, two_nodes::lone_node_fences_peer_at_startup),
    ("smoke::cluster", 3, locks::cluster_locks_smoke_test),
    ("e2e::cluster::lock_lasts_as_long_as_its_command", 3, lock_holders::all),
    (
        "e2e::cluster::node_without_writable_state_drops_out",
        3,
        host_failures::node_without_writable_state_drops_out,
    ),
    ("e2e::cluster::waits_for_unresolvable_node_names", 2, host_failures::waits_for_unresolvable_node_names),
    ("e2e::upgrade::rolling_restart_goes_unnoticed", 3, upgrade::rolling_restart),
    ("e2e::replica::older_than_cluster_is_guarded", 2, dual_primary::replica_older_than_cluster_is_guarded),
    ("e2e::replica::dual_primary_loses_no_writes", 4, dual_primary::loses_no_writes),
    ("e2e::ha_target::fails_over_with_witness", 4, |w| {
        ha_target_failover::with_witness(w, &ha_target_failover::FAULTS)
    }),
    ("e2e::ha_target::survives_kills_and_partition", 4, |w| {
        ha_target_failover::with_witness(w, &ha_target_failover::MORE_FAULTS)
    }),
    ("e2e::ha_target::fails_over_with_quorum_disk", 4, ha_target_failover::with_quorum_disk),
    ("e2e::ha_target::keeps_access_rules_on_full_disks", 4, ha_target_config::all),
    (
        "e2e::ha_target::reservations_survive_crash_and_pause",
        4,
        clustered_luns::reservations_survive_crash_and_pause,
    ),
    (
        "e2e::ha_target::reservations_hold_across_two_nodes",
        4,
        clustered_luns::reservations_hold_across_two_nodes,
    ),
    (
        "e2e::volumes::clustered_group_survives_node_death",
        2,
        replicated_volumes::clustered_group_survives_node_death,
    ),
    ("e2e::volumes::groups_fail_over_and_need_quorum", 3, volume_failover::all),
];

/// The cases that `--release` adds.
const UPGRADES: &[Case] = &[
    ("e2e::upgrade::rolling_upgrade_under_load", 3, upgrade::rolling_upgrade),
    ("e2e::upgrade::mixed_releases_fence_each_other", 3, upgrade::mixed_releases),
    guides::POOL_UPGRADE,
];

/// The timeout of cases that first build an old release or a guest image.
const BUILD_TIMEOUT: Duration = Duration::from_secs(2700);

/// Registers the cases.
pub fn register(registry: &mut CaseRegistry<'_, '_>) {
    let options = &registry.options.clusters;
    let always = [
        CASES,
        services::CASES,
        agents::CASES,
        gfs2::CASES,
        tutorials::CASES,
        guides::CASES,
        guides::REGRESSIONS,
        endurance::CASES,
    ];

    let optional = [(options.kernel, endurance::KERNEL_CASES), (options.release.is_some(), UPGRADES)];
    let optional = optional.into_iter().filter_map(|(is_on, cases)| is_on.then_some((cases, BUILD_TIMEOUT)));
    for (cases, timeout) in always.map(|cases| (cases, LONG_TIMEOUT)).into_iter().chain(optional) {
        add(registry, cases, timeout);
    }

    safety::register(registry);
}

/// Registers cases that run in a [`ClusterEnv`].
fn add(registry: &mut CaseRegistry<'_, '_>, cases: &[Case], timeout: Duration) {
    let options = &registry.options.clusters;
    for &(name, hosts, body) in cases {
        let case = registry.add(name, move |scratch| run(scratch, options, hosts, body));
        if name.starts_with("e2e::") {
            case.timeout(timeout);
        }
    }
}

/// Builds the environment, runs `body` in it, prints the timeline and saves the daemons' logs.
fn run(
    scratch: &Path,
    options: &ClusterOptions,
    hosts: u8,
    body: fn(&ClusterEnv) -> Result<()>,
) -> Result<()> {
    isolate_dev()?;
    let env = ClusterEnv {
        programs: Programs::locate(Implementation::Ours, scratch)?,
        scratch: Tmpfs::mount(&scratch.join("cluster"), SCRATCH_MIB)?,
        star: StarNetwork::create(hosts)?,
        options: options.clone(),
        timeline: Timeline::default(),
    };

    let result = body(&env);
    let saved = logs(&env).and_then(|logs| {
        env.timeline.print_and_clear(&logs)?;
        save_logs(&logs, &testkit::suite::logs()?)
    });

    result.and(saved)
}

/// A daemon's log: the host that wrote it, the cluster name and the path.
struct DaemonLog {
    by: String,
    cluster: String,
    path: PathBuf,
}

/// The logs of the case.
fn logs(env: &ClusterEnv) -> Result<Vec<DaemonLog>> {
    let mut all = Vec::new();
    for cluster in std::fs::read_dir(env.scratch.at())? {
        let cluster = cluster?;
        let nodes = (1..=NODES_MAX).map(|n| (cluster.path().join(n.to_string()), format!("web{n}")));
        for (dir, by) in nodes.chain([(cluster.path(), "san".to_owned())]) {
            let cluster = cluster.file_name().to_string_lossy().into_owned();
            let path = dir.join("plinthd.log");
            all.extend(path.exists().then_some(DaemonLog { by, cluster, path }));
        }
    }

    Ok(all)
}

/// Saves the logs as `CLUSTER-NODE.log` in the directory `to`.
fn save_logs(logs: &[DaemonLog], to: &Path) -> Result<()> {
    for log in logs {
        std::fs::copy(&log.path, to.join(format!("{}-{}.log", log.cluster, log.by)))?;
    }
    Ok(())
}
