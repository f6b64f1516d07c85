//! Offers this node's pools through NVMe/TCP, both those that it serves and those that it could take over.
//!
//! ```text
//!   replicated state ── hosts and secrets ──┐
//!   the pool's exports ─── namespaces ──────┼─▶ NvmeService::update ─▶ the target engine's subsystems and listeners
//!   or, on a standby, the serving node's ───┘
//! ```
//!
//! This decides only what a controller says about itself. Whether it executes commands depends on the pool's target, as for iSCSI.
//!
//! Invariants:
//!
//! - A controller never lists fewer namespaces than the pool last had, because a host removes a disk that no path lists. A node
//!   keeps its table when it stops serving, and refuses connections until it has one.
//! - No controller reports an old size after a resize has been acknowledged, because Linux would shrink the disk. A standby holds a
//!   lease on its sizes, and the serving node waits until each standby has the new ones or has lost that lease.
//! - A change of the hosts is acknowledged only after each node has applied it. A node that has not done so refuses all connections.
//! - Without a host that has an NQN, nothing listens, and nothing runs.

mod addresses;
mod exchange;
mod table;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use base::lock;
pub(crate) use exchange::NodeReport;
use exchange::{PoolKnowledge, Request, SIZE_LEASE};
use ha_engine::state::Enforcer;
use linux::interfaces::RtnetlinkSocket;
use pool_api::operations::PoolKind;
use pool_catalog::{AccessSet, ErrorKind, PoolResult};
use runtime::task;
use serde_json::Value;
pub(crate) use table::NamespaceTable;
use target_engine::tgtd::TargetHandle;
use target_engine::{LoginGate, NvmeConfig, Subsystem};
use target_nvme::HostAccess;

use crate::config::{PoolConfig, floating_addresses};
use crate::host::PoolHost;
use crate::nodes::{Nodes, cluster_nodes};
use crate::router::{Destination, Router};

/// Precedes a pool's target in a router's address.
const ADDRESS_PREFIX: &str = "nvme/";
/// How often a standby asks for the namespaces, and a node checks its addresses.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// How often a resize checks whether the standbys have followed.
const STANDBY_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The owner of this node's pools.
pub(crate) trait PoolOwner: Send + Sync {
    fn pool_host(&self) -> PoolResult<Arc<dyn PoolHost>>;
    /// The pools of this node and of its cluster.
    fn configs(&self) -> PoolResult<Vec<PoolConfig>>;
}

struct Gate(Enforcer);

impl LoginGate for Gate {
    fn admits(&self, _: &str) -> bool {
        self.0.admission().is_ok()
    }
}

/// A pool's hosts, and what they were derived from.
struct Hosts {
    records: Arc<AccessSet>,
    stamp: Option<u64>,
    access: BTreeMap<String, Arc<HostAccess>>,
}

/// What the target engine has been given.
#[derive(Default)]
struct Published {
    /// By the pools' targets.
    hosts: BTreeMap<String, Hosts>,
    /// Whether the engine may have a subsystem.
    has_subsystems: bool,
    is_stopped: bool,
}

pub(crate) struct NvmeService {
    owner: Weak<dyn PoolOwner>,
    router: Arc<Router>,
    /// Held during an update, which may wait for the target engine.
    published: Mutex<Published>,
    /// By the pools' targets. It is never held for long.
    pools: Mutex<BTreeMap<String, PoolKnowledge>>,
    wake: Mutex<Option<SyncSender<()>>>,
}

fn has_nqn(records: &AccessSet) -> bool {
    records.hosts.values().flat_map(|host| &host.initiators).any(|name| nvme::is_nqn(name))
}

fn unavailable(what: &str, error: impl std::fmt::Display) -> pool_catalog::PoolError {
    ErrorKind::Unavailable.error(format!("cannot {what}: {error}"))
}

impl NvmeService {
    pub fn new(owner: Weak<dyn PoolOwner>, router: Arc<Router>) -> NvmeService {
        NvmeService {
            owner,
            router,
            published: Mutex::default(),
            pools: Mutex::default(),
            wake: Mutex::default(),
        }
    }

    fn owner(&self) -> PoolResult<Arc<dyn PoolOwner>> {
        self.owner.upgrade().ok_or_else(|| ErrorKind::Unavailable.error("the daemon is shutting down"))
    }

