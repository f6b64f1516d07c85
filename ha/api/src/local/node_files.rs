//! Reads a node's cluster.conf, and names the files that configure a host.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use base::Root;
use ha_conf::ClusterConf;

use crate::local::node_addresses::AddressProblem;

/// The path of cluster.conf below the root.
pub const CONF_PATH: &str = "/etc/cluster/cluster.conf";
/// The path of the 32-byte cluster key.
pub const KEY_PATH: &str = "/etc/cluster/key";
/// The directory for the keys of clusters that this host is not a node of. Each file is named after its cluster.
pub const KEYS_DIR: &str = "/etc/cluster/keys";
/// The file that holds this node's name in cluster.conf. It is needed if neither the host name nor the addresses identify the
/// node.
pub const NODE_NAME_PATH: &str = "/etc/cluster/nodename";

/// Why the node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// A file cannot be read or written.
    #[error("{0}: {1}")]
    File(PathBuf, #[source] io::Error),
    /// The node's persistent state cannot be read or written.
    #[error("{0}")]
    State(#[source] io::Error),
    /// cluster.conf is invalid.
    #[error("{0}: {1}")]
    Configuration(PathBuf, String),
    /// There is no cluster.conf.
    #[error(
        "{0} does not exist; copy it from another node, or create it with `plinth cluster init` if this is the first node"
    )]
    NoConfiguration(PathBuf),
    /// There is no key.
    #[error(
        "{0} does not exist; copy it from another node, or create it with `plinth keygen` if this is the first node"
    )]
    NoKey(PathBuf),
    /// The key file is invalid.
    #[error("{0}: a cluster key must be 32 bytes long; `plinth keygen` creates one")]
    Key(PathBuf),
    /// This node has no address that the others could reach.
    #[error(transparent)]
    Address(#[from] AddressProblem),
    /// The local node cannot be identified in cluster.conf.
    #[error("cannot identify this node in {CONF_PATH}; write the name that it has there to {NODE_NAME_PATH}")]
    UnknownLocalNode,
    /// An address cannot be bound.
    #[error("cannot bind UDP address {0}: {1}")]
    Socket(std::net::SocketAddr, #[source] io::Error),
    /// A thread, or a resource that it needs, cannot be created.
    #[error("cannot start the cluster thread: {0}")]
    Thread(#[source] io::Error),
}

impl SetupError {
    /// Whether the error may clear without a change to the files, because a network, the resolver or a disk is not available yet.
    pub fn is_transient(&self) -> bool {
        match self {
            SetupError::Address(_) => true,
            SetupError::Socket(_, e) => e.kind() == io::ErrorKind::AddrNotAvailable,
            SetupError::State(e) => e.kind() != io::ErrorKind::InvalidData,
            _ => false,
        }
    }
}

/// Whether the files below `root` configure a cluster node.
pub fn is_configured(root: &Root) -> bool {
    root.join(CONF_PATH).exists() && root.join(KEY_PATH).exists()
}

/// Reads cluster.conf, whether or not the node is running.
pub fn configured(root: &Root) -> Result<ClusterConf, SetupError> {
    read_configuration(root).map(|(_, conf)| conf)
}

/// Reads cluster.conf, and returns both its text and the parsed configuration.
pub fn read_configuration(root: &Root) -> Result<(String, ClusterConf), SetupError> {
    let path = root.join(CONF_PATH);
    let bytes = std::fs::read(&path).map_err(|e| match e.kind() {
        io::ErrorKind::NotFound => SetupError::NoConfiguration(path.clone()),
        _ => SetupError::File(path.clone(), e),
    })?;

    let text = ha_conf::text(&bytes);
    let text = text.map_err(|e| SetupError::Configuration(path.clone(), e.to_string()))?;
    let conf = ha_conf::parse(&text).map_err(|problems| {
        let messages: Vec<String> = problems.iter().map(ToString::to_string).collect();
        SetupError::Configuration(path.clone(), messages.join("; "))
    })?;

    Ok((text, conf))
}

/// Warns if other users can access the key, because anyone who has it can act as a node.
pub fn warn_if_key_exposed(key: &Path) {
    if std::fs::metadata(key).is_ok_and(|m| m.permissions().mode() & 0o077 != 0) {
        let path = key.display();
        tracing::warn!(%path, remedy = %base::shell_command!("chmod 600 {}", path), "the cluster key is accessible to users other than its owner");
    }
}
