//! The client through which the commands and the REST API manage pools. It talks to the local daemon, which forwards each request to
//! the node that serves the pool. On other machines, it talks to the REST API.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod access;
mod connection_steps;
mod directory;
mod foreign_pools;
mod imported_wwns;
mod keys;
pub mod mirror;
pub mod mirror_socket;
mod mirror_volumes;
mod moves;
pub mod operations;
pub mod procedures;
pub mod rest;
mod routes;
pub mod share_clusters;
mod tokens;
pub mod transfer_socket;
pub mod worker_link;

use std::sync::Arc;
use std::time::{Duration, Instant};

pub use access::{random_text, token_digest};
use base::{Root, shell_command};
pub use connection_steps::{connection_steps, nvme_device};
use operations::{
    COMMAND_TIMEOUT, ForeignPool, ListPools, ManageDisk, PoolDefinition, PoolKind, PoolRequest, SendCommand,
};
use pool_catalog::api::{
    Caller, Command, Edit, MapOptions, Outcome, Page, PageRequest, PoolDetails, PoolState, PoolView,
    Precondition, Query, VolumeRename, typed,
};
use pool_catalog::{ErrorKind, PoolError, PoolResult};
use rest::RestClient;
use routes::{PoolRoutes, object_path};
use runtime::control::{CallError, ControlClient, Failure, Operation};
use serde::de::DeserializeOwned;
pub use tokens::token_owner;

/// How long a command is repeated while its pool is unavailable. This covers a failover.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a job waits for a daemon that restarts, and for its pools.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A connection to the pools, on behalf of one caller.
#[derive(Clone, Debug)]
pub struct PoolClient {
    transport: Transport,
    retry_timeout: Duration,
    /// Whether the retries also cover a daemon that is down.
    waits_for_daemon: bool,
    preconditions: Vec<Precondition>,
}

#[derive(Clone, Debug)]
enum Transport {
    Daemon(Root, Caller),
    Rest(Arc<RestClient>),
}

/// The error for a request that the REST API does not offer.
pub fn requires_storage_node() -> PoolError {
    ErrorKind::Invalid.error("this command does not work with --api; run it on a storage node")
}

fn decode<T: DeserializeOwned>(reply: serde_json::Value) -> PoolResult<T> {
    serde_json::from_value(reply).map_err(|e| ErrorKind::Storage.error(format!("invalid reply: {e}")))
}

fn all_pages<T>(fetch: impl Fn(PageRequest) -> PoolResult<Page<T>>) -> PoolResult<Vec<T>> {
    let mut items = Vec::new();
    let mut request = Some(PageRequest::default());
    while let Some(current) = request {
        let page = fetch(current)?;
        items.extend(page.items);
        request = page.next.map(|next| PageRequest { after: Some(next), ..PageRequest::default() });
    }

    Ok(items)
}

fn call_error(error: CallError) -> PoolError {
    match error {
        CallError::Refused(failure) if failure.kind == Failure::UNKNOWN_OP => {
            ErrorKind::Refused.error("the running daemon is too old for this command; run `plinth restart`")
        }
        other => ErrorKind::Unavailable.error(other),
    }
}

/// The error for a pool that this node does not know.
pub fn unknown_pool(name: &str) -> PoolError {
    ErrorKind::NotFound.error(format!("pool {name:?} does not exist; see `plinth pool list`"))
}

impl PoolClient {
    /// Creates a client for the daemon of `root`.
    pub fn new(root: &Root, caller: Caller) -> PoolClient {
        PoolClient {
            transport: Transport::Daemon(root.clone(), caller),
            retry_timeout: FAILOVER_TIMEOUT,
            waits_for_daemon: false,
            preconditions: Vec::new(),
        }
    }

    /// Creates a client for the REST API.
    pub fn remote(api: RestClient) -> PoolClient {
        PoolClient {
            transport: Transport::Rest(Arc::new(api)),
            retry_timeout: Duration::ZERO,
            waits_for_daemon: false,
            preconditions: Vec::new(),
        }
    }

    /// Whether requests go to the REST API.
    pub fn is_remote(&self) -> bool {
        matches!(self.transport, Transport::Rest(_))
    }

    /// Returns a client that does not wait for failovers.
    #[must_use]
    pub fn without_retries(&self) -> PoolClient {
        PoolClient { retry_timeout: Duration::ZERO, ..self.clone() }
    }

    /// Returns a client that repeats its requests while the daemon restarts. They must be safe to repeat, as the steps of a job are.
    #[must_use]
    pub fn across_restarts(self) -> PoolClient {
        PoolClient { retry_timeout: RESTART_TIMEOUT, waits_for_daemon: true, ..self }
    }

    /// Returns a client whose edits take effect only if `preconditions` hold. A pool that release 0.4 serves refuses those edits.
    #[must_use]
    pub fn expecting(&self, preconditions: Vec<Precondition>) -> PoolClient {
        PoolClient { preconditions, ..self.clone() }
    }

