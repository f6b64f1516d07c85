//! One poller thread per subsystem, which queries it through the control socket.
//!
//! A poller waits for a reply indefinitely. If it timed out and retried, each attempt would block another of the socket's few
//! threads, until no command could get through.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::SharedSort;
use clvm_api::ListVolumes;
use gfs2_api::ListMounts;
use ha_api::cluster::{GetClusterStatus, GetFenceStatus, NOT_JOINED};
use ha_api::locks::ExplainWaits;
use ha_api::services::{Explain, GetOutline, failure_kind};
use ha_cluster::node::api::NodeStanding;
use ha_conf::draft::Draft;
use ha_services::manager::api::{AdminRefusal, ExplainRequest, ServiceStatus};
use initiator_api::operations::ListDisks;
use lvs_api::ServiceReport;
use replicator_api::{EventBatch, EventsRequest, ResourceStatus, op};
use runtime::control::{self, CallError, ControlClient, Failure, GetStatus, Operation};
use runtime::task;

use crate::facts::{ClusterFacts, StatusSummary};
use crate::history::{BALANCER, FILE_SYSTEM, POOL, REPLICA, TARGET};
use crate::status_cache::{StatusCache, ViewerPresence};
use crate::storage_view::file_system_name;
use crate::{ListTargets, events, lock, now_ms, volume_groups};

const SECOND: Duration = Duration::from_secs(1);
const NO_TIMEOUT: Duration = Duration::from_secs(365 * 86_400);
/// The maximum age of service placements and volume groups while nothing indicates a change.
const REFRESH_INTERVAL: Duration = Duration::from_secs(15);
/// The maximum number of services whose placement is computed per poll, because the service manager computes a plan for each one.
const PLACEMENTS_MAX: usize = 16;
/// The maximum backoff; see [`volumes`].
const BACKOFF_MAX: Duration = Duration::from_secs(3600);

pub const STATUS: &str = "the node's status";
pub const CLUSTER: &str = "the cluster";
pub const SERVICES: &str = "services";
pub const LOCKS: &str = "locks";
pub const REPLICAS: &str = "replicas";
pub const VOLUMES: &str = "volume groups";
pub const MOUNTS: &str = "file systems";
pub const TARGETS: &str = "targets";
pub const BALANCERS: &str = "the load balancer";

/// Why a poll failed.
#[derive(Debug, thiserror::Error)]
enum PollError {
    /// The control socket is not open yet, or has been closed.
    #[error("the node daemon is starting or stopping")]
    Closed,
    #[error("{0}")]
    Request(CallError),
    #[error("{0}")]
    InvalidReply(serde_json::Error),
    #[error("{0}")]
    InvalidConfiguration(ha_conf::Diagnostic),
    /// The error is shared, because it is reported again until the next attempt.
    #[error("{0:#}")]
    VolumeGroups(Arc<anyhow::Error>),
}

type PollResult = Result<(), PollError>;

/// A poller's state between polls.
#[derive(Default)]
struct PollerState {
    /// The position in the replicator's event log.
    next_event: Option<u64>,
    /// A summary of the state on which the cached replies are based. The replies are refreshed when this summary changes.
    cache_fingerprint: String,
    /// When each cached reply expires.
    next_poll_at: BTreeMap<String, Instant>,
    failures: u32,
    problem: Option<Arc<anyhow::Error>>,
    scanner: volume_groups::GroupScanner,
}

struct Poller {
    subsystem: &'static str,
    /// The minimum viewer presence at which the poller runs.
    min_presence: ViewerPresence,
    /// The poll interval in seconds while there are no viewers.
    idle_interval_s: u32,
    run_poll: fn(&StatusCache, &mut PollerState) -> PollResult,
}

const fn always(
    subsystem: &'static str,
    idle_interval_s: u32,
    run_poll: fn(&StatusCache, &mut PollerState) -> PollResult,
) -> Poller {
    Poller { subsystem, min_presence: ViewerPresence::Absent, idle_interval_s, run_poll }
}

const fn on_demand(
    min_presence: ViewerPresence,
    subsystem: &'static str,
    run_poll: fn(&StatusCache, &mut PollerState) -> PollResult,
) -> Poller {
    Poller { subsystem, min_presence, idle_interval_s: 3600, run_poll }
}

