//! Finds the services whose new connections reach this host but not the scheduler, and explains how to repair that.
//!
//! At each [`Checkpoint`], the rules record the service of a connection's first packet in a set whose elements expire. The last
//! checkpoint that has seen a service shows which part of the host stops its packets.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};

use base::shell_command;
use lvs_core::model::{Family, Protocol, ServiceKey};

use crate::trap::nft::Nft;
use crate::trap::ruleset_names::{CHECKPOINT_EXPIRY_S, Checkpoint, SELECTOR_SETS};

/// The part of the host that stops the new connections of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockingStage {
    /// A `prerouting` chain drops or redirects them.
    Prerouting,
    /// Routing drops them, or forwards them to another host.
    Routing,
    /// An `input` chain drops them.
    Input,
    /// An `output` or `postrouting` chain changes the mark or priority that steers them.
    Output,
}

impl BlockingStage {
    /// What stopped a packet that was last seen at `checkpoint`.
    fn after(checkpoint: Checkpoint) -> Option<BlockingStage> {
        match checkpoint {
            Checkpoint::Arrived => Some(BlockingStage::Prerouting),
            Checkpoint::Prerouted => Some(BlockingStage::Routing),
            Checkpoint::Routed => Some(BlockingStage::Input),
            Checkpoint::Admitted => None,
            Checkpoint::Returned => Some(BlockingStage::Output),
        }
    }
}

/// A service whose new connections the host's firewall or routing has recently blocked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockedService {
    /// The service.
    pub service: ServiceKey,
    /// What stops its connections.
    pub obstacle: BlockingStage,
    /// The cause and the repair, for the administrator.
    pub message: String,
}

/// Decodes the key of a set element. Each field of a concatenated key is padded to four bytes.
fn service_of(key: &[u8], family: Family) -> Option<ServiceKey> {
    if let Ok(mark) = key.try_into() {
        return Some(ServiceKey::Mark { mark: u32::from_ne_bytes(mark), family });
    }

    let (ip, rest): (IpAddr, _) = match family {
        Family::Inet => key.split_first_chunk::<4>().map(|(ip, rest)| ((*ip).into(), rest))?,
        Family::Inet6 => key.split_first_chunk::<16>().map(|(ip, rest)| ((*ip).into(), rest))?,
    };

    let port = rest.get(4..)?.first_chunk().map_or(0, |port| u16::from_be_bytes(*port));
    Some(ServiceKey::Port { protocol: Protocol::of(*rest.first()?)?, address: SocketAddr::new(ip, port) })
}

/// Returns the obstacle of each blocked service. The checkpoints are read in the order in which a packet passes them, so that a
/// packet in flight is also found at the later checkpoints.
pub fn obstacles(nft: &Nft, family: Family) -> io::Result<BTreeMap<ServiceKey, BlockingStage>> {
    let mut found = BTreeMap::new();
    for checkpoint in Checkpoint::ALL {
        for selector in SELECTOR_SETS {
            let keys = nft.set_keys(family, &format!("{}_{selector}", checkpoint.name()))?;
            for service in keys.iter().filter_map(|key| service_of(key, family)) {
                match BlockingStage::after(checkpoint) {
                    Some(obstacle) => found.insert(service, obstacle),
                    None => found.remove(&service),
                };
            }
        }
    }

    Ok(found)
}

/// Returns the command that makes `chain` accept the service, or `None` if the chain is for the other address family. `chain` has
/// the form that [`crate::trap::bypassed_chains`] reports.
fn accept_command(service: ServiceKey, chain: &str) -> Option<String> {
    let (ip, other) = if service.family() == Family::Inet { ("ip", "ip6") } else { ("ip6", "ip") };
    let (iptables, nft) = match service {
        ServiceKey::Mark { mark, .. } => (format!("-m mark --mark {mark}"), format!("meta mark {mark}")),
        ServiceKey::Port { protocol, address } => {
            let host = address.ip();
            let protocol = protocol.to_string().to_lowercase();
            let ports = if address.port() == 0 { "0-65535".into() } else { address.port().to_string() };

            if chain.starts_with("inet firewalld ") {
                return Some(format!("firewall-cmd --add-port={ports}/{protocol}"));
            }

            (
                format!("-d {host} -p {protocol} --dport {}", ports.replace('-', ":")),
                format!("{ip} daddr {host} {protocol} dport {ports}"),
            )
        }
    };

    match chain.splitn(3, ' ').collect::<Vec<_>>()[..] {
        [family, ..] if family == other || family == format!("{other}tables-legacy") => None,
        [tool, ..] if tool.ends_with("-legacy") => Some(format!("{tool} -I INPUT {iptables} -j ACCEPT")),
        [family, table @ ("filter" | "mangle" | "security"), "INPUT"] if family == ip => {
            Some(format!("{ip}tables -t {table} -I INPUT {iptables} -j ACCEPT"))
        }
        _ => {
            let words = chain.splitn(3, ' ').chain(nft.split(' '));
            Some(shell_command!("nft insert rule").args(words).arg("accept").into())
        }
    }
}

impl BlockedService {
    /// Builds the report for a service. `input_chains` are the administrator's `input` chains that can drop. `is_local` says
    /// whether an address belongs to this host.
    pub(crate) fn new(
        service: ServiceKey,
        obstacle: BlockingStage,
        input_chains: &[String],
        is_local: impl FnOnce(IpAddr) -> bool,
    ) -> BlockedService {
        let cause = match (obstacle, service) {
            (BlockingStage::Prerouting, _) => "a prerouting rule drops or redirects them: find it with \
                `nft list ruleset` or `iptables-save`, and exempt the service from it"
                .to_owned(),
            (BlockingStage::Routing, ServiceKey::Mark { mark, family }) => {
                let ip = if family == Family::Inet { "ip" } else { "ip -6" };
                format!(
                    "routing does not deliver them to this host: if their destination is not local, run \
                     `{ip} route add local default dev lo table 100 && {ip} rule add fwmark {mark} lookup 100`"
                )
            }
            (BlockingStage::Routing, ServiceKey::Port { address, .. }) if !is_local(address.ip()) => {
                format!("its address is not local: run `{}`", shell_command!("ip address add {} dev lo", address.ip()))
            }
            (BlockingStage::Routing, _) => "routing drops them: add a route back to the clients, and if it uses \
                another interface, run `sysctl net.ipv4.conf.all.rp_filter=2`"
                .to_owned(),
            (BlockingStage::Input, _) => {
                let commands = input_chains.iter().filter_map(|chain| accept_command(service, chain));
                match Vec::from_iter(commands).join(" && ") {
                    none if none.is_empty() => "the firewall's input chain drops them: accept the service there".into(),
                    commands => format!(
                        "the firewall's input chain drops them: to admit all clients, run `{commands}` and save the rule"
                    ),
                }
            }
            (BlockingStage::Output, _) => "an output or postrouting rule changes their mark or priority: begin \
                its chain with `ct state untracked accept` (iptables: `-m conntrack --ctstate UNTRACKED -j ACCEPT`)"
                .to_owned(),
        };

        let message = format!(
            "{service}: new connections in the last {CHECKPOINT_EXPIRY_S} s were not forwarded, because {cause}"
        );
        BlockedService { service, obstacle, message }
    }
}