    /// Fails unless `preconditions` hold now.
    pub fn check_preconditions(&self, pool: &str, preconditions: &[Precondition]) -> PoolResult {
        if !preconditions.is_empty() {
            let command = Command::If(preconditions.to_vec(), Box::new(Query::Identity.into()));
            self.exchange::<serde::de::IgnoredAny>(pool, command)?;
        }

        Ok(())
    }

    /// Sends an operation to the local daemon. This checks no credentials.
    pub fn call<O: Operation>(&self, request: &O::Request) -> PoolResult<O::Reply> {
        self.try_call::<O>(request)?.map_err(call_error)
    }

    /// The inner error is the daemon's, or that of the connection to it.
    fn try_call<O: Operation>(&self, request: &O::Request) -> PoolResult<Result<O::Reply, CallError>> {
        let Transport::Daemon(root, _) = &self.transport else { return Err(requires_storage_node()) };
        let deadline = Instant::now() + self.retry_timeout;

        loop {
            match ControlClient::connect(root)
                .and_then(|mut daemon| daemon.request::<O>(request, COMMAND_TIMEOUT * 2))
            {
                Err(CallError::NoDaemon { .. } | CallError::Broken { .. })
                    if self.waits_for_daemon && Instant::now() < deadline =>
                {
                    std::thread::sleep(RETRY_DELAY);
                }
                reply => return Ok(reply),
            }
        }
    }

    /// The pools of this node and of its cluster. This checks no credentials.
    pub fn definitions(&self) -> PoolResult<Vec<PoolDefinition>> {
        self.call::<ListPools>(&())?
    }

    /// Looks up a pool. This checks no credentials.
    pub fn definition(&self, name: &str) -> PoolResult<Option<PoolDefinition>> {
        Ok(self.definitions()?.into_iter().find(|pool| pool.name == name))
    }

    /// Creates or removes a pool on one of this node's disks. This checks no credentials.
    pub fn manage_disk(&self, request: &operations::DiskRequest) -> PoolResult<Outcome> {
        self.call::<ManageDisk>(request)?
    }

    /// Sends a command. Repeating it after a failover is safe, because no command has a further effect then.
    pub fn send<Q: typed::Request>(&self, pool: &str, request: Q) -> PoolResult<Q::Reply> {
        let command = match request.into() {
            edit @ (Command::Edit(_) | Command::Check(_))
                if self.preconditions.iter().any(|precondition| precondition.object.is_in_pool()) =>
            {
                Command::If(self.preconditions.clone(), Box::new(edit))
            }
            other => other,
        };

        self.exchange(pool, command)
    }

    fn exchange<T: DeserializeOwned>(&self, pool: &str, command: Command) -> PoolResult<T> {
        let request = match &self.transport {
            Transport::Daemon(_, caller) => {
                PoolRequest { pool: pool.to_owned(), caller: caller.clone(), command }
            }
            Transport::Rest(api) => return decode(PoolRoutes::send(api, pool, &command)?),
        };

        let deadline = Instant::now() + self.retry_timeout;
        let mut is_repeated = false;

        loop {
            match self.call::<SendCommand>(&request)? {
                Err(error) if error.kind == ErrorKind::Unavailable && Instant::now() < deadline => {
                    is_repeated = true;
                }
                Err(error) if is_repeated && request.command.may_fail_when_repeated() => {
                    return Err(ErrorKind::Unavailable.error(format!(
                        "{error}; `{}` shows whether an earlier attempt took effect",
                        shell_command!("plinth pool audit {}", pool)
                    )));
                }
                reply => return decode(reply?),
            }
            std::thread::sleep(RETRY_DELAY);
        }
    }

    /// Sends an edit.
    pub fn edit(&self, pool: &str, edit: Edit) -> PoolResult<Outcome> {
        if !self.is_remote() {
            self.check_destinations(pool, &edit)?;
            self.check_added_wwn(pool, &edit)?;
        }

        self.send(pool, typed::Edit(edit))
    }

    /// Starts an import through the REST API. On a storage node, the command examines the source itself.
    pub fn import_remotely(&self, pool: &str, new: &procedures::NewImport) -> PoolResult<Outcome> {
        let Transport::Rest(api) = &self.transport else {
            return Err(ErrorKind::Invalid.error("this request needs --api"));
        };

        api.send(&rest::Method::POST, &format!("{}/imports", object_path("pool", pool)?), new)
    }

    /// Renames a volume. This survives a failover even if the request has no WWN.
    pub fn rename_volume(&self, pool: &str, name: &str, mut rename: VolumeRename) -> PoolResult<Outcome> {
        if rename.wwn.is_none() {
            rename.wwn = Some(self.send(pool, typed::Volume(name.to_owned()))?.wwn);
        }

        self.edit(pool, Edit::RenameVolume(name.to_owned(), rename))
    }