static POLLERS: [Poller; 12] = [
    always(CLUSTER, 2, cluster),
    always(SERVICES, 2, services),
    always(REPLICAS, 6, replicas),
    always(MOUNTS, 6, mounts),
    always(TARGETS, 6, targets),
    always("imported disks", 6, disks),
    always("pools", 6, pools),
    always(BALANCERS, 6, balancers),
    on_demand(ViewerPresence::Remote, STATUS, status),
    on_demand(ViewerPresence::Remote, VOLUMES, volumes),
    // These replies are the same on every node, so only the node with the viewer polls them.
    on_demand(ViewerPresence::Local, "service placement", placements),
    on_demand(ViewerPresence::Local, LOCKS, locks),
];

pub fn start(cache: &Arc<StatusCache>) -> io::Result<()> {
    POLLERS.iter().try_for_each(|poller| {
        let cache = Arc::clone(cache);
        task::detach("web-poller", move || poller.run(&cache))
    })
}

impl Poller {
    fn run(&self, cache: &StatusCache) {
        let mut state = PollerState::default();
        loop {
            let mut period = SECOND * self.idle_interval_s;
            let generation = cache.run_poll(self.subsystem, |viewer_presence| {
                if viewer_presence < self.min_presence {
                    return Ok(());
                }

                let result = (self.run_poll)(cache, &mut state);
                if viewer_presence > ViewerPresence::Absent || matches!(result, Err(PollError::Closed)) {
                    period = SECOND;
                }
                result
            });

            if !cache.wait_for_next_poll(generation, period) {
                return;
            }
        }
    }
}

/// Returns `None` if the node has no such subsystem, or is not in a cluster.
fn optional_reply<T>(reply: Result<T, CallError>) -> Result<Option<T>, PollError> {
    let absent = [NOT_JOINED, failure_kind(AdminRefusal::Pending), ha_api::locks::SUSPENDED];
    match reply {
        Ok(reply) => Ok(Some(reply)),
        Err(CallError::Refused(failure)) if failure.kind == Failure::UNKNOWN_OP => Ok(None),
        Err(CallError::Refused(failure)) if absent.contains(&failure.kind) => Ok(None),
        Err(CallError::NoDaemon { .. }) => Err(PollError::Closed),
        Err(e) => Err(PollError::Request(e)),
    }
}

fn query<O: Operation<Request = ()>>(cache: &StatusCache) -> Result<Option<O::Reply>, PollError> {
    request::<O>(cache, &())
}

fn request<O: Operation>(cache: &StatusCache, request: &O::Request) -> Result<Option<O::Reply>, PollError> {
    optional_reply(tool::request::<O>(&cache.options.root, request, NO_TIMEOUT))
}

fn record_sample(cache: &StatusCache, kind: &str, name: &str, counters: Vec<u64>) {
    lock(&cache.history.live).add(kind, name, (now_ms(), counters));
}

fn status(cache: &StatusCache, _: &mut PollerState) -> PollResult {
    let status = query::<GetStatus<StatusSummary>>(cache)?;
    lock(&cache.facts).status = status;
    Ok(())
}

fn pools(cache: &StatusCache, _: &mut PollerState) -> PollResult {
    for (name, usage) in query::<pool_api::operations::ListUsage>(cache)?.unwrap_or_default() {
        record_sample(cache, POOL, &name, vec![usage.used_bytes, usage.size_bytes]);
    }
    Ok(())
}

fn cluster(cache: &StatusCache, _: &mut PollerState) -> PollResult {
    let view = match query::<GetClusterStatus>(cache)? {
        Some(cluster) => query::<GetFenceStatus>(cache)?.map(|fencing| ClusterFacts { cluster, fencing }),
        None => None,
    };

    let mut facts = lock(&cache.facts);
    cache.timeline.add(events::cluster(facts.view.as_ref(), view.as_ref()));

    if let Some(view) = &view {
        facts.name = Some(view.name_of(view.cluster.me));
        let members = view.cluster.nodes.iter().filter(|node| node.standing == NodeStanding::Member);
        facts.last_joined.extend(members.filter_map(|node| Some((node.id, node.joined_unix?))));
    }

    facts.view = view;
    Ok(())
}

