//! The requests of setup procedures, and their typed replies.
use anyhow::{Context as _, Result};
use base::Root;
use ha_admin::protocol::{HostRequest, Hosts, Reply};
use ha_admin::ssh::{Prompts, RemoteCommand, Ssh, SshError};
use pool_api::operations::{FindPools, FoundPool};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tool::Terminal;

use crate::cluster::erasure::Erasure;
use crate::cluster::facts::{self, FactsRequest, HostFacts};
use crate::cluster::ports::{self, Endpoint, PortUse};
use crate::cluster::steps::{Host, Step};
use crate::cluster::survey::{self, SurveyRequest};
use crate::cluster::{apply, disk_list, inventory, served};

/// A request to a host. Its error is part of a successful [`Reply`], so a failed one means that the host does not know the request.
#[derive(Clone, Serialize, Deserialize)]
pub enum SetupRequest {
    /// Replies with [`HostFacts`].
    GatherFacts(FactsRequest),
    /// Performs a step.
    Apply(Box<Step>),
    /// Replies with a [`survey::HostSurvey`].
    Survey(SurveyRequest),
    /// Listens on these ports instead of those of an earlier request. Replies with the ones that are in use.
    Listen(Vec<Endpoint>),
    /// Replies with the ports that this host cannot reach.
    Probe(Vec<Endpoint>),
    /// Replies with the host's disks.
    ListDisks,
    /// Replies with a [`pool_api::procedures::Node`].
    Inventory,
    /// Forgets the missing disk that had this path. Replies with its users.
    ForgetMissingDisk(String),
    /// Erases the next part of a disk. Replies with the [`pool_api::operations::EraseProgress`].
    Erase(Erasure),
    /// Replies with the [`FoundPool`] on an unused disk, in a list.
    FindPool(String),
}

impl SetupRequest {
    fn run(self, root: &Root) -> Result<Value> {
        Ok(match self {
            SetupRequest::GatherFacts(request) => json!(facts::gather_facts(root, &request)?),
            SetupRequest::Apply(step) => apply::apply(root, *step).map(|()| Value::Null)?,
            SetupRequest::Survey(request) => json!(survey::survey(root, &request)?),
            SetupRequest::Listen(endpoints) => json!(ports::listen(root, &endpoints)?),
            SetupRequest::Probe(endpoints) => json!(ports::probe(&endpoints)),
            SetupRequest::Erase(erasure) => json!(erasure.advance(root)?),
            SetupRequest::FindPool(path) => {
                json!(tool::request::<FindPools>(root, &vec![path], tool::SHORT_REQUEST_TIMEOUT)??)
            }
            SetupRequest::ListDisks => json!(disk_list::list(root)?),
            SetupRequest::Inventory => json!(inventory::gather(root)?),
            SetupRequest::ForgetMissingDisk(path) => json!(disk_list::forget(root, &path, false)?),
        })
    }
}

fn encode_reply(reply: Result<Value>) -> Value {
    json!(reply.map_err(|error| format!("{error:#}")))
}

impl HostRequest for SetupRequest {
    fn perform(self, root: &Root) -> ha_admin::error::Result<Value> {
        Ok(encode_reply(self.run(root)))
    }

    fn perform_for_served(self, root: &Root, cluster: &str) -> Option<ha_admin::error::Result<Value>> {
        let reply = match self {
            SetupRequest::GatherFacts(request) if request.disk.is_none() => {
                served::facts(root, cluster, request).map(|facts| json!(facts))
            }
            SetupRequest::Survey(request) => served::survey(root, request).map(|survey| json!(survey)),
            SetupRequest::Inventory => served::inventory(root).map(|node| json!(node)),
            // A witness that has the key listens already, and connects to nobody.
            SetupRequest::Listen(endpoints)
                if endpoints
                    .iter()
                    .all(|one| matches!(one.purpose, PortUse::Witness | PortUse::Administration)) =>
            {
                Ok(json!([]))
            }
            SetupRequest::Probe(endpoints) if endpoints.is_empty() => Ok(json!([])),
            _ => return None,
        };

        Some(Ok(encode_reply(reply)))
    }
}

/// A host does not know a request.
#[derive(Debug, thiserror::Error)]
#[error("the host runs an earlier release")]
pub(crate) struct UnknownRequest;

/// Reaches the hosts of a procedure.
pub struct SetupHosts {
    hosts: Hosts,
    prompts: Prompts,
}

impl SetupHosts {
    /// `ssh` replaces the default remote shell.
    pub fn new(t: &Terminal<'_>, ssh: Option<&str>, prompts: Prompts) -> SetupHosts {
        SetupHosts { hosts: Hosts { root: t.root.clone(), ssh: Ssh::new(t, ssh, prompts) }, prompts }
    }

    /// The root of this host.
    pub fn root(&self) -> &Root {
        &self.hosts.root
    }

    /// The host with this name.
    pub fn host(&self, name: &str) -> Host {
        Host { name: name.to_owned(), is_local: self.hosts.is_local(name) }
    }

    pub(crate) fn call<R: DeserializeOwned>(&self, host: &Host, request: &SetupRequest) -> Result<R> {
        let invalid = |_| SshError::InvalidReply(host.name.clone());
        if host.is_local {
            return Ok(serde_json::from_value(request.clone().run(self.root())?).map_err(invalid)?);
        }

        let reply = self.hosts.send(&host.name, request).and_then(RemoteCommand::reply::<Reply>)?;
        let reply = reply.map_err(|_| UnknownRequest)?;

        serde_json::from_value::<Result<R, String>>(reply).map_err(invalid)?.map_err(anyhow::Error::msg)
    }

    /// Calls `request` for each item: concurrently, unless ssh may prompt.
    pub(crate) fn map<T: Sync, R: Send>(&self, items: &[T], request: impl Fn(&T) -> R + Sync) -> Vec<R> {
        match self.prompts {
            Prompts::Allowed => items.iter().map(request).collect(),
            Prompts::Forbidden => ports::concurrently(items, request),
        }
    }

    /// Gathers the facts about a host.
    pub fn facts(&self, host: &Host, request: FactsRequest) -> Result<HostFacts> {
        let facts = self.call(host, &SetupRequest::GatherFacts(request));

        if host.is_local { facts } else { facts.with_context(|| host.name.clone()) }
    }

    /// The pool on an unused disk. The host's daemon reads the disk, so this returns even if the disk hangs.
    pub fn find_pool(&self, host: &Host, path: &str) -> Result<Option<FoundPool>> {
        let mut found: Vec<FoundPool> = self.call(host, &SetupRequest::FindPool(path.to_owned()))?;

        Ok(found.pop())
    }

    pub(crate) fn apply(&self, host: &Host, step: &Step) -> Result<()> {
        self.call(host, &SetupRequest::Apply(Box::new(step.clone())))
    }
}
