//! Enables fencing for the replicas that cluster.conf defines as services, and names the agents that manage them.

use replicator_formats::conf::request::{DeviceAction, ReplicatorRequest};

use crate::daemon::manager::ReplicaHost;
use crate::daemon::peers::PeerError;
use crate::daemon::service_config::find_in_any_config;
pub use crate::daemon::service_config::{
    AGENTS, DEFAULT_DRBD_CONF, LINBIT_AGENT, PLINTH_AGENT, RGMANAGER_AGENT,
};

/// Why a service cannot be promoted by hand.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PromotionError {
    #[error("cannot promote {resource}: it is a cluster service, and its peer is unknown: {cause}")]
    UnknownPeer { resource: String, cause: Box<PeerError> },
    #[error("timed out waiting for the replicator")]
    Timeout,
}

/// Whether a resource's peer is a node of this cluster. If no connection is configured, the peer's address is read from the file
/// `drbd_conf`.
pub fn has_cluster_peer(host: &dyn ReplicaHost, name: &str, drbd_conf: &str) -> Result<bool, PeerError> {
    let (Some(replicator), Some(link)) = (host.replicas().replicator(), host.replicas().link()) else {
        return Ok(false);
    };

    let peer =
        match replicator.with_persisted_config(|config| config.connection(name).map(|c| c.peer.clone())) {
            Some(peer) => Some(peer),
            None => crate::local::peer_address(host.root(), drbd_conf, name).map_err(PeerError::DrbdConf)?,
        };

    peer.map_or(Ok(false), |peer| link.is_cluster_peer(name, &peer))
}

/// If `request` manually promotes a resource that is a service, enables fencing for the resource first. Does nothing for other
/// requests.
pub(crate) fn guard_promotion(
    host: &dyn ReplicaHost,
    request: &ReplicatorRequest,
) -> Result<(), PromotionError> {
    let &ReplicatorRequest::Device { minor, action: DeviceAction::Primary { .. } } = request else {
        return Ok(());
    };

    let Some(replicator) = host.replicas().replicator() else { return Ok(()) };
    let name = replicator.with_persisted_config(|config| config.resource_of(minor).map(str::to_owned));
    let Some(name) = name else { return Ok(()) };
    let Some(drbd_conf) = find_in_any_config(host, &name) else { return Ok(()) };
    let has_peer = has_cluster_peer(host, &name, &drbd_conf)
        .map_err(|cause| PromotionError::UnknownPeer { resource: name.clone(), cause: Box::new(cause) })?;
    let marked = replicator.mark_as_service(&name, has_peer);

    marked.map(drop).ok_or(PromotionError::Timeout)
}
