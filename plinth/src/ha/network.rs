//! Whether the machines can find each other, and can have the service's addresses.

use std::net::IpAddr;

use super::Wishes;
use super::facts::Facts;

/// What this machine is called in a new cluster: its host name where both nodes find it by that, otherwise its address.
pub fn own_name(here: &Facts, peer: &Facts, address: IpAddr) -> String {
    let is_found = peer.resolved.get(&here.host).is_some_and(|all| all.contains(&address));
    if is_found && here.own_names.contains(&here.host) { here.host.clone() } else { address.to_string() }
}

/// Whether the names of the command line mean the same three machines on both nodes, which come with what they are called.
pub fn check_names(wishes: &Wishes, nodes: [(&str, &Facts); 2]) -> Result<(), String> {
    let (peer, [(_, here), (_, there)]) = (&wishes.peer, nodes);
    if here.own_names.contains(peer) {
        return Err(format!("{peer} is this machine"));
    }
    for (node, facts) in nodes {
        let mut names = [Some(peer), wishes.witness.as_ref()].into_iter().flatten();
        if let Some(name) = names.find(|name| facts.resolved.get(*name).is_some_and(Vec::is_empty)) {
            return Err(format!(
                "{node} does not know the name {name}: put it into its /etc/hosts or the DNS, or give an address"
            ));
        }
        if let Some(name) = wishes.witness.as_ref().filter(|name| facts.own_names.contains(*name)) {
            return Err(format!("{name} is {node}: the witness has to be a third machine"));
        }
    }
    match there.resolved.get(peer).and_then(|all| all.first()) {
        Some(ip) if !there.own_names.contains(peer) => {
            Err(format!("{peer} is {ip} on that machine, which does not have this address"))
        }
        _ => Ok(()),
    }
}

/// Whether a new service could have its addresses. `witness` needs no way to them.
pub fn check_addresses(nodes: [(&str, &Facts); 2], witness: Option<(&str, &Facts)>) -> Result<(), String> {
    for (name, facts) in nodes.into_iter().chain(witness) {
        if let Some(ip) = facts.has_addresses.first() {
            return Err(format!(
                "{name} has the address {ip}: the service needs one of its own, which moves with it"
            ));
        }
    }
    match nodes.iter().find_map(|(name, facts)| Some((name, facts.far_addresses.first()?))) {
        Some((name, ip)) => Err(format!("no interface of {name} is in the subnet of {ip}")),
        None => Ok(()),
    }
}
