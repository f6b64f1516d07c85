//! The addresses that targets listen on, and which connections they receive.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The highest portal group tag. In a SCSI target port number, the bits above the tag identify the cluster node.
pub(super) const TAG_MAX: u16 = 4095;

/// The suffix that makes a portal dedicated, in requests and in targets.conf.
pub const DEDICATED_SUFFIX: &str = ",dedicated";

/// A listening address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Portal {
    /// Address and port.
    pub address: SocketAddr,
    /// Target portal group tag.
    pub tag: u16,
    /// Whether the listener serves only the targets that list it as one of their own portals.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_dedicated: bool,
}

impl Portal {
    /// A portal that is not dedicated.
    pub fn new(address: SocketAddr, tag: u16) -> Portal {
        Portal { address, tag, is_dedicated: false }
    }
}

/// Whether a listener on `portal` receives connections to `address`.
pub fn covers(portal: SocketAddr, address: SocketAddr) -> bool {
    let listener = portal.ip();
    let destination = address.ip().to_canonical();
    portal.port() == address.port()
        && (listener == destination
            || listener.is_unspecified() && listener.is_ipv4() == destination.is_ipv4())
}