    /// Maps a volume to hosts or groups.
    pub fn map_volume(
        &self,
        pool: &str,
        name: &str,
        hosts: Vec<String>,
        options: MapOptions,
    ) -> PoolResult<Outcome> {
        // Release 0.4 makes a mapping writable unless the request says otherwise.
        if options.read_only.is_none() {
            let volume = self.send(pool, typed::Volume(name.to_owned()))?;
            let mut read_only = volume.mappings.iter().filter(|mapping| mapping.read_only);

            if volume.revision.id.is_none()
                && let Some(mapping) =
                    read_only.find(|mapping| mapping.group || hosts.contains(&mapping.host))
            {
                return Err(ErrorKind::Refused.error(format!(
                    "volume {name} is read-only for {}; say whether this mapping is read-only, or upgrade the node that serves pool {pool}",
                    mapping.host
                )));
            }
        }

        self.edit(pool, Edit::Map(name.to_owned(), hosts, options))
    }

    /// Fetches all pages of a list from one pool, or from every pool.
    pub fn list<T, Q: typed::Request<Reply = Page<T>>>(
        &self,
        pool: Option<&str>,
        query: impl Fn(PageRequest) -> Q,
    ) -> PoolResult<Vec<T>> {
        let lists = self.read_each(pool, |pool| all_pages(|page| self.send(pool, query(page))))?;
        Ok(lists.into_iter().flatten().collect())
    }

    /// Reads from one pool, or from every pool. One failure fails the request, because scripts could mistake a partial list for a complete one.
    fn read_each<T>(
        &self,
        pool: Option<&str>,
        mut read: impl FnMut(&str) -> PoolResult<T>,
    ) -> PoolResult<Vec<T>> {
        let mut pools = self.scope(pool)?;

        // A failed node takes its unreplicated pools with it. That must not break the lists of the pools that have survived.
        if pool.is_none() && !self.is_remote() {
            for ForeignPool { definition, .. } in self.foreign_pools()? {
                if self.without_retries().send(&definition.name, typed::Identity).is_err() {
                    pools.retain(|name| *name != definition.name);
                }
            }
        }

        let advise = |error: PoolError| match error.kind {
            _ if pools.len() == 1 => error,
            ErrorKind::Forbidden => error,
            kind => kind.error(format!("{error}; restrict the request to one of the other pools")),
        };

        pools.iter().map(|pool| read(pool).map_err(advise)).collect()
    }

    /// The name `pool`, or else the names of all pools.
    pub fn scope(&self, pool: Option<&str>) -> PoolResult<Vec<String>> {
        Ok(match pool {
            Some(pool) => vec![pool.to_owned()],
            None if self.is_remote() => self.pools()?.into_iter().map(|pool| pool.name).collect(),
            None => self.named_pools()?.into_iter().map(|pool| pool.name).collect(),
        })
    }

    /// The current state of a pool.
    pub fn pool(&self, name: &str) -> PoolResult<PoolView> {
        if let Transport::Rest(api) = &self.transport {
            return api.get(&object_path("pool", name)?);
        }

        let definition = self.named_pools()?.into_iter().find(|pool| pool.name == name);
        self.view(definition.ok_or_else(|| unknown_pool(name))?)
    }

    /// The current state of the pools that do not reject the caller. Pools that are offline cannot check credentials.
    pub fn pools(&self) -> PoolResult<Vec<PoolView>> {
        if let Transport::Rest(api) = &self.transport {
            return api.list("pools", "");
        }

        self.views(self.named_pools()?)
    }

    fn views(&self, definitions: Vec<PoolDefinition>) -> PoolResult<Vec<PoolView>> {
        let views = definitions.into_iter().map(|definition| self.view(definition));
        views.filter(|view| !view.as_ref().is_err_and(|error| error.kind == ErrorKind::Login)).collect()
    }

    fn view(
        &self,
        PoolDefinition { name, device, target, kind, .. }: PoolDefinition,
    ) -> PoolResult<PoolView> {
        let details = self.without_retries().send(&name, typed::Pool);
        let format = details.as_ref().ok().map(|details| details.format.unwrap_or(1));
        let disks = details.as_ref().map(|details| details.disks.clone()).unwrap_or_default();
        let disk_removal = details.as_ref().ok().and_then(|details| details.disk_removal.clone());
        let encryption = details.as_ref().ok().and_then(|details| details.encryption.clone());
        let nvme = details.as_ref().ok().and_then(|details| details.nvme.clone());

        let (state, problems, usage, node, portals) = match details {
            Ok(PoolDetails { usage, problems, node, portals, .. }) => {
                let state = if problems.is_empty() { PoolState::Online } else { PoolState::Degraded };
                (state, problems, Some(usage), Some(node), portals)
            }
            Err(error) if error.kind == ErrorKind::Login => return Err(error),
            Err(error) => (PoolState::Offline, vec![error.message], None, None, Vec::new()),
        };

        let replicated = kind == PoolKind::Replicated;
        let shared = kind == PoolKind::Shared;
        Ok(PoolView {
            name,
            state,
            replicated,
            shared,
            device,
            target,
            problems,
            usage,
            format,
            disks,
            encryption,
            disk_removal,
            node,
            portals,
            nvme,
        })
    }
}
