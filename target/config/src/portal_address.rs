//! The addresses that targets listen on, and which connections they receive.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The highest portal group tag. In a SCSI target port number, the bits above the tag identify the cluster node.
pub(super) const TAG_MAX: u16 = 4095;

/// A listening address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Portal {
    /// Address and port.
    pub address: SocketAddr,
    /// Target portal group tag.
    pub tag: u16,
}

/// Whether a listener on `portal` receives connections to `address`.
pub fn covers(portal: SocketAddr, address: SocketAddr) -> bool {
    let listener = portal.ip();
    let destination = address.ip().to_canonical();
    portal.port() == address.port()
        && (listener == destination
            || listener.is_unspecified() && listener.is_ipv4() == destination.is_ipv4())
}
