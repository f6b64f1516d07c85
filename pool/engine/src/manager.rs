//! The pools of a node.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use base::invariant::require;
use base::{SharedSort, lock};
use pool_api::mirror::Endpoint;
use pool_api::operations::{
    ChangeAccess, CheckShared, ContinueErasure, FindKey, FindPools, FormatShared, HasDirectory,
    ListForeignPools, ListPools, ListRemotePools, ListUsage, ManageDisk, NewTransfer, OpenTransfer,
    PoolDefinition, PoolKind, PoolRequest, QueryDirectory, RecoverPool, SendCommand, StoredTarget, Transfer,
    split_remote,
};
use pool_catalog::api::typed::{Reply, Request};
use pool_catalog::api::{Caller, Credential, Outcome, PoolDetails};
use pool_catalog::stream::TransferSession;
use pool_catalog::{ErrorKind, PoolResult, Role, Secret};
use runtime::control::{ControlRequest, Failure, Operation};
use runtime::health;
use serde::Serialize;
use serde_json::Value;

use crate::config::{self, PoolConfig};
use crate::host::PoolHost;
use crate::mirrors::Listeners;
use crate::pool_thread;
use crate::router::{Destination, Router, RouterHost};
use crate::subsystems::{NvmeService, PoolOwner};
use crate::transfers::{PoolEndpoint, TransferCommands};
use crate::worker::{PoolWorker, released, wait_for_reply};

/// A pool's reply, by where it comes from.
#[derive(Serialize)]
#[serde(untagged)]
enum RoutedReply {
    Local(Box<Reply>),
    /// The other node may run another release, so its reply reaches the client unchanged.
    Forwarded(Value),
}

/// Starts and stops this node's pools, and routes commands to pools on any node.
pub struct PoolManager {
    pub(crate) this: Weak<PoolManager>,
    host: Weak<dyn PoolHost>,
    workers: Mutex<BTreeMap<String, Arc<PoolWorker>>>,
    pub(crate) router: Arc<Router>,
    pub(crate) nvme: Arc<NvmeService>,
    listeners: Arc<Listeners>,
    transfer_commands: TransferCommands,
    /// Held while local pools are added or removed.
    pub(crate) local_changes: Mutex<()>,
    /// The last valid cluster.conf, and its pools.
    clustered: Mutex<(String, Vec<PoolConfig>)>,
}

impl PoolManager {
    /// Creates a manager without running pools.
    pub fn new(host: Weak<dyn PoolHost>) -> Arc<PoolManager> {
        let router = Arc::<Router>::default();

        Arc::new_cyclic(|this: &Weak<PoolManager>| PoolManager {
            this: this.clone(),
            host,
            workers: Mutex::default(),
            nvme: Arc::new(NvmeService::new(this.clone(), Arc::clone(&router))),
            router,
            listeners: Arc::default(),
            transfer_commands: TransferCommands::default(),
            local_changes: Mutex::default(),
            clustered: Mutex::default(),
        })
    }

    pub(crate) fn host(&self) -> PoolResult<Arc<dyn PoolHost>> {
        self.host.upgrade().ok_or_else(|| ErrorKind::Unavailable.error("the daemon is shutting down"))
    }

    pub(crate) fn worker(&self, name: &str) -> Option<Arc<PoolWorker>> {
        lock(&self.workers).get(name).cloned()
    }

    /// Starts a pool's worker, unless it is running.
    pub(crate) fn start_worker(&self, config: PoolConfig) -> PoolResult<Arc<PoolWorker>> {
        let mut workers = lock(&self.workers);
        let new = config.definition.clone();
        workers.retain(|_, worker| !matches!(worker.state(), crate::worker::WorkerState::Stopped));

        for worker in workers.values() {
            if worker.config().definition == new {
                return Ok(Arc::clone(worker));
            }
            check_distinct(&worker.config().definition, &new)?;
        }

        let worker = pool_thread::start(
            self.host()?,
            config,
            Arc::clone(&self.listeners),
            Arc::clone(&self.router),
            Arc::clone(&self.nvme),
        )?;
        workers.insert(new.name, Arc::clone(&worker));
        Ok(worker)
    }

    pub(crate) fn stop_worker(&self, name: &str, timeout: Duration) -> PoolResult {
        let Some(worker) = self.worker(name) else { return Ok(()) };
        worker.stop(crate::ceph_path::hasten_stop(&worker, timeout))?;
        lock(&self.workers).retain(|_, other| !Arc::ptr_eq(other, &worker));
        Ok(())
    }

    /// Offers the pools to NVMe hosts from now on, whenever there are any.
    pub fn start_nvme(&self) -> PoolResult {
        self.nvme.start()
    }

    /// Closes all pools.
    pub fn stop(&self, timeout: Duration) {
        self.nvme.stop();

        let names: Vec<String> = lock(&self.workers).keys().cloned().collect();
        for name in &names {
            if let Err(error) = self.stop_worker(name, timeout / names.len() as u32) {
                tracing::error!("{error}");
            }
        }
    }

