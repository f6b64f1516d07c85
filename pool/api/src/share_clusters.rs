//! The initiators that a share's cluster may fence by name. They are in the replicated state, under the cluster's name.
//!
//! Only a cluster whose key `plinth share` has installed has a record. An administrator who installs a key has not named the cluster's
//! hosts, so that cluster may fence any initiator.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The section of the replicated state.
pub const SECTION: &str = "share-clusters";
const VERSION: u32 = 1;

/// Why a record is unusable, or does not permit a fence request.
#[derive(Debug, thiserror::Error)]
pub enum ShareClusterError {
    /// The record cannot be decoded.
    #[error("the entry in {SECTION} is invalid: {0}")]
    Invalid(#[from] serde_json::Error),
    /// The record is from a later release.
    #[error("the entry in {SECTION} has version {0}, but this release reads only version {VERSION}")]
    Version(u32),
    /// The request names another host's initiator.
    #[error(
        "this cluster may fence only the hosts of its shares, and none of them has the initiator {0:?}; correct `initiator` in \
         cluster.conf, or add it to the host with `plinth host update` and repeat `plinth share add-host` on the storage"
    )]
    ForeignInitiator(String),
}

/// What the storage knows of a cluster that it has set up for shares.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ShareCluster {
    version: u32,
    /// The initiators of each host.
    pub hosts: BTreeMap<String, BTreeSet<String>>,
}

impl Default for ShareCluster {
    fn default() -> ShareCluster {
        ShareCluster { version: VERSION, hosts: BTreeMap::new() }
    }
}

impl ShareCluster {
    /// Decodes an entry of [`SECTION`].
    pub fn decode(value: &Value) -> Result<ShareCluster, ShareClusterError> {
        match u32::deserialize(&value["version"])? {
            VERSION => Ok(ShareCluster::deserialize(value)?),
            version => Err(ShareClusterError::Version(version)),
        }
    }

    /// Checks that all `initiators` belong to the cluster's hosts.
    pub fn check_initiators(&self, initiators: &[String]) -> Result<(), ShareClusterError> {
        let is_own = |name: &str| self.hosts.values().flatten().any(|own| own.eq_ignore_ascii_case(name));
        let foreign = initiators.iter().find(|name| !is_own(name));

        foreign.map_or(Ok(()), |name| Err(ShareClusterError::ForeignInitiator(name.clone())))
    }
}
