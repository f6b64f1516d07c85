//! The director's interface to the node and its cluster.

use std::net::SocketAddr;
use std::sync::{Arc, Once, Weak};
use std::time::Duration;

use base::Root;
use ha_engine::agents::AddressLocality;
use lvs_core::model::sync::{IPVS_SYNC_GROUP, SyncSettings, SyncTransport};
use lvs_engine::HostError;
use sha2::{Digest, Sha256};

use crate::node::context::NodeContext;
use crate::node::ha_target;

/// The timeout for resolving a node's name.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(1);

pub struct DirectorEnvironment {
    root: Root,
    context: Weak<NodeContext>,
    key_exposure_warning: Once,
}

impl DirectorEnvironment {
    pub fn of(context: &Arc<NodeContext>) -> DirectorEnvironment {
        DirectorEnvironment {
            root: context.root.clone(),
            context: Arc::downgrade(context),
            key_exposure_warning: Once::new(),
        }
    }
}

impl lvs_engine::DirectorHost for DirectorEnvironment {
    /// Derives the synchronization key from the cluster key. The cluster key is not used directly, because it has other purposes.
    fn key(&self) -> Result<Option<Vec<u8>>, HostError> {
        // A cluster node syncs without being asked to, so it must not fall back to unauthenticated datagrams.
        if !ha_engine::cluster::is_configured(&self.root)
            && self
                .root
                .join(ha_engine::cluster::KEY_PATH)
                .symlink_metadata()
                .is_err_and(|e| e.kind() == std::io::ErrorKind::NotFound)
        {
            return Ok(None);
        }

        self.key_exposure_warning.call_once(|| {
            ha_engine::cluster::warn_if_key_exposed(&self.root.join(ha_engine::cluster::KEY_PATH));
        });

        let key = ha_engine::cluster::read_key(&self.root)?;
        Ok(Some(
            Sha256::new().chain_update("plinth lvs sync 1").chain_update(key.current).finalize().to_vec(),
        ))
    }

    fn peers(&self) -> Result<Option<SyncSettings>, HostError> {
        if !ha_engine::cluster::is_configured(&self.root) {
            return Ok(None);
        }

        let conf = ha_engine::cluster::configured(&self.root)?;
        let mut local_address = None;
        let mut peer_addresses = Vec::new();
        let mut resolve_error = None;

        for node in &conf.nodes {
            let resolved =
                ha_engine::cluster::addresses_of(&node.name, IPVS_SYNC_GROUP.port(), RESOLVE_TIMEOUT)
                    .map_err(|e| e.to_string());
            match resolved.map(|addresses| addresses.first().copied()) {
                Ok(Some(address))
                    if local_address.is_none()
                        && AddressLocality::of(address.ip())
                            .is_ok_and(|locality| locality == AddressLocality::Local) =>
                {
                    local_address = Some(address);
                }
                Ok(address) => peer_addresses.extend(address),
                Err(reason) => resolve_error = Some(reason),
            }
        }

        match (local_address, resolve_error) {
            (Some(local_address), _) if !peer_addresses.is_empty() => Ok(Some(SyncSettings {
                id: 0,
                transport: SyncTransport::Peers { local: local_address, peers: peer_addresses },
                bytes_max: 0,
            })),
            (_, Some(error)) => Err(error.into()),
            (Some(_), None) => Ok(None),
            (None, None) => Err("no node in cluster.conf resolves to an address of this host".into()),
        }
    }

    fn request_logout(&self, connections: &[(SocketAddr, SocketAddr)]) -> Result<(), HostError> {
        Ok(ha_target::drain_connections(
            &*self.context.upgrade().ok_or("the node daemon is shutting down")?,
            connections,
        )?)
    }
}
