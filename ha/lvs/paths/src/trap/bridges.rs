//! Detects bridges. With br_netfilter, frames that a bridge merely forwards reach `prerouting` as if they were addressed to this
//! host.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use linux::netlink::{Message, Socket};

/// This directory exists once br_netfilter is loaded. The sysctls in it do not show whether bridged frames are filtered, because each
/// bridge also has its own setting.
const BRIDGE_SYSCTL_DIR: &str = "/proc/sys/net/bridge";
/// The size of `struct ifinfomsg`.
const HEADER_BYTES: usize = 16;

/// The data that distinguishes bridged frames from this host's own. It is empty without br_netfilter or without a bridge.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bridges {
    /// The bridges' names, by index.
    pub links: BTreeMap<u32, String>,
    /// The host's MAC addresses. The addresses of bridge ports are omitted, because ports come and go with guests and containers.
    pub macs: BTreeSet<[u8; 6]>,
}

fn bridge(link: &Message) -> Option<(u32, String)> {
    let kind = link.attributes(HEADER_BYTES).nested(libc::IFLA_LINKINFO)?.text(libc::IFLA_INFO_KIND)?;
    let index = link.body.get(4..8)?.try_into().ok()?;

    // nft cannot express a name that contains a quote.
    let name = link.attributes(HEADER_BYTES).text(libc::IFLA_IFNAME).filter(|name| !name.contains('"'))?;
    (kind == "bridge").then(|| (u32::from_ne_bytes(index), name.to_owned()))
}

impl Bridges {
    pub fn find(socket: &Socket) -> io::Result<Bridges> {
        if !Path::new(BRIDGE_SYSCTL_DIR).exists() {
            return Ok(Bridges::default());
        }

        let all = socket.dump(libc::RTM_GETLINK, &[0; HEADER_BYTES])?;
        let links: BTreeMap<_, _> = all.iter().filter_map(bridge).collect();
        if links.is_empty() {
            return Ok(Bridges::default());
        }

        let macs = all
            .iter()
            .map(|link| link.attributes(HEADER_BYTES))
            .filter(|link| !link.u32(libc::IFLA_MASTER).is_some_and(|master| links.contains_key(&master)))
            .filter_map(|link| link.get(libc::IFLA_ADDRESS)?.try_into().ok())
            .collect();

        Ok(Bridges { links, macs })
    }
}
