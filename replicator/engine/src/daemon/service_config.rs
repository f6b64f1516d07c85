//! Finds the replicas that cluster.conf defines as services. They use fencing even if they were brought up by hand, because the
//! cluster can promote the peer automatically.

use crate::daemon::host::DaemonServices;

/// The name of Plinth's OCF agent.
pub const PLINTH_AGENT: &str = "ocf:plinth:drbd";
/// The name of LINBIT's OCF agent.
pub const LINBIT_AGENT: &str = "ocf:linbit:drbd";
/// The name of rgmanager's agent.
pub const RGMANAGER_AGENT: &str = "drbd";
/// All agents that manage a replica's role.
pub const AGENTS: [&str; 3] = [PLINTH_AGENT, LINBIT_AGENT, RGMANAGER_AGENT];
/// The default of the agents' `drbdconf` parameter.
pub const DEFAULT_DRBD_CONF: &str = "/etc/drbd.conf";

/// If the resource `name` is a service, returns the path of its drbd.conf. A node that has left its cluster has no services.
pub(crate) fn find(host: &dyn DaemonServices, name: &str) -> Option<String> {
    let bytes = std::fs::read(host.root().join(ha_engine::cluster::CONF_PATH)).ok()?;
    find_in(&ha_conf::text(&bytes).ok()?, name).filter(|_| !host.has_left_cluster())
}

/// Like [`find`], but also checks the active version of cluster.conf, because the file may have been edited without being activated.
pub(crate) fn find_in_any_config(host: &dyn DaemonServices, name: &str) -> Option<String> {
    find(host, name).or_else(|| find_in(&host.active_cluster_conf()?, name))
}

fn find_in(cluster_conf: &str, name: &str) -> Option<String> {
    let Ok(parsed) = ha_conf::rm::read(cluster_conf) else {
        // Service managers keep using the last valid file, so any resource whose name appears in the invalid file may be a service.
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
