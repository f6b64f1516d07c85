//! The requests that make a host a node or the witness of a cluster. Each is idempotent, so a command that failed halfway can be run again.
use base::Root;
use ha_cluster::node::api::ClusterStatus;
use ha_engine::cluster::key_file::KeyRequest;
use ha_engine::cluster::operations::RotateKey;
use ha_engine::services::operations::GetStatus;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::error::Result;
use crate::files::{self, Installation};
use crate::invitations::{self, Invitation};
use crate::known_hosts::{self, KnownHosts};
use crate::names::{cluster_name, host_name, resolve};
use crate::protocol::{HostRequest, Hosts};
use crate::{daemon, units};

/// A request to a host. Types that contain a key do not implement `Debug`.
#[derive(Clone, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum NodeRequest {
    /// Changes nothing, and replies with `null`.
    Ping,
    /// Replies with [`NodeFacts`].
    Inspect { names_to_resolve: Vec<String> },
    /// Writes cluster.conf and the key.
    Install(Installation),
    /// Leaves the cluster, and removes its files. Fails if `cluster` is given and the host belongs to another one.
    Destroy { cluster: Option<String> },
    /// Starts the daemon, and joins the cluster.
    Start,
    /// Stops all services on all members.
    Halt,
    /// Moves the services away, and leaves the cluster.
    Leave,
    /// Sets whether the daemon starts at boot.
    Enable(bool),
    /// Makes the running cluster adopt this cluster.conf. Replies with warnings.
    Activate(String),
    /// Makes the host the witness of a cluster.
    AddWitnessKey { cluster: String, key: Vec<u8> },
    /// Undoes `AddWitnessKey`.
    RemoveWitnessKey { cluster: String, key: Vec<u8> },
    /// Reads a cluster's key, or advances its rotation. Replies with the key file.
    RotateKey(KeyRequest),
    /// Replies with the host's invitations.
    ListInvitations,
    /// Revokes the invitations with this ID or for this host, and replies with them.
    RevokeInvitation(String),
    /// Stores keys from `pcs host auth`.
    AddKnownHosts(KnownHosts),
}

/// What cluster setup needs to know about a host.
#[derive(Clone, Serialize, Deserialize)]
pub struct NodeFacts {
    /// Equal for two names only if they reach the same host.
    pub identity: String,
    /// The text of its cluster.conf.
    pub conf: Option<String>,
    /// Its cluster key.
    pub key: Option<Vec<u8>>,
    /// The cluster that it has joined or is joining.
    pub cluster: Option<ClusterStatus>,
    /// Its service manager has not started yet, or has actions to finish.
    #[serde(default)]
    pub has_pending_services: bool,
    /// The requested names that it cannot resolve.
    pub unresolved: Vec<String>,
}

impl NodeFacts {
    /// The name of the cluster that the host belongs to. It is empty if cluster.conf is malformed.
    pub fn cluster_name(&self) -> Option<String> {
        let running = self.cluster.as_ref().map(|cluster| cluster.name.clone());
        running.or_else(|| self.conf.as_deref().map(cluster_name))
    }
}

fn has_pending_services(root: &Root, cluster: &ClusterStatus) -> bool {
    let Ok(status) = tool::query::<GetStatus>(root) else { return true };
    let is_settled = status.settled && status.config_version >= cluster.config_version;

    cluster.quorum.quorate && !is_settled
}

fn inspect(root: &Root, mut names: Vec<String>) -> Result<NodeFacts> {
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    names.retain(|name| resolve(name).is_empty());
    let cluster = daemon::cluster(root)?;

    Ok(NodeFacts {
        identity: format!("{} {} {}", boot_id.trim(), host_name(), root.dir().display()),
        conf: files::read_conf(root)?,
        key: files::read_key(root)?,
        has_pending_services: cluster.as_ref().is_some_and(|cluster| has_pending_services(root, cluster)),
        cluster,
        unresolved: names,
    })
}

impl HostRequest for NodeRequest {
    fn perform(self, root: &Root) -> Result<Value> {
        let done = |result: Result| result.map(|()| Value::Null);

        match self {
            NodeRequest::Ping => Ok(Value::Null),
            NodeRequest::Inspect { names_to_resolve } => {
                inspect(root, names_to_resolve).map(|facts| json!(facts))
            }
            NodeRequest::Install(installation) => done(files::install(root, &installation)),
            NodeRequest::Destroy { cluster } => done(files::destroy(root, cluster.as_deref())),
            NodeRequest::Start => done(daemon::join(root).and_then(|_| units::start_cluster_units(root))),
            NodeRequest::Halt => done(daemon::halt(root)),
            NodeRequest::Leave => done(daemon::leave(root).and_then(|()| units::stop_cluster_units(root))),
            NodeRequest::Enable(is_on) => done(units::enable_cluster(root, is_on)),
            NodeRequest::Activate(text) => daemon::activate(root, text).map(|warnings| json!(warnings)),
            NodeRequest::AddWitnessKey { cluster, key } => done(files::add_witness_key(root, &cluster, &key)),
            NodeRequest::RemoveWitnessKey { cluster, key } => {
                crate::dedication::set(root, &cluster, None)?;
                done(files::remove_witness_key(root, &cluster, &key))
            }
            NodeRequest::RotateKey(request) => {
                let file = tool::request::<RotateKey>(root, &request, tool::LONG_REQUEST_TIMEOUT);
                Ok(json!(file.map_err(|error| error.to_string())?))
            }
            NodeRequest::ListInvitations => {
                Ok(json!(Vec::from_iter(invitations::read(root)?.into_iter().map(Invitation::view))))
            }
            NodeRequest::RevokeInvitation(name) => invitations::revoke(root, &name).map(|all| json!(all)),
            NodeRequest::AddKnownHosts(hosts) => done(known_hosts::add(root, hosts)),
        }
    }

    fn perform_for_served(self, root: &Root, served: &str) -> Option<Result<Value>> {
        let is_permitted = match &self {
            NodeRequest::Ping => true,
            NodeRequest::RemoveWitnessKey { cluster, .. }
            | NodeRequest::RotateKey(KeyRequest { cluster, .. }) => cluster == served,
            _ => false,
        };

        is_permitted.then(|| self.perform(root))
    }
}

impl Hosts {
    /// Gathers the facts about a host.
    pub fn inspect(&self, name: &str) -> Result<NodeFacts> {
        self.call(name, &NodeRequest::Inspect { names_to_resolve: Vec::new() })
    }

    /// Gathers the facts about all `names` concurrently.
    pub fn inspect_all(&self, names: &[impl AsRef<str>]) -> Result<Vec<NodeFacts>> {
        self.require_all(names, &NodeRequest::Inspect { names_to_resolve: Vec::new() })
    }
}
