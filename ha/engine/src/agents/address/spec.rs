//! Parses the parameters of an address, as named by IPaddr2 or by rgmanager's `ip`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use base::SharedSort;
use ha_services::manager::agent::AgentCall;
use linux::interfaces::bits;

use crate::agents::parameters::{StepResult, config_error, flag, meta, nonempty_parameter, number, required};

/// IPaddr2 parameters for features that are not implemented.
const UNSUPPORTED_PARAMETERS: &[&str] =
    &["lvs_support", "lvs_ipv6_addrlabel", "mac", "network_namespace", "run_arping"];
const ARP_COUNT_MAX: u32 = 100;

#[derive(Clone, Debug)]
pub struct AddressSpec {
    pub ip: IpAddr,
    pub prefix: Option<u8>,
    pub nic: Option<String>,
    /// The preferred interface if several are in the subnet.
    pub preferred_nic: Option<String>,
    pub broadcast: Option<Ipv4Addr>,
    pub label: Option<String>,
    pub is_leased: bool,
    /// A leased portal of a pool or target. It waits for its network instead of failing, because the other portals must keep working.
    pub is_portal: bool,
    pub needs_carrier: bool,
    pub adds_prefix_route: bool,
    pub preferred_lifetime_s: u32,
    /// When to announce the address, relative to its start, in ascending order.
    pub announcements: Vec<Duration>,
}

/// Parses the address and the prefix that follows it. A stop needs no other parameters.
pub fn address(call: &AgentCall) -> StepResult<(IpAddr, Option<&str>)> {
    let name = if call.agent == "ip" { "address" } else { "ip" };
    let text = required(call, name)?;
    let (ip, prefix) = text.split_once('/').map_or((text, None), |(ip, prefix)| (ip, Some(prefix)));
    let ip = ip.parse::<IpAddr>().ok().filter(|ip| !ip.is_unspecified() && !ip.is_multicast());
    let ip = ip.ok_or_else(|| {
        config_error(format!("invalid {name} '{text}': expected an IPv4 or IPv6 host address"))
    })?;

    let is_unique = flag(call, "unique_clone_address", false)?;
    let offset: u32 = meta(call, "clone").filter(|_| is_unique).and_then(|n| n.parse().ok()).unwrap_or(0);
    let instance_ip = match ip {
        IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits().saturating_add(offset)).into(),
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits().saturating_add(offset.into())).into(),
    };

    Ok((instance_ip, prefix))
}

fn prefix(ip: IpAddr, text: &str) -> StepResult<u8> {
    let mask = text.parse::<Ipv4Addr>().ok().filter(|_| ip.is_ipv4()).map(Ipv4Addr::to_bits);
    let ones =
        mask.filter(|mask| mask.leading_ones() == mask.count_ones()).map(|mask| mask.count_ones() as u8);
    let found = ones.or(text.parse().ok()).filter(|prefix| (1..=bits(ip)).contains(prefix));

    found.ok_or_else(|| {
        config_error(format!("invalid prefix '{text}' for {ip}: expected 1 to {}, or a netmask", bits(ip)))
    })
}

fn announcements(call: &AgentCall) -> StepResult<Vec<Duration>> {
    let interval = Duration::from_millis(number::<u32>(call, "arp_interval", 200)?.into());
    let first = (0..number(call, "arp_count", 5)?.clamp(1, ARP_COUNT_MAX)).map(|n| interval * n);
    let mut all: Vec<Duration> = first.chain([1, 5].map(Duration::from_secs)).collect();
    all.shared_sort();
    Ok(all)
}

impl AddressSpec {
    pub fn of(call: &AgentCall) -> StepResult<AddressSpec> {
        let (ip, inline_prefix) = address(call)?;
        let is_requested = |name: &&&str| {
            nonempty_parameter(call, name).is_some_and(|value| base::parse_bool(value) != Some(false))
        };
        if let Some(name) = UNSUPPORTED_PARAMETERS.iter().find(is_requested) {
            return Err(config_error(format!(
                "unsupported parameter {name}: it requires ocf:heartbeat:IPaddr2 from the resource-agents package"
            )));
        }
        let text = |name| nonempty_parameter(call, name).map(str::to_owned);
        let is_clone = meta(call, "clone_max").is_some_and(|max| !["0", "1"].contains(&max));
        let is_promotable = ["promoted_max", "master_max"].iter().any(|name| meta(call, name).is_some());
        if (is_clone || is_promotable)
            && !flag(call, "unique_clone_address", false)?
            && nonempty_parameter(call, "nic") != Some("lo")
        {
            return Err(config_error(format!(
                "{ip} would be active on several nodes: a clone needs unique_clone_address or nic=lo"
            )));
        }
        let broadcast = nonempty_parameter(call, "broadcast").filter(|value| *value != "+").map(|value| {
            value.parse().map_err(|_| {
                config_error(format!("invalid broadcast '{value}': expected an IPv4 address or +"))
            })
        });
        let is_forever = nonempty_parameter(call, "preferred_lft") == Some("forever");
        let is_leased = flag(call, "lease", false)?;
        let is_portal = is_leased && meta(call, ha_services::manager::agent::PORTAL_META).is_some();
        // The kernel would make the newest IPv6 address the source of the node's own connections.
        let default_lifetime = if is_portal && ip.is_ipv6() { 0 } else { u32::MAX };

        Ok(AddressSpec {
            ip,
            prefix: inline_prefix
                .or(nonempty_parameter(call, "cidr_netmask"))
                .map(|text| prefix(ip, text))
                .transpose()?,
            nic: text("nic"),
            preferred_nic: text("prefer_interface"),
            broadcast: broadcast.transpose()?,
            label: text("iflabel"),
            is_leased,
            is_portal,
            needs_carrier: flag(call, "monitor_link", call.agent == "ip")?,
            adds_prefix_route: !flag(call, "noprefixroute", false)?,
            preferred_lifetime_s: if is_forever {
                u32::MAX
            } else {
                number(call, "preferred_lft", default_lifetime)?
            },
            announcements: announcements(call)?,
        })
    }
}
