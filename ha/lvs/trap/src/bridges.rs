//! With br_netfilter, the frames that a bridge only carries come to `prerouting` as if they were this machine's.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use netlink::{Message, Socket};

/// It is there once br_netfilter is loaded. Each bridge has a switch of its own beside those in here.
const SWITCHES: &str = "/proc/sys/net/bridge";
/// struct ifinfomsg
const HEADER_BYTES: usize = 16;

/// What tells such frames from our own. Without br_netfilter or without a bridge it is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bridges {
    /// Their names, by index.
    pub links: BTreeMap<u32, String>,
    /// The machine's. Those of ports are left out: they come and go with guests and containers.
    pub macs: BTreeSet<[u8; 6]>,
}

fn bridge(link: &Message) -> Option<(u32, String)> {
    let kind = link.attributes(HEADER_BYTES).nested(libc::IFLA_LINKINFO)?.text(libc::IFLA_INFO_KIND)?;
    let index = link.body.get(4..8)?.try_into().ok()?;
    // nft has no way to write a name with a quote.
    let name = link.attributes(HEADER_BYTES).text(libc::IFLA_IFNAME).filter(|name| !name.contains('"'))?;
    (kind == "bridge").then(|| (u32::from_ne_bytes(index), name.to_owned()))
}

impl Bridges {
    pub fn find(socket: &Socket) -> io::Result<Bridges> {
        if !Path::new(SWITCHES).exists() {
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
