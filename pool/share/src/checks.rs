//! Decides from the hosts' facts whether they can mount a share together. It runs before anything changes.

use anyhow::{Context as _, Result, bail, ensure};
use base::shell_command;
use ha_conf::draft::Draft;

use crate::client::ClientFacts;
use crate::conf;
use crate::hosts::Facts;

/// The host that knows the hosts' cluster best, if any of them has one.
pub fn seed(facts: &Facts) -> Option<(&String, &ClientFacts)> {
    let rank = |facts: &ClientFacts| facts.node.cluster.as_ref().map(|cluster| cluster.quorum.quorate);
    facts.iter().rev().filter(|(_, facts)| facts.node.conf.is_some()).max_by_key(|(_, facts)| rank(facts))
}

fn check_pair((host, own): (&String, &ClientFacts), (other, theirs): (&String, &ClientFacts)) -> Result<()> {
    ensure!(own.node.identity != theirs.node.identity, "{host} and {other} are the same host");

    if let Some(initiator) = own.initiator.as_ref().filter(|_| own.initiator == theirs.initiator) {
        bail!(
            "{host} and {other} have the same initiator name {initiator:?}; on one of them, run \
             `iscsi-iname -g > /etc/iscsi/initiatorname.iscsi`"
        );
    }

    if let Some((first, second)) = own.node.cluster_name().zip(theirs.node.cluster_name()) {
        ensure!(
            first == second && own.node.key == theirs.node.key,
            "{host} and {other} belong to different clusters ({first:?} and {second:?}), and a share needs one; to leave a \
             cluster for good, run `pcs cluster destroy` on that host"
        );
    }
    Ok(())
}

/// Returns the configuration of the hosts' cluster, if they have one. `storage_cluster` is that of this node.
pub fn check_hosts(facts: &Facts, storage_cluster: Option<&str>) -> Result<Option<Draft>> {
    for (index, (host, own)) in facts.iter().enumerate() {
        if let Some(name) = own.node.unresolved.first() {
            bail!("{host} cannot resolve {name:?}; add the name to its /etc/hosts or to DNS");
        }
        facts.iter().take(index).try_for_each(|other| check_pair(other, (host, own)))?;
    }

    let Some((seed, seed_facts)) = seed(facts) else { return Ok(None) };
    let draft = conf::open(seed_facts.node.conf.as_deref().unwrap_or_default()).context(seed.clone())?;
    let cluster = draft.cluster().text("name");

    pool_catalog::names::check("cluster", cluster).context(seed.clone())?;
    ensure!(!cluster.contains('.'), "GFS2 does not allow the dot in the name of cluster {cluster}");
    ensure!(
        storage_cluster != Some(cluster),
        "{seed} belongs to cluster {cluster}, as the pool does; a share's hosts must be outside that cluster"
    );
    conf::check_quorum_policy(&draft)?;

    let has_several_networks = draft.nodes().any(|node| node.children_named("altname").next().is_some());
    for (host, own) in facts {
        let running_as =
            own.node.cluster.as_ref().and_then(|all| all.nodes.iter().find(|node| node.id == all.me));
        if let Some(node) = running_as.filter(|node| node.name != *host) {
            bail!("{host} is the node {:?} of cluster {cluster}; use that name", node.name);
        }

        match draft.node(host) {
            Some(listed) => {
                ensure!(listed == *host, "cluster {cluster} spells {host} as {listed}; use that name");
            }
            None if own.node.conf.is_some() => {
                bail!(
                    "cluster {cluster} has no node {host}; use the host's node name, or run `pcs cluster destroy` on it"
                )
            }
            None => ensure!(
                !has_several_networks,
                "cluster {cluster} uses several networks; first run `{}` on {seed}",
                shell_command!("plinth cluster invite {} --altname ADDRESS", host)
            ),
        }
    }
    Ok(Some(draft))
}

#[cfg(test)]
mod tests {
    use ha_admin::node::NodeFacts;

    use super::*;

    /// A host that is a stopped node of `cluster`, if that is not empty.
    fn host(name: &str, cluster: &str, key: u8) -> (String, ClientFacts) {
        let conf = format!(
            r#"<cluster name="{cluster}" config_version="1"><clusternodes>
                 <clusternode name="a" nodeid="1"/><clusternode name="b" nodeid="2"/></clusternodes></cluster>"#
        );
        let node = NodeFacts {
            identity: name.into(),
            conf: (!cluster.is_empty()).then_some(conf),
            key: Some(vec![key]),
            cluster: None,
            has_pending_services: false,
            unresolved: Vec::new(),
        };

        let initiator = Some(format!("iqn.2001-04.com.example:{name}"));
        (
            name.into(),
            ClientFacts { node, admin_key: None, services: None, initiator, reachable_portals: Vec::new() },
        )
    }

    fn refusal(hosts: impl Into<Facts>) -> String {
        format!("{:#}", check_hosts(&hosts.into(), Some("san")).unwrap_err())
    }

    #[test]
    fn hosts_without_a_cluster_join_the_one_that_another_has() {
        let draft =
            check_hosts(&[host("a", "", 0), host("b", "web", 1), host("c", "", 0)].into(), Some("san"));

        assert_eq!(draft.unwrap().unwrap().cluster().text("name"), "web");
        assert!(check_hosts(&[host("a", "", 0), host("b", "", 0)].into(), None).unwrap().is_none());
    }

    #[test]
    fn hosts_that_cannot_form_one_cluster_are_refused() {
        assert!(refusal([host("a", "web", 1), host("b", "mail", 1)]).contains("different clusters"));
        assert!(refusal([host("a", "web", 1), host("b", "web", 2)]).contains("different clusters"));
        assert!(refusal([host("a", "san", 1)]).contains("as the pool does"));
        assert!(refusal([host("c", "web", 1)]).contains("has no node c"));
        assert!(refusal([host("a", "../web", 1)]).contains("invalid cluster name"));
        assert!(refusal([host("a", "", 0), ("b".into(), host("a", "", 0).1)]).contains("the same host"));

        let (name, mut clone) = host("b", "", 0);
        clone.initiator = host("a", "", 0).1.initiator;
        assert!(refusal([host("a", "", 0), (name, clone)]).contains("the same initiator name"));
    }
}
