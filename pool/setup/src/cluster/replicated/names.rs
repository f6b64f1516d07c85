//! Checks that the hosts can resolve each other, and can hold the service's addresses.

use std::net::IpAddr;

use anyhow::{anyhow, bail};

use super::spec::ReplicatedSpec;
use crate::cluster::facts::HostFacts;

/// Returns this host's node name for a new cluster. That is the host name if both nodes resolve it to this host, or else `address`.
pub fn local_node_name(local_facts: &HostFacts, peer: &HostFacts, address: IpAddr) -> String {
    let is_found = peer.resolved.get(&local_facts.host).is_some_and(|all| all.contains(&address));
    if is_found && local_facts.local_names.contains(&local_facts.host) {
        local_facts.host.clone()
    } else {
        address.to_string()
    }
}

/// Checks that the names on the command line refer to the same three hosts on both nodes. `nodes` has each node's name and facts.
pub fn check_names(options: &ReplicatedSpec, nodes: [(&str, &HostFacts); 2]) -> anyhow::Result<()> {
    let peer = &options.peer;
    let [(_, local_facts), (_, peer_facts)] = nodes;
    if local_facts.local_names.contains(peer) {
        bail!("the peer {peer} is this host");
    }

    for (node, facts) in nodes {
        let mut names = [Some(peer), options.witness.as_ref()].into_iter().flatten();
        if let Some(name) = names.find(|name| facts.resolved.get(*name).is_some_and(Vec::is_empty)) {
            bail!(
                "{node} cannot resolve {name}: add the name to its /etc/hosts or to DNS, or specify an address"
            );
        }

        if let Some(name) = options.witness.as_ref().filter(|name| facts.local_names.contains(*name)) {
            bail!("the witness {name} is the node {node}; it must be a third host");
        }
    }

    match peer_facts.resolved.get(peer).and_then(|all| all.first()) {
        Some(ip) if !peer_facts.local_names.contains(peer) => {
            Err(anyhow!("on the peer, {peer} resolves to {ip}, which is not one of the peer's addresses"))
        }
        _ => Ok(()),
    }
}

/// Checks that a new service can use its addresses. `witness` need not be in their subnet.
pub fn check_addresses(
    nodes: [(&str, &HostFacts); 2],
    witness: Option<(&str, &HostFacts)>,
) -> anyhow::Result<()> {
    for (name, facts) in nodes.into_iter().chain(witness) {
        if let Some(ip) = facts.assigned_addresses.first() {
            bail!(
                "{name} already has the address {ip}; the service needs a dedicated address that fails over with it"
            );
        }
    }
    match nodes.iter().find_map(|(name, facts)| Some((name, facts.off_subnet_addresses.first()?))) {
        Some((name, ip)) => Err(anyhow!("no interface of {name} is in the subnet of {ip}")),
        None => Ok(()),
    }
}
