//! The current problems of the pools and the nodes, as one list.

use base::SharedSort;
use pool_api::PoolClient;
use pool_catalog::PoolResult;
use pool_catalog::api::{PoolState, PoolView, typed};
use replicator_formats::wire::DiskState;
use schemars::JsonSchema;
use serde::Serialize;

use super::endpoint::Call;
use super::repetitions::{self, Reported};
use crate::api::HealthLevel;
use crate::overview;

/// The usage down to which a pool reports that it is nearly full.
const FULL_PERCENT: u64 = 78;
/// How far ahead a pool reports that it will be full.
const FULL_SOON_SECONDS: u64 = 7 * 86_400;

/// How bad something is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum AlertLevel {
    /// There is no problem.
    Ok,
    /// It works, but needs attention.
    Warn,
    /// It has failed, or data is damaged.
    Bad,
}

/// The cause of an alert. Later releases may add more.
#[derive(Clone, Copy, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum AlertKind {
    /// No node serves a pool.
    PoolOffline,
    /// A pool is full, or nearly so.
    PoolFull,
    /// A replicated disk has failed or is detached.
    DiskFailed,
    /// A replicated disk lacks data.
    DiskSyncing,
    /// A pool's second node is disconnected.
    PeerDisconnected,
    /// A pool has corrupt blocks, or its checksums do not work.
    Corruption,
    /// A mirror is late or failing.
    Mirror,
    /// Another problem of a pool.
    Pool,
    /// Any other problem of a node or of the cluster.
    Node,
}

/// A current problem.
#[derive(Serialize, JsonSchema)]
struct Alert {
    /// How bad it is.
    level: AlertLevel,
    /// Its cause. If `text` has several lines, this is the most urgent one.
    kind: AlertKind,
    /// What is wrong.
    text: String,
    /// What to do with commands.
    advice: Option<String>,
    /// The pool that it concerns.
    pool: Option<String>,
    /// The mirror that it concerns.
    mirror: Option<String>,
    /// The nodes that report it.
    nodes: Vec<String>,
}

/// What a pool survives.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum Protection {
    /// Two nodes have current copies.
    Redundant,
    /// It is replicated, but only one copy is known to be current.
    Degraded,
    /// It fails over, and its disk must provide the redundancy.
    Shared,
    /// It is on one node.
    Single,
    /// No node serves it.
    Offline,
}

/// A pool's redundancy.
#[derive(Serialize, JsonSchema)]
struct PoolHealth {
    /// The pool. If another node's unreplicated pool shares its name with a second pool, it is `POOL@NODE`.
    name: String,
    /// What it survives.
    protection: Protection,
}

/// The health of the cluster and its pools.
#[derive(Serialize, JsonSchema)]
pub struct Health {
    /// The worst level of the alerts.
    level: AlertLevel,
    /// The current problems, worst first.
    alerts: Vec<Alert>,
    /// The pools.
    pools: Vec<PoolHealth>,
    /// The nodes whose status has not arrived yet. If there are any, repeat the request.
    pending: Vec<String>,
}

impl Alert {
    /// A message has its cause first, and its next step after a semicolon.
    fn new(level: AlertLevel, kind: AlertKind, messages: &[String]) -> Alert {
        let mut causes = Vec::new();
        let mut steps = Vec::new();

        for message in messages {
            let parts = message.split_once("; ").filter(|(_, step)| step.contains('`'));
            causes.push(parts.map_or(message.as_str(), |(cause, _)| cause));
            steps.extend(parts.map(|(_, step)| step));
        }

        let advice = (!steps.is_empty()).then(|| steps.join("\n"));
        Alert { level, kind, text: causes.join("\n"), advice, pool: None, mirror: None, nodes: Vec::new() }
    }

    fn of_pool(pool: &PoolView, level: AlertLevel, kind: AlertKind, messages: &[String]) -> Alert {
        Alert {
            pool: Some(pool.name.clone()),
            nodes: Vec::from_iter(pool.node.clone()),
            ..Alert::new(level, kind, messages)
        }
    }
}

/// Why a replicated pool lacks its second copy.
fn replication_fault(pool: &PoolView) -> Option<AlertKind> {
    let states = Vec::from_iter(pool.disks.iter().flat_map(|disk| disk.states.iter().flatten()));
    let has = |wanted: DiskState| states.contains(&&wanted.to_string());
    let is_current = |state: &&String| **state == DiskState::UpToDate.to_string();

    if !pool.replicated || !states.is_empty() && states.iter().all(is_current) {
        None
    } else if has(DiskState::Diskless) || has(DiskState::Failed) {
        Some(AlertKind::DiskFailed)
    } else if has(DiskState::Inconsistent) {
        Some(AlertKind::DiskSyncing)
    } else {
        Some(AlertKind::PeerDisconnected)
    }
}

