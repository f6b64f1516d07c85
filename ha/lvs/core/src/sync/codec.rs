//! Encodes and decodes numbers and addresses, most significant byte first.

use std::net::{IpAddr, SocketAddr};

/// The unread part of a datagram.
pub(crate) struct DatagramReader<'a>(pub &'a [u8]);

impl<'a> DatagramReader<'a> {
    pub fn take(&mut self, bytes: usize) -> Option<&'a [u8]> {
        self.0.split_off(..bytes)
    }

    pub fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    pub fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_be_bytes)
    }

    pub fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    pub fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    pub fn ip(&mut self, is_inet6: bool) -> Option<IpAddr> {
        if is_inet6 { self.array::<16>().map(IpAddr::from) } else { self.array::<4>().map(IpAddr::from) }
    }

    pub fn address(&mut self, is_inet6: bool) -> Option<SocketAddr> {
        Some(SocketAddr::new(self.ip(is_inet6)?, self.u16()?))
    }
}

pub(crate) fn put_address(buffer: &mut Vec<u8>, address: SocketAddr) {
    match address.ip() {
        IpAddr::V4(ip) => buffer.extend_from_slice(&ip.octets()),
        IpAddr::V6(ip) => buffer.extend_from_slice(&ip.octets()),
    }
    buffer.extend_from_slice(&address.port().to_be_bytes());
}