    /// Follows the hosts from now on.
    pub fn start(self: &Arc<Self>) -> PoolResult {
        let host = self.owner()?.pool_host()?;
        let (wake, wakeups) = sync_channel(1);
        *lock(&self.wake) = Some(wake);

        let this = Arc::downgrade(self);
        task::detach("nvme", move || run(&this, &wakeups)).map_err(|e| unavailable("start a thread", e))?;

        // A new standby asks right away, so that the reply to `host create` can name its portals.
        let this = Arc::downgrade(self);
        let enforcer = host.access_store().enforce("the NVMe hosts", move || {
            let Some(this) = this.upgrade() else { return Ok(()) };
            if this.update()? {
                // The service's thread repeats this, and reports a failure.
                drop(this.ask_serving_nodes(|pool| pool.table.is_none()));
                this.wake_up();
            }
            Ok(())
        })?;

        host.service_targets().login_gates.set(NvmeConfig::GATE, Arc::new(Gate(enforcer)));
        Ok(())
    }

    /// Leaves the target engine alone from now on, because it is about to stop.
    pub fn stop(&self) {
        *lock(&self.wake) = None;
        lock(&self.published).is_stopped = true;
    }

    fn wake_up(&self) {
        // A full channel already has a wakeup.
        lock(&self.wake).iter().for_each(|wake| _ = wake.try_send(()));
    }

    /// Sets the namespaces of a pool that this node serves.
    pub fn serve(&self, target: &str, table: NamespaceTable) {
        let mut pools = lock(&self.pools);
        let pool = pools.entry(target.to_owned()).or_default();
        let was_served = pool.is_served;
        let has_resized = was_served && pool.table.as_ref().is_some_and(|(_, old)| table.has_resized(old));
        let has_changed = pool.serve(table) || !was_served;
        drop(pools);

        // The service's thread repeats a failed update, and reports it.
        if has_changed && self.update() != Ok(false) {
            self.wake_up();
        }

        let start = Instant::now();
        let is_waiting = || lock(&self.pools).get(target).is_some_and(PoolKnowledge::has_outdated_standby);
        while has_resized && is_waiting() && start.elapsed() < SIZE_LEASE {
            std::thread::sleep(STANDBY_POLL_INTERVAL);
        }
    }

    pub fn stop_serving(&self, target: &str) {
        if let Some(pool) = lock(&self.pools).get_mut(target) {
            pool.is_served = false;
            pool.size_lease.set(reactor::clock::now());
        }
    }

    /// Where hosts reach a pool, on all nodes. This is empty unless it has a host with an NQN.
    pub fn portals(&self, target: &str) -> Vec<SocketAddr> {
        let pools = lock(&self.pools);

        pools
            .get(target)
            .filter(|pool| !pool.own.portals.is_empty())
            .map(PoolKnowledge::portals)
            .unwrap_or_default()
    }

    pub fn own_portals(&self, target: &str) -> Vec<SocketAddr> {
        lock(&self.pools).get(target).map(|pool| pool.own.portals.clone()).unwrap_or_default()
    }

    /// The running nodes that could take a served pool over.
    pub fn standbys(&self, target: &str) -> BTreeMap<String, NodeReport> {
        lock(&self.pools).get(target).map(PoolKnowledge::standbys).unwrap_or_default()
    }

    pub fn problems(&self, target: &str) -> Vec<String> {
        let own = lock(&self.pools).get(target).map(|pool| ("its node".to_owned(), pool.own.clone()));
        let standbys =
            self.standbys(target).into_iter().map(|(node, report)| (format!("node {node}"), report));
        let describe = |(node, report): (String, NodeReport)| {
            report.failures.into_iter().map(move |failure| {
                format!(
                    "{node} cannot listen for NVMe hosts on {failure}; stop the program that `ss -ltnp` shows there, or give plinthd \
                     another --nvme-port"
                )
            })
        };

        own.into_iter().chain(standbys).flat_map(describe).collect()
    }

    /// Takes a standby's report, if this node serves that pool.
    pub fn resolve(self: &Arc<Self>, address: &str) -> Option<Destination> {
        let target = address.strip_prefix(ADDRESS_PREFIX)?.to_owned();
        lock(&self.pools).get(&target).filter(|pool| pool.is_served)?;

        let this = Arc::clone(self);
        Some(Destination::Handler(Box::new(move |request| this.answer(&target, request))))
    }

