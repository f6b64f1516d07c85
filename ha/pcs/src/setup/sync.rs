//! Copies a cluster.conf and the cluster key to the nodes that the file lists.

use base::Root;
use ha_conf::draft::Draft;

use super::create::{already_in_cluster, check_hosts};
use super::node_names;
use crate::error::diagnostics_to_error;
use crate::error::{Error, Result, refuse, refuse_all};
use crate::host::files::{self, Installation, new_key};
use crate::host::{Hosts, NodeFacts, NodeRequest, cluster_name};

/// Returns the key of the hosts that belong to the cluster already, if they have one.
pub(super) fn existing_key<'a>(hosts: impl Iterator<Item = &'a NodeFacts>) -> Result<Option<Vec<u8>>> {
    let keys: Vec<&Vec<u8>> =
        hosts.filter(|host| host.conf.is_some()).filter_map(|host| host.key.as_ref()).collect();
    if keys.windows(2).any(|pair| pair[0] != pair[1]) {
        return refuse(format!(
            "the nodes have different keys; copy the right {} to all of them",
            ha_engine::cluster::KEY_PATH
        ));
    }

    Ok(keys.first().map(|key| (*key).clone()))
}

/// Why `host` must not receive `text`, which has `version`.
fn objection(name: &str, host: &NodeFacts, text: &str, version: u64) -> Option<String> {
    if host.cluster_name()? != cluster_name(text) {
        return Some(already_in_cluster(name, host));
    }

    let on_disk = host.conf.as_deref().filter(|conf| *conf != text).and_then(|conf| Draft::open(conf).ok());
    let running =
        host.cluster.as_ref().map(|cluster| cluster.config_version).filter(|running| *running > version);
    let newer = on_disk.map(|conf| conf.version()).filter(|on_disk| *on_disk >= version).max(running)?;

    Some(format!(
        "{name}: has a different cluster.conf with config_version {newer}; this one needs a higher version than that"
    ))
}

/// Copies `text` to all of its nodes, together with the key, which is generated if no node has one. With `activate`, a running
/// cluster adopts the file first. Returns warnings.
pub fn distribute(hosts: &Hosts, text: &str, activate: bool) -> Result<Vec<String>> {
    let version = ha_conf::parse(text).map_err(diagnostics_to_error)?.version;
    ha_conf::rm::read(text).map_err(diagnostics_to_error)?;

    let names = node_names(text)?;
    let facts = hosts.inspect_all(&names)?;
    check_hosts(&names, &facts)?;
    refuse_all(
        names.iter().zip(&facts).filter_map(|(name, host)| objection(name, host, text, version)).collect(),
    )?;

    let key = existing_key(facts.iter())?.map_or_else(new_key, Ok)?;
    let is_outdated =
        |host: &NodeFacts| host.cluster.as_ref().is_some_and(|cluster| cluster.config_version < version);
    let outdated = names.iter().zip(&facts).filter(|(_, host)| activate && is_outdated(host));
    let member =
        outdated.max_by_key(|(_, host)| host.cluster.as_ref().is_some_and(|cluster| cluster.quorum.quorate));
    let warnings =
        member.map_or(Ok(Vec::new()), |(name, _)| hosts.call(name, &NodeRequest::Activate(text.into())))?;

    for (name, host) in names.iter().zip(facts) {
        let files = Installation {
            conf: text.into(),
            replaces: host.conf,
            key: Some(key.clone()),
            node: Some(name.clone()),
        };
        hosts.call::<()>(name, &NodeRequest::Install(files))?;
    }

    Ok(warnings)
}

/// Gives this node a key if it has a cluster.conf but no key, because RHCS guides copy only cluster.conf. The key comes from another
/// node, or is generated if no node has one.
pub fn obtain_key(hosts: &Hosts, root: &Root) -> Result {
    let Some(text) = files::read_conf(root)? else { return Ok(()) };
    if files::read_key(root)?.is_some() {
        return Ok(());
    }

    // No other node can have the key. The only node's name need not resolve, as in Debian's default corosync.conf.
    if node_names(&text)?.len() == 1 {
        return files::write(&root.join(ha_engine::cluster::KEY_PATH), &new_key()?, 0o600);
    }

    // If two nodes generate a key concurrently, the first node in the file accepts only one. The other node then copies that key.
    share_key(hosts, &text).or_else(|_| share_key(hosts, &text)).map_err(|error| {
        error.and(&format!(
            "this node has no {}; run `pcs host auth`, or run `plinth keygen` on one node and copy that file to the others",
            ha_engine::cluster::KEY_PATH
        ))
    })
}

fn share_key(hosts: &Hosts, text: &str) -> Result {
    let names = node_names(text)?;
    let results = hosts.call_all::<NodeFacts>(&names, &NodeRequest::Inspect { names_to_resolve: Vec::new() });
    let is_in_cluster = |host: &&NodeFacts| host.cluster_name() == Some(cluster_name(text));
    let nodes: Vec<(&String, &NodeFacts)> = names
        .iter()
        .zip(&results)
        .filter_map(|(name, host)| Some((name, host.as_ref().ok().filter(is_in_cluster)?)))
        .collect();

    let key = match existing_key(nodes.iter().map(|(_, host)| *host))? {
        Some(key) => key,
        None => {
            // An unreachable node may have the key.
            refuse_all(
                results.iter().filter_map(|host| host.as_ref().err()).flat_map(Error::messages).collect(),
            )?;
            new_key()?
        }
    };

    for (name, host) in nodes.into_iter().filter(|(_, host)| host.key.is_none()) {
        let Some(conf) = host.conf.clone() else { continue };
        let files = Installation { replaces: Some(conf.clone()), conf, key: Some(key.clone()), node: None };
        hosts.call::<()>(name, &NodeRequest::Install(files))?;
    }
    Ok(())
}