    /// The pools in cluster.conf.
    pub fn clustered_pools(&self) -> Vec<PoolDefinition> {
        self.clustered_configs().into_iter().map(|config| config.definition).collect()
    }

    fn clustered_configs(&self) -> Vec<PoolConfig> {
        let Some(text) = self.host.upgrade().and_then(|host| host.cluster_conf()) else { return Vec::new() };
        let mut cached = lock(&self.clustered);

        // Services keep running while the text is invalid.
        if cached.0 != text
            && let Ok(parsed) = ha_conf::rm::read(&text)
        {
            let pools = config::pool_resources(&parsed.rm)
                .filter_map(|resource| config::config(&resource.parameters).ok());
            let pools = pools.collect();
            *cached = (text, pools);
        }

        cached.1.clone()
    }

    pub(crate) fn definitions(&self) -> PoolResult<Vec<PoolDefinition>> {
        Ok(self.configs()?.into_iter().map(|config| config.definition).collect())
    }

    /// The pools that this node serves or tries to open, with their recent state. Never waits for a disk.
    pub fn running(&self) -> Vec<(PoolDefinition, PoolResult<PoolDetails>)> {
        let verdict = health::verdict();
        let state = |worker: &Arc<PoolWorker>| (worker.config().definition, worker.serving_state(&verdict));
        lock(&self.workers).values().map(state).collect()
    }

    /// Describes the pools that are offline until they have a peer.
    pub fn released_pools(&self) -> Vec<String> {
        let Ok(local) = self.local_configs() else { return Vec::new() };
        let has_any = local.iter().any(|config| config.definition.kind == PoolKind::Released);
        if !has_any {
            return Vec::new();
        }

        let pools = self.definitions().unwrap_or_default();
        pools
            .iter()
            .filter(|pool| pool.kind == PoolKind::Released)
            .map(|pool| released(&pool.name).message)
            .collect()
    }

    fn forward(&self, address: &str, request: &PoolRequest) -> PoolResult<RoutedReply> {
        self.router.start(&self.this)?;
        let request = serde_json::to_value(request).map_err(|e| ErrorKind::Storage.error(e))?;

        self.router.forward(address, request).map(RoutedReply::Forwarded)
    }

    /// Sends a request in the daemon's own name.
    pub(crate) fn send<R: Request>(&self, pool: &str, request: R) -> PoolResult<R::Reply> {
        let caller = Caller { name: "plinthd".to_owned(), credential: Credential::Role(Role::Admin) };

        match self.route(PoolRequest { pool: pool.to_owned(), caller, command: request.into() })? {
            RoutedReply::Local(reply) => {
                Ok(require(R::from_reply(*reply), "a reply belongs to its command")?)
            }
            RoutedReply::Forwarded(json) => {
                serde_json::from_value(json).map_err(|e| ErrorKind::Storage.error(e))
            }
        }
    }

    fn route(&self, request: PoolRequest) -> PoolResult<RoutedReply> {
        let name = request.pool.clone();
        if let Some((pool, _)) = split_remote(&name) {
            return self.forward(&name, &PoolRequest { pool: pool.to_owned(), ..request });
        }

        if let Some(worker) = self.worker(&name) {
            let (reply, replies) = sync_channel(1);
            // The caller may have timed out.
            worker.submit(request, Box::new(move |result| drop(reply.send(result))));
            return wait_for_reply(&name, &replies).map(|reply| RoutedReply::Local(Box::new(reply)));
        }

        match self.definitions()?.iter().find(|pool| pool.name == name) {
            Some(pool) if pool.kind.is_clustered() => self.forward(&name, &request),
            Some(pool) if pool.kind == PoolKind::Released => Err(released(&name)),
            Some(_) => {
                Err(ErrorKind::Unavailable.error(format!("pool {name} is not running; see `plinth status`")))
            }
            None => self.forward(&self.foreign_address(&name)?, &request),
        }
    }

    fn transfer_endpoint(&self, pool: &str, session: TransferSession) -> PoolResult<PoolEndpoint> {
        let worker = self.worker(pool).ok_or_else(|| {
            ErrorKind::Refused.error(format!(
                "this node does not serve pool {pool}; use the node that `plinth pool list` shows"
            ))
        })?;

        Ok(PoolEndpoint::new(worker, session))
    }

    fn open_transfer(&self, NewTransfer { version, pool, scope }: NewTransfer) -> PoolResult<PathBuf> {
        let endpoint = self.transfer_endpoint(&pool, scope.into())?;

        self.transfer_commands.start(self.host()?.root(), version, endpoint)
    }