    fn answer(&self, target: &str, request: Value) -> PoolResult<Value> {
        let request: Request = serde_json::from_value(request).map_err(|e| ErrorKind::Invalid.error(e))?;
        let own_node = Nodes::of(&*self.owner()?.pool_host()?)?.own.unwrap_or_default();

        let mut pools = lock(&self.pools);
        let pool = pools.entry(target.to_owned()).or_default();
        let old_portals = pool.portals();
        let reply = pool.answer(own_node, request)?;

        if pool.portals() != old_portals {
            self.wake_up();
        }
        drop(pools);
        serde_json::to_value(reply).map_err(|e| ErrorKind::Storage.error(e))
    }

    /// Sends this node's reports. Returns whether the service is in use.
    fn ask_serving_nodes(&self, is_due: fn(&PoolKnowledge) -> bool) -> PoolResult<bool> {
        let owner = self.owner()?;
        let Some(node) = Nodes::of(&*owner.pool_host()?)?.own else { return self.update() };

        let mut leases = Vec::new();
        let mut has_learned = false;

        for config in owner.configs()?.iter().filter(|config| config.definition.kind.is_clustered()) {
            let target = &config.definition.target;
            let is_standby =
                |pool: &&PoolKnowledge| !pool.is_served && !pool.own.portals.is_empty() && is_due(pool);
            let requests = lock(&self.pools).get(target).filter(is_standby).map(|pool| pool.requests(&node));

            for request in requests.into_iter().flatten() {
                let request = serde_json::to_value(request).map_err(|e| ErrorKind::Storage.error(e))?;
                let expiry = reactor::clock::now() + SIZE_LEASE;
                let reply = match self.router.forward(&format!("{ADDRESS_PREFIX}{target}"), request) {
                    // No node serves it now.
                    Err(error) if error.kind == ErrorKind::Unavailable => break,
                    reply => serde_json::from_value(reply?).map_err(|e| ErrorKind::Storage.error(e))?,
                };

                let mut pools = lock(&self.pools);
                let pool = pools.entry(target.clone()).or_default();
                has_learned |= pool.learn(&node, reply);
                leases.extend((!pool.is_served).then(|| (pool.size_lease.clone(), expiry)));
            }
        }

        // A lease covers only what the target engine has.
        let is_in_use = self.update()?;
        leases.into_iter().for_each(|(lease, expiry)| lease.set(expiry));

        // A resize waits for the next report.
        if has_learned {
            self.wake_up();
        }
        Ok(is_in_use)
    }

    /// Makes the target engine match the hosts, the namespaces and this node's addresses. Returns whether any pool has an NVMe host.
    fn update(&self) -> PoolResult<bool> {
        let owner = self.owner()?;
        let host = owner.pool_host()?;
        let mut published = lock(&self.published);
        let Some(snapshot) = host.access_store().last_known()?.filter(|_| !published.is_stopped) else {
            return Ok(false);
        };

        let is_in_use = snapshot.directory.pools().values().any(|pool| has_nqn(pool.records()));
        if !is_in_use && !published.has_subsystems {
            return Ok(false);
        }

        let nodes = Nodes::of(&*host)?;
        let configs = owner.configs()?;
        lock(&self.pools).retain(|target, pool| {
            pool.is_served || configs.iter().any(|config| config.definition.target == *target)
        });

        let mut old_hosts = std::mem::take(&mut published.hosts);
        let mut offered = Vec::new();

        for config in configs {
            let pool = &config.definition;
            let old = old_hosts.remove(&pool.target);

            // An unreplicated pool has no entry for a while after its node has left or joined a cluster. Its hosts continue.
            let records = snapshot.directory.pools().get(&nodes.address(pool)).map(|pool| pool.records());
            let records = records.or(old.as_ref().map(|old| &old.records)).cloned();
            let table = lock(&self.pools).get(&pool.target).and_then(|known| known.table.clone());

            // A witness has no replica. A node that has had one keeps its hosts' paths while the replica is down.
            let can_serve =
                pool.kind != PoolKind::Replicated || table.is_some() || host.device(&pool.device).is_some();
            let Some(records) = records.filter(|records| can_serve && has_nqn(records)) else { continue };

            let stamp = table.as_ref().map(|(stamp, _)| *stamp);
            let hosts = old.filter(|old| Arc::ptr_eq(&old.records, &records) && old.stamp == stamp);
            let hosts = hosts.unwrap_or_else(|| Hosts {
                access: table.map(|(_, table)| table).unwrap_or_default().access(&records),
                records,
                stamp,
            });

            published.hosts.insert(pool.target.clone(), hosts);
            offered.push(config);
        }

        if !offered.is_empty() {
            published.has_subsystems = true;
            Arc::clone(&host)
                .start_target_engine()
                .map_err(|e| ErrorKind::Refused.error(format!("{e:#}")))?;
        }
        if let Some(engine) = host.target_engine() {
            self.configure(&*host, &engine, &nodes, &offered, &published)?;
        }

        published.has_subsystems = !offered.is_empty();
        Ok(is_in_use || published.has_subsystems)
    }

