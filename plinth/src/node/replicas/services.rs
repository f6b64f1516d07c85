//! Finds the replicas that cluster.conf makes services. They have fencing however they are brought up, because the cluster can
//! promote the peer automatically.

use replicator_conf::request::{DeviceAction, ReplicatorRequest};

use crate::node::cluster;
use crate::node::context::NodeContext;

/// The name of rgmanager's agent.
pub const RGMANAGER_AGENT: &str = "drbd";
/// All agents that manage a replica's role.
pub const AGENTS: [&str; 3] = ["ocf:plinth:drbd", "ocf:linbit:drbd", RGMANAGER_AGENT];
/// The default of the agents' `drbdconf` parameter.
pub const DEFAULT_DRBD_CONF: &str = "/etc/drbd.conf";

/// If the resource `name` is a service, returns the path of its drbd.conf. A node that has left its cluster has no services.
pub(super) fn find(context: &NodeContext, name: &str) -> Option<String> {
    let bytes = std::fs::read(context.root.join(ha_engine::CONF_PATH)).ok()?;
    find_in(&ha_conf::text(&bytes).ok()?, name).filter(|_| !cluster::has_left(context))
}

fn find_in(cluster_conf: &str, name: &str) -> Option<String> {
    let Ok(parsed) = ha_conf::rm::read(cluster_conf) else {
        // Service managers keep using the last valid file, so any resource that this one names may be a service.
        let is_named = cluster_conf.split(['"', '\'']).any(|value| value.trim() == name);
        return is_named.then(|| DEFAULT_DRBD_CONF.to_owned());
    };
    let resources = parsed.rm.resources;
    resources.iter().filter(|resource| AGENTS.contains(&resource.agent.as_str())).find_map(|resource| {
        let parameter = |wanted: &str| {
            let found = resource.parameters.iter().find(|(key, _)| key == wanted);
            found.map(|(_, value)| value.trim()).filter(|value| !value.is_empty())
        };
        let key = if resource.agent == RGMANAGER_AGENT { "resource" } else { "drbd_resource" };
        (parameter(key)? == name).then(|| parameter("drbdconf").unwrap_or(DEFAULT_DRBD_CONF).to_owned())
    })
}

/// Whether a resource's peer is a node of this cluster. Without a connection, its address comes from the file `drbd_conf`.
pub fn has_cluster_peer(context: &NodeContext, name: &str, drbd_conf: &str) -> Result<bool, String> {
    let (Some(replicator), Some(link)) = (super::replicator(context), super::link(context)) else {
        return Ok(false);
    };
    let peer =
        match replicator.with_persisted_config(|config| config.connection(name).map(|c| c.peer.clone())) {
            Some(peer) => Some(peer),
            None => replicator_ctl::peer_address(&context.root, drbd_conf, name)?,
        };
    peer.map_or(Ok(false), |peer| link.is_cluster_peer(name, &peer))
}

/// Enables the fencing of a service before `request` promotes it by hand. Does nothing for other requests.
pub(super) fn guard_promotion(context: &NodeContext, request: &ReplicatorRequest) -> Result<(), String> {
    let &ReplicatorRequest::Device { minor, action: DeviceAction::Primary { .. } } = request else {
        return Ok(());
    };
    let Some(replicator) = super::replicator(context) else { return Ok(()) };
    let name = replicator.with_persisted_config(|config| config.resource_of(minor).map(str::to_owned));
    let Some(name) = name else { return Ok(()) };
    // The file may have been edited without being activated.
    let in_active_config = || find_in(&context.state::<cluster::ClusterMember>().configuration()?, &name);
    let Some(drbd_conf) = find(context, &name).or_else(in_active_config) else { return Ok(()) };
    let has_peer = has_cluster_peer(context, &name, &drbd_conf).map_err(|why| {
        format!("cannot promote {name}: it is a cluster service, and its peer is unknown: {why}")
    })?;
    let marked = replicator.mark_as_service(&name, has_peer);
    marked.map(drop).ok_or_else(|| "the replicator does not answer in time".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_services_are_found_in_both_syntaxes_and_in_an_invalid_file() {
        let text = r#"<cluster name="c" config_version="1">
            <clusternodes><clusternode name="a" nodeid="1"/></clusternodes><rm>
            <service name="web"><drbd name="r1" resource="r0"/></service>
            <clone id="c" promotable="1"><primitive id="r2" agent="ocf:linbit:drbd">
              <params drbd_resource="db" drbdconf="/etc/db.conf"/></primitive></clone></rm></cluster>"#;
        assert_eq!(find_in(text, "r0").as_deref(), Some(DEFAULT_DRBD_CONF));
        assert_eq!(find_in(text, "db").as_deref(), Some("/etc/db.conf"));
        assert_eq!(["r1", "r2"].map(|name| find_in(text, name)), [None, None]);

        let invalid = text.replace("promotable=\"1\"", "promotable=\"maybe\"");
        assert!(ha_conf::rm::read(&invalid).is_err());
        assert_eq!(["r0", "db", "r9"].map(|name| find_in(&invalid, name).is_some()), [true, true, false]);
    }
}