fn services(cache: &StatusCache, _: &mut PollerState) -> PollResult {
    let now: Option<ha_services::manager::api::ManagerStatus> = query::<ha_api::services::GetStatus>(cache)?;
    let known_version = lock(&cache.facts).drained.0;
    if let Some(now) = now.as_ref().filter(|now| now.config_version != known_version)
        && let Some(outline) = query::<GetOutline>(cache)?
    {
        let draft = Draft::open(&outline).map_err(PollError::InvalidConfiguration)?;
        let drained = now
            .nodes
            .iter()
            .map(|node| node.name.clone())
            .filter(|name| draft.is_node_in_mode(name, "standby"));

        let rm = ha_conf::rm::read(&outline).map(|reading| reading.rm).unwrap_or_default();
        let owner = |(index, resource): (usize, &ha_conf::rm::Resource)| {
            (resource.name.clone(), rm.service_of(index).name.clone())
        };
        let mut facts = lock(&cache.facts);

        facts.drained = (draft.version(), drained.collect());
        facts.service_by_resource = rm.resources.iter().enumerate().map(owner).collect();
    }

    let mut facts = lock(&cache.facts);
    if let (Some(before), Some(now)) = (&facts.services, &now) {
        cache.timeline.add(events::services(before, now));
    }

    facts.services = now;
    Ok(())
}

fn placements(cache: &StatusCache, state: &mut PollerState) -> PollResult {
    let Some(status) = lock(&cache.facts).services.clone() else { return Ok(()) };
    let owners: Vec<_> = status.services.iter().map(|service| &service.owners).collect();
    let cache_fingerprint =
        format!("{:?}", (status.config_version, &status.nodes, owners, status.failures.len()));
    if state.cache_fingerprint != cache_fingerprint {
        state.cache_fingerprint = cache_fingerprint;
        state.next_poll_at.clear();

        // Do not put extra load on the service manager during a failover.
        if !status.settled {
            return Ok(());
        }
    }

    lock(&cache.facts)
        .placements
        .retain(|name, _| status.services.iter().any(|service| service.name == *name));

    let mut due: Vec<&ServiceStatus> = status.services.iter().collect();
    due.retain(|service| state.next_poll_at.get(&service.name).is_none_or(|due| *due <= Instant::now()));
    due.shared_sort_by_key(|service| state.next_poll_at.get(&service.name).copied());

    for ServiceStatus { name, .. } in due.into_iter().take(PLACEMENTS_MAX) {
        // This fails without quorum, which the cluster's state already shows.
        let explained =
            request::<Explain>(cache, &ExplainRequest { service: name.clone(), without: Vec::new() });
        let mut facts = lock(&cache.facts);

        match explained {
            Ok(Some(explained)) => {
                facts.placements.insert(name.clone(), explained);
                state.next_poll_at.insert(name.clone(), Instant::now() + REFRESH_INTERVAL);
            }
            _ => drop(facts.placements.remove(name)),
        }
    }

    Ok(())
}

fn locks(cache: &StatusCache, _: &mut PollerState) -> PollResult {
    let locks = query::<ExplainWaits>(cache)?;
    lock(&cache.facts).locks = locks.unwrap_or_default();
    Ok(())
}

fn replicas(cache: &StatusCache, state: &mut PollerState) -> PollResult {
    // If the replicator is not running, the node has no replicas, and its status says why.
    let resources: Vec<ResourceStatus> = match tool::request::<op::View>(&cache.options.root, &(), NO_TIMEOUT)
    {
        Err(CallError::Refused(_)) => Vec::new(),
        reply => optional_reply(reply)?.unwrap_or_default(),
    };

    for (resource, volume) in resources.iter().flat_map(|r| r.volumes.iter().map(move |v| (r, v))) {
        let done = volume.done;
        let counters = vec![done.read_bytes, done.written_bytes, done.sent_bytes, done.received_bytes];
        record_sample(cache, REPLICA, &format!("{}/{}", resource.name, volume.number), counters);
    }

    let has_any = !resources.is_empty();
    lock(&cache.facts).replicas = resources;

    if has_any {
        let since = EventsRequest { next: state.next_event, wait_ms: 0 };
        let batch: EventBatch = request::<op::Events>(cache, &since)?.unwrap_or_default();
        state.next_event = Some(batch.next);
        cache.timeline.add(batch.events.iter().filter_map(events::replica));
    }
    Ok(())
}