fn protection(pool: &PoolView) -> Protection {
    match pool.state {
        PoolState::Offline => Protection::Offline,
        _ if pool.shared => Protection::Shared,
        _ if !pool.replicated => Protection::Single,
        _ if replication_fault(pool).is_some() => Protection::Degraded,
        _ => Protection::Redundant,
    }
}

/// The most urgent cause that the pool's state shows.
fn main_cause(pool: &PoolView) -> (AlertLevel, AlertKind) {
    let spaces = pool.usage.iter().flat_map(|usage| {
        [(usage.used_bytes, usage.size_bytes), (usage.metadata_used_bytes, usage.metadata_bytes)]
    });
    let percent =
        spaces.filter_map(|(used, total)| used.saturating_mul(100).checked_div(total)).max().unwrap_or(0);

    let is_filling =
        pool.usage.iter().filter_map(|usage| usage.full_in_seconds).any(|left| left <= FULL_SOON_SECONDS);

    match replication_fault(pool) {
        _ if pool.state == PoolState::Offline => (AlertLevel::Bad, AlertKind::PoolOffline),
        _ if percent >= 100 => (AlertLevel::Bad, AlertKind::PoolFull),
        Some(fault) => (AlertLevel::Warn, fault),
        None if percent >= FULL_PERCENT || is_filling => (AlertLevel::Warn, AlertKind::PoolFull),
        None => (AlertLevel::Warn, AlertKind::Pool),
    }
}

/// If a query fails, the problems that it would have classified stay in the pool's general alert.
fn add_pool_alerts<'a>(client: &PoolClient, pool: &'a PoolView, alerts: &mut Vec<Alert>) -> Reported<'a> {
    let mut remaining = pool.problems.clone();
    let mut covers_checksums = false;

    if pool.state == PoolState::Degraded {
        for mirror in client.list(Some(&pool.name), typed::Mirrors).unwrap_or_default() {
            let Some(problem) = mirror.problem else { continue };
            remaining.retain(|known| *known != problem);

            let alert = Alert::of_pool(pool, AlertLevel::Warn, AlertKind::Mirror, &[problem]);
            alerts.push(Alert { mirror: Some(mirror.name), ..alert });
        }

        if let Some(integrity) = client.integrity(&pool.name).ok().filter(|found| !found.problems.is_empty())
        {
            let level = if integrity.damaged_bytes > 0 { AlertLevel::Bad } else { AlertLevel::Warn };
            covers_checksums = integrity.complete;
            remaining.retain(|known| !integrity.problems.contains(known));
            alerts.push(Alert::of_pool(pool, level, AlertKind::Corruption, &integrity.problems));
        }
    }

    if !remaining.is_empty() {
        let (level, kind) = main_cause(pool);
        alerts.push(Alert::of_pool(pool, level, kind, &remaining));
    }

    Reported { pool, lacks_copy: matches!(protection(pool), Protection::Degraded), covers_checksums }
}

pub fn get(call: &Call) -> PoolResult<Health> {
    tokio::runtime::Handle::current().block_on(call.app.peers.register_viewer());
    let overview = overview::of(&call.app.peers.snapshots());
    let pools = [call.client.pools()?, call.client.ambiguous_pools()?].concat();

    let mut alerts = Vec::new();
    let reported = Vec::from_iter(pools.iter().map(|pool| add_pool_alerts(&call.client, pool, &mut alerts)));
    for problem in repetitions::remaining(&overview, &reported) {
        let level = if problem.level == HealthLevel::Bad { AlertLevel::Bad } else { AlertLevel::Warn };
        alerts.push(Alert { nodes: problem.machines, ..Alert::new(level, AlertKind::Node, &[problem.text]) });
    }
    alerts.shared_sort_by_key(|alert| std::cmp::Reverse(alert.level));

    Ok(Health {
        level: alerts.first().map_or(AlertLevel::Ok, |worst| worst.level),
        alerts,
        pools: pools
            .iter()
            .map(|pool| PoolHealth { name: pool.name.clone(), protection: protection(pool) })
            .collect(),
        pending: overview.pending,
    })
}