    /// Handles the operations that start with `pool.`.
    pub fn serve(&self, request: &mut ControlRequest<'_>) -> Result<Value, Failure> {
        match request.op {
            ListPools::NAME => request.serve::<ListPools>(|(), _| Ok(self.definitions())),
            ListRemotePools::NAME => request.serve::<ListRemotePools>(|(), _| Ok(self.remote_pools())),
            ListForeignPools::NAME => request.serve::<ListForeignPools>(|(), _| Ok(self.foreign_pools())),
            SendCommand::NAME => {
                // `serve` would need the reply as JSON, and would then copy all of it.
                let reply: PoolResult<RoutedReply> = self.route(request.body()?);
                serde_json::to_value(reply).map_err(|error| Failure::new(Failure::OTHER, error))
            }
            HasDirectory::NAME => request.serve::<HasDirectory>(|(), _| Ok(self.has_directory())),
            ChangeAccess::NAME => request.serve::<ChangeAccess>(|body, _| Ok(self.change_access(body))),
            QueryDirectory::NAME => {
                request.serve::<QueryDirectory>(|body, _| Ok(self.query_directory(&body)))
            }
            OpenTransfer::NAME => request.serve::<OpenTransfer>(|body, _| Ok(self.open_transfer(body))),
            Transfer::NAME => request.serve::<Transfer>(|(pool, session, step), _| {
                let endpoint = self.transfer_endpoint(&pool, session);

                Ok(endpoint.and_then(|mut pool| pool.call(step).map(|reply| (pool.session(), reply))))
            }),
            ManageDisk::NAME => request.serve::<ManageDisk>(|body, _| {
                // A new pool gets what all others agree on, so a removed one must not count.
                self.forget_removed_pools();
                let result = self.manage_disk(&body);
                self.forget_removed_pools();

                Ok(result.map(|changed| Outcome { changed }))
            }),
            FormatShared::NAME => request.serve::<FormatShared>(|disk, _| {
                let _guard = lock(&self.local_changes);
                Ok(self.format_shared(&disk))
            }),
            ContinueErasure::NAME => {
                request.serve::<ContinueErasure>(|path, _| Ok(self.continue_erasure(&path)))
            }
            CheckShared::NAME => {
                request.serve::<CheckShared>(|disk, _| Ok(self.check_shared(&disk).map(drop)))
            }
            StoredTarget::NAME => request.serve::<StoredTarget>(|path, _| {
                let disk = self.host().and_then(|host| crate::disks::PoolDisk::open_shared(&*host, &path));
                Ok(disk.and_then(|disk| crate::claims::stored_target(&*disk)))
            }),
            FindPools::NAME => request.serve::<FindPools>(|paths, _| {
                Ok(self.host().and_then(|host| crate::import::find(&*host, &paths)))
            }),
            RecoverPool::NAME => request.serve::<RecoverPool>(|(pool, key), _| {
                Ok(self.host().and_then(|host| host.key_store().recover(&pool, &key)))
            }),
            FindKey::NAME => request.serve::<FindKey>(|(pool, slots), _| {
                let key = self.host().and_then(|host| host.key_store().find(&pool, &slots));
                Ok(key.map(|(key, slot)| (Secret(key.reveal()), slot)))
            }),
            ListUsage::NAME => request.serve::<ListUsage>(|(), _| {
                Ok(self
                    .running()
                    .into_iter()
                    .filter_map(|(pool, details)| Some((pool.name, details.ok()?.usage)))
                    .collect())
            }),
            _ => Err(request.unknown()),
        }
    }
}

impl PoolOwner for PoolManager {
    fn pool_host(&self) -> PoolResult<Arc<dyn PoolHost>> {
        self.host()
    }

    fn configs(&self) -> PoolResult<Vec<PoolConfig>> {
        let mut all = self.clustered_configs();
        let mut local = self.local_configs()?;

        // A released pool is listed only until cluster.conf has a pool of its name.
        local.retain(|PoolConfig { definition: pool, .. }| {
            pool.kind == PoolKind::Local || all.iter().all(|other| other.definition.name != pool.name)
        });

        all.extend(local);
        all.shared_sort_by(|a, b| a.definition.name.cmp(&b.definition.name));
        Ok(all)
    }
}

impl RouterHost for PoolManager {
    fn router(&self) -> &Router {
        &self.router
    }

    fn daemon(&self) -> Option<Arc<dyn PoolHost>> {
        self.host.upgrade()
    }

    fn destination(&self, address: &str) -> Option<Destination> {
        self.nvme.resolve(address).or_else(|| self.resolve_probe(address)).or_else(|| self.resolve(address))
    }

    fn announcement(&self) -> PoolResult<Value> {
        self.describe_own_pools()
    }

    fn on_announcement(&self, announcement: Value) -> PoolResult {
        self.record_pools(announcement)
    }
}

/// Checks that two pools can exist side by side.
pub(crate) fn check_distinct(old: &PoolDefinition, new: &PoolDefinition) -> PoolResult {
    let conflicts = old.name == new.name
        || old.devices().any(|device| new.devices().any(|other| other == device))
        || base::text::same_name(&old.target, &new.target);
    if conflicts {
        let PoolDefinition { name, device, target, .. } = old;
        return Err(ErrorKind::Exists
            .error(format!("pool {name} already exists, on {device} and with the target {target}")));
    }
    Ok(())
}
