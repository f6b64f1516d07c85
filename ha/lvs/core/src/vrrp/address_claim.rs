//! Parses neighbours' claims to addresses.

use std::net::IpAddr;

/// A host's statement on a link that it owns an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressClaim {
    /// The address.
    pub ip: IpAddr,
    /// The MAC address that claims it.
    pub mac: [u8; 6],
}

impl AddressClaim {
    /// Parses the sender of an ARP request or reply (RFC 826). Neighbours learn from both.
    pub fn of_arp(bytes: &[u8]) -> Option<AddressClaim> {
        let (mac, rest) = bytes.strip_prefix(&[0, 1, 8, 0, 6, 4])?.get(2..)?.split_first_chunk()?;
        Some(AddressClaim { ip: IpAddr::from(*rest.first_chunk::<4>()?), mac: *mac })
    }

    /// Parses the target of a neighbour advertisement that has a link-layer address (RFC 4861 4.4).
    pub fn of_advertisement(bytes: &[u8]) -> Option<AddressClaim> {
        let (target, mut options) = bytes.strip_prefix(&[136, 0])?.get(6..)?.split_first_chunk::<16>()?;
        loop {
            match *options.first_chunk()? {
                [2, 1] => {
                    return Some(AddressClaim {
                        ip: IpAddr::from(*target),
                        mac: *options[2..].first_chunk()?,
                    });
                }
                [_, 0] => return None,
                [_, length_units] => options = options.get(usize::from(length_units) * 8..)?,
            }
        }
    }
}