/// Polls the volumes. The delay between reads of the volume groups doubles after each failure. The reason is that on a hung disk,
/// `vgs` and `lvs` time out but their requests stay blocked in the daemon.
fn volumes(cache: &StatusCache, state: &mut PollerState) -> PollResult {
    let active: Vec<clvm_api::ActiveVolume> = query::<ListVolumes>(cache)?.unwrap_or_default();
    let cache_fingerprint: String = active.iter().map(|volume| volume.uuid.as_str()).collect();
    let block_reason = {
        let mut facts = lock(&cache.facts);
        facts.active = active;
        facts.disk_read_block_reason()
    };

    let is_due = state.next_poll_at.get(VOLUMES).is_none_or(|due| *due <= Instant::now());
    if block_reason.is_none()
        && (is_due || (state.cache_fingerprint != cache_fingerprint && state.failures == 0))
    {
        state.problem =
            state.scanner.read(cache).map(|groups| lock(&cache.facts).groups = groups).err().map(Arc::new);
        state.failures = if state.problem.is_some() { (state.failures + 1).min(16) } else { 0 };
        state.cache_fingerprint = cache_fingerprint;

        state.next_poll_at.insert(
            VOLUMES.into(),
            Instant::now() + (REFRESH_INTERVAL * (1 << state.failures)).min(BACKOFF_MAX),
        );
    }

    state.problem.clone().map_or(Ok(()), |error| Err(PollError::VolumeGroups(error)))
}

fn mounts(cache: &StatusCache, _: &mut PollerState) -> PollResult {
    let now: Vec<gfs2_api::MountStatus> = query::<ListMounts>(cache)?.unwrap_or_default();
    for mount in &now {
        record_sample(
            cache,
            FILE_SYSTEM,
            &file_system_name(mount),
            vec![mount.counts.requests, mount.counts.lock_waits],
        );
    }

    let mut facts = lock(&cache.facts);
    cache.timeline.add(events::mounts(facts.mounts.as_deref().unwrap_or_default(), &now));
    facts.mounts = Some(now);
    Ok(())
}

fn targets(cache: &StatusCache, _: &mut PollerState) -> PollResult {
    let now = query::<ListTargets>(cache)?.unwrap_or_default();
    for served in &now {
        record_sample(
            cache,
            TARGET,
            &served.target.name,
            [served.bytes, served.commands, served.nanoseconds].concat(),
        );
    }

    let mut facts = lock(&cache.facts);
    cache.timeline.add(events::targets(facts.targets.as_deref().unwrap_or_default(), &now));
    facts.targets = Some(now);
    Ok(())
}

fn disks(cache: &StatusCache, _: &mut PollerState) -> PollResult {
    // If the initiator is not running, the node has no disks, and its status says why.
    let now: Vec<_> = match tool::request::<ListDisks>(&cache.options.root, &(), NO_TIMEOUT) {
        Err(CallError::Refused(_)) => Vec::new(),
        reply => optional_reply(reply)?.unwrap_or_default(),
    };

    let mut facts = lock(&cache.facts);
    cache.timeline.add(events::disks(facts.disks.as_deref().unwrap_or_default(), &now));
    facts.disks = Some(now);
    Ok(())
}

fn balancers(cache: &StatusCache, _: &mut PollerState) -> PollResult {
    let mut chunks = Vec::new();
    let call = |mut client: ControlClient| {
        // Only the progress lines are used, so the final reply is not parsed.
        client.call_with::<control::Done>(lvs_api::op::Status::NAME, &(), NO_TIMEOUT, |chunk| {
            chunks.push(chunk);
        })
    };

    optional_reply(ControlClient::connect(&cache.options.root).and_then(call))?;
    let chunks: Result<Vec<Vec<ServiceReport>>, _> = chunks.into_iter().map(serde_json::from_value).collect();
    let now = chunks.map_err(PollError::InvalidReply)?.concat();
    for ServiceReport { service, counters, .. } in &now {
        record_sample(
            cache,
            BALANCER,
            &service.key.to_string(),
            vec![counters.connections, counters.in_bytes, counters.out_bytes],
        );
    }

    let mut facts = lock(&cache.facts);
    cache.timeline.add(events::balancers(facts.balancers.as_deref().unwrap_or_default(), &now));
    facts.balancers = Some(now);
    Ok(())
}