    fn configure(
        &self,
        host: &dyn PoolHost,
        engine: &TargetHandle,
        nodes: &Nodes,
        offered: &[PoolConfig],
        published: &Published,
    ) -> PoolResult {
        let port = host.nvme_port();
        let with_port = |ips: &[IpAddr]| Vec::from_iter(ips.iter().map(|ip| SocketAddr::new(*ip, port)));
        let own = RtnetlinkSocket::open().and_then(|socket| socket.addresses());
        let own = own.map_err(|e| unavailable("list this host's addresses", e))?;
        let floating = floating_addresses(&host.cluster_conf().unwrap_or_default());
        let common = Vec::from_iter(engine.portals().iter().map(|portal| portal.address.ip()));

        let own_id = host.cluster_incarnation().map(|incarnation| incarnation.node);
        let mut config = NvmeConfig {
            subsystems: BTreeMap::new(),
            discovery_port: (port == nvme::PORT).then_some(nvme::DISCOVERY_PORT),
            node_number: cluster_nodes(host).iter().filter(|node| Some(**node) < own_id).count() as u16,
        };

        let mut pools = lock(&self.pools);
        for (target, pool) in pools.iter_mut() {
            pool.others.retain(|node, _| nodes.others.contains(node));
            if !published.hosts.contains_key(target) {
                pool.own = NodeReport::default();
            }
        }

        for (pool_config, hosts) in
            offered.iter().filter_map(|pool| Some((pool, published.hosts.get(&pool.definition.target)?)))
        {
            let target = pool_config.definition.target.clone();
            let portals = Vec::from_iter(pool_config.portals.iter().map(|portal| portal.address.ip()));
            let (fixed, accepted) = if portals.is_empty() {
                (common.clone(), common.clone())
            } else {
                (
                    addresses::advertised(&portals, &own, &floating),
                    addresses::accepted(&portals, &own, &floating),
                )
            };
            let earlier = if pool_config.accepts_node_addresses { &common[..] } else { &[] };

            let pool = pools.entry(target.clone()).or_default();
            pool.own.portals = with_port(&fixed);

            let subsystem = Subsystem {
                addresses: with_port(&[&accepted[..], earlier].concat()),
                portals: pool.portals(),
                hosts: hosts.access.clone(),
                is_ready: hosts.stamp.is_some(),
                size_lease: pool.size_lease.clone(),
                target,
            };
            config.subsystems.insert(nvme::subsystem_of(&subsystem.target), subsystem);
        }
        drop(pools);

        let failures = Vec::from_iter(
            engine.configure_nvme(config).iter().map(|(address, error)| format!("{address}: {error}")),
        );
        let controllers = engine.nvme_controllers();

        for (target, pool) in
            lock(&self.pools).iter_mut().filter(|(target, _)| published.hosts.contains_key(*target))
        {
            let subsystem = nvme::subsystem_of(target);
            if pool.is_served {
                pool.size_lease.set(base::Mono::NEVER);
            }

            pool.own.failures.clone_from(&failures);
            pool.own.paths.clear();

            for controller in controllers.iter().filter(|controller| controller.subsystem == subsystem) {
                let path = (controller.addresses.local.ip(), controller.addresses.peer.ip());
                pool.own.paths.entry(controller.host.to_ascii_lowercase()).or_default().insert(path);
            }
        }
        Ok(())
    }
}

/// The service's thread, which sleeps while no pool has an NVMe host.
fn run(service: &Weak<NvmeService>, wakeups: &Receiver<()>) {
    let mut interval = Duration::MAX;
    let mut last_error = None;

    while wakeups.recv_timeout(interval) != Err(RecvTimeoutError::Disconnected) {
        let Some(service) = service.upgrade() else { return };
        let result = service.update().and_then(|_| service.ask_serving_nodes(|_| true));
        interval = if result == Ok(false) { Duration::MAX } else { UPDATE_INTERVAL };

        if let Some(error) = result.as_ref().err().filter(|error| last_error.as_ref() != Some(*error)) {
            tracing::warn!(%error, "cannot update the NVMe subsystems; retrying");
        }
        last_error = result.err();
    }
}
