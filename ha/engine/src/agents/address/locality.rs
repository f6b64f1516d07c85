//! Relates an address to this host's interfaces, for checks that run before a service holds the address.

use std::io;
use std::net::IpAddr;

use linux::interfaces::RtnetlinkSocket;

/// How an address relates to this host's interfaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressLocality {
    /// An interface has the address.
    Local,
    /// The address is in the subnet of an interface.
    OnLink,
    /// The address is in no interface's subnet.
    OffLink,
}

impl AddressLocality {
    /// Classifies `ip` by querying the kernel.
    pub fn of(ip: IpAddr) -> io::Result<AddressLocality> {
        let addresses = RtnetlinkSocket::open()?.addresses()?;
        Ok(if ip.is_loopback() || addresses.iter().any(|address| address.ip == ip) {
            AddressLocality::Local
        } else if addresses.iter().any(|address| address.covers(ip)) {
            AddressLocality::OnLink
        } else {
            AddressLocality::OffLink
        })
    }
}
