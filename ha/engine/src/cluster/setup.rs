//! Gathers what a node needs to start: first its files, then the nodes' addresses, which may require the resolver.

use std::io;
use std::net::UdpSocket;

use base::{Epoch, NodeId, NodeIncarnation, Root};
use ha_api::local::node_addresses::{AddressProblem, NodeAddresses, is_local};
use ha_api::local::{
    CONF_PATH, KEY_PATH, NODE_NAME_PATH, SetupError, read_configuration, read_key, warn_if_key_exposed,
};
use ha_cluster::link::ClusterKey;
use ha_cluster::node::{NodeConfig, StoredConf};
use ha_conf::ClusterConf;

use super::conf_files::{ConfFiles, RECORD_PATH};
use super::store::{self, Store};

/// The file that holds the host name (uname(2)).
const HOST_NAME_PATH: &str = "/proc/sys/kernel/hostname";

/// Everything that a node starts with.
pub(super) struct Setup {
    pub root: Root,
    pub config: NodeConfig,
    pub sockets: Vec<UdpSocket>,
    pub store: Store,
    pub files: ConfFiles,
    pub problems: Vec<AddressProblem>,
}

/// The settings that are read from the node's files.
pub(super) struct NodeSettings {
    root: Root,
    conf: ClusterConf,
    file: StoredConf,
    key: ClusterKey,
    /// The local node, or `None` if only its addresses can identify it.
    me: Option<NodeId>,
    /// The state store, once the new incarnation has begun.
    store: Option<Store>,
}

impl NodeSettings {
    pub fn read(root: &Root) -> Result<NodeSettings, SetupError> {
        let (text, conf) = read_configuration(root)?;
        let record = root.join(RECORD_PATH);
        let record = ConfFiles::read_record(&record).map_err(SetupError::State)?;
        let key = read_key(root)?;

        warn_if_key_exposed(&root.join(KEY_PATH));
        let me = identify_local_node(root, &conf)?;
        let file = StoredConf { text, record };
        Ok(NodeSettings { root: root.clone(), conf, file, key, me, store: None })
    }

    /// Rereads cluster.conf and identifies the local node again.
    pub fn reload_cluster_conf(&mut self) -> Result<(), SetupError> {
        (self.file.text, self.conf) = read_configuration(&self.root)?;
        self.me = identify_local_node(&self.root, &self.conf)?;
        Ok(())
    }

    /// Begins a new incarnation of the node. Repeated calls have no effect.
    pub fn begin_incarnation(&mut self) -> Result<(), SetupError> {
        if self.store.is_none() {
            let store = Store::open(self.root.join(store::STATE_PATH)).map_err(SetupError::State)?;
            self.store = Some(store);
        }
        Ok(())
    }

    /// Returns the incarnation that this node presents to storage before it has joined the cluster, if that is known yet.
    pub fn incarnation(&self) -> Option<NodeIncarnation> {
        let node = self.me?;
        let incarnation = self.store.as_ref()?.incarnation();
        Some(NodeIncarnation { cluster: self.conf.name.clone(), node, incarnation, epoch: Epoch(0) })
    }

    /// Finishes the setup, including the steps that may need the resolver. It can be retried after an error.
    pub fn complete(&mut self) -> Result<Setup, SetupError> {
        let me = match self.me {
            Some(me) => me,
            None => {
                let resolved = NodeAddresses::find(&self.conf, None);
                let unknown = || {
                    resolved.problems.first().cloned().map_or(SetupError::UnknownLocalNode, SetupError::from)
                };

                resolved.sole_local_node().ok_or_else(unknown)?
            }
        };

        let resolved = NodeAddresses::find(&self.conf, Some(me));
        if let Some(problem) = resolved.local_address_error(me) {
            return Err(problem.clone().into());
        }

        let bind = |&address| super::sockets::bind_path(address).map_err(|e| SetupError::Socket(address, e));
        let local_addresses = resolved.addresses.get(&me).map_or(&[][..], Vec::as_slice);

        // One working network is enough.
        if let Some(&first) = local_addresses.first().filter(|_| !local_addresses.iter().any(is_local)) {
            return Err(SetupError::Socket(first, rustix::io::Errno::ADDRNOTAVAIL.into()));
        }

        let sockets = local_addresses.iter().map(bind).collect::<Result<_, _>>()?;
        self.begin_incarnation()?;

        let Some(store) = self.store.take() else { return Err(SetupError::UnknownLocalNode) };
        super::fence_agents::log_unusable_devices(&self.file.text);
        super::corosync_conf::refresh(&self.root, &self.file.text);

        let files = ConfFiles {
            root: self.root.clone(),
            conf: self.root.join(CONF_PATH),
            record: self.root.join(RECORD_PATH),
            me,
        };
        let config = NodeConfig {
            me,
            incarnation: store.incarnation(),
            key: self.key.clone(),
            conf: self.conf.clone(),
            addresses: resolved.addresses,
            stored: store.stored(),
            mark: store.startup_record(),
            file: self.file.clone(),
        };

        Ok(Setup { root: self.root.clone(), config, sockets, store, files, problems: resolved.problems })
    }
}

/// Identifies the local node by the node name file, or else by host name as cman does. If this returns `None`, the addresses may
/// still identify the node.
fn identify_local_node(root: &Root, conf: &ClusterConf) -> Result<Option<NodeId>, SetupError> {
    let path = root.join(NODE_NAME_PATH);
    match std::fs::read_to_string(&path) {
        Ok(name) => {
            let node = conf.node_by_name(name.trim());
            let unknown = || io::Error::other(format!("{CONF_PATH} has no node {:?}", name.trim()));
            return node.map(|n| Some(n.id)).ok_or_else(|| SetupError::File(path, unknown()));
        }
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(SetupError::File(path, e)),
        Err(_) => {}
    }

    let host = std::fs::read_to_string(HOST_NAME_PATH).unwrap_or_default().trim().to_owned();
    let short = |name: &str| name.split('.').next().unwrap_or(name).to_owned();

    // cman uses the first name that matches without the domain.
    let matches_short_name = |n: &&ha_conf::ClusterNode| short(&n.name) == short(&host);
    Ok(conf.node_of_host(&host).or_else(|| conf.nodes.iter().find(matches_short_name)).map(|n| n.id))
}
