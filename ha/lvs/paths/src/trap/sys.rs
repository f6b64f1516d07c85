//! The system calls that have no safe API.

#![allow(unsafe_code)]

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};

fn checked(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Attaches an open /dev/net/tun to the TAP device `name`. The device has no offloads, and persists after the descriptor is
/// closed.
pub fn attach_tap(tun: &OwnedFd, name: &str) -> io::Result<()> {
    // struct ifreq
    let mut request = [0_u8; 40];
    request[..name.len()].copy_from_slice(name.as_bytes());
    request[16..18].copy_from_slice(&((libc::IFF_TAP | libc::IFF_NO_PI) as u16).to_ne_bytes());

    // SAFETY: the request has the size of an ifreq, and is valid until the call returns.
    checked(unsafe { libc::ioctl(tun.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) })?;
    for (command, value) in [(libc::TUNSETOFFLOAD, 0 as libc::c_ulong), (libc::TUNSETPERSIST, 1)] {
        // SAFETY: both ioctls take an integer, not a pointer.
        checked(unsafe { libc::ioctl(tun.as_raw_fd(), command, value) })?;
    }
    Ok(())
}

/// Sets an integer socket option.
pub fn set_option(socket: &OwnedFd, level: libc::c_int, name: libc::c_int, value: u32) -> io::Result<()> {
    // SAFETY: the value is four bytes long, and is valid until the call returns.
    checked(unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, (&raw const value).cast(), 4) })
}

/// Gets a socket option that uses all of `buffer` for both its request and its reply.
pub fn get_option(
    socket: &OwnedFd,
    level: libc::c_int,
    name: libc::c_int,
    buffer: &mut [u8],
) -> io::Result<()> {
    let mut bytes = buffer.len() as libc::socklen_t;
    // SAFETY: `bytes` is the buffer's length, and both are valid until the call returns.
    checked(unsafe {
        libc::getsockopt(socket.as_raw_fd(), level, name, buffer.as_mut_ptr().cast(), &raw mut bytes)
    })
}

/// A packet with its IP header, and the addresses that select its route.
pub struct OutgoingPacket<'a> {
    pub from: Option<IpAddr>,
    pub to: IpAddr,
    pub packet: &'a [u8],
    /// The firewall mark for routing rules. It applies only together with `from`.
    pub mark: u32,
}

/// Two control messages: SO_MARK, and a struct in_pktinfo or in6_pktinfo.
#[repr(C)]
struct SourceCmsgs {
    mark_header: libc::cmsghdr,
    mark: u32,
    header: libc::cmsghdr,
    info: [u8; 20],
}

impl SourceCmsgs {
    fn new(from: IpAddr, mark: u32) -> SourceCmsgs {
        // SAFETY: the struct holds only integers, for which zero is valid.
        let mut source: SourceCmsgs = unsafe { std::mem::zeroed() };
        let (level, kind, bytes) = match from {
            IpAddr::V4(ip) => {
                source.info[4..8].copy_from_slice(&ip.octets());
                (libc::IPPROTO_IP, libc::IP_PKTINFO, 12)
            }
            IpAddr::V6(ip) => {
                source.info[..16].copy_from_slice(&ip.octets());
                (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO, 20)
            }
        };

        source.mark_header.cmsg_level = libc::SOL_SOCKET;
        source.mark_header.cmsg_type = libc::SO_MARK;
        source.mark_header.cmsg_len = (size_of::<libc::cmsghdr>() + 4) as _;
        source.mark = mark;
        source.header.cmsg_level = level;
        source.header.cmsg_type = kind;
        source.header.cmsg_len = (size_of::<libc::cmsghdr>() + bytes) as _;
        source
    }
}

/// Encodes `ip` as a `struct sockaddr_in` or `struct sockaddr_in6`.
fn socket_address(ip: IpAddr) -> [u8; 28] {
    let mut address = [0; 28];
    match ip {
        IpAddr::V4(ip) => address[4..8].copy_from_slice(&ip.octets()),
        IpAddr::V6(ip) => address[8..24].copy_from_slice(&ip.octets()),
    }

    let family = if ip.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    address[..2].copy_from_slice(&(family as u16).to_ne_bytes());
    address
}

/// Sends packets on a raw socket in batches, and calls `on_error` for each packet that the kernel rejects.
pub fn send_all(socket: &OwnedFd, packets: &[OutgoingPacket<'_>], on_error: &mut dyn FnMut(io::Error)) {
    let part = |outgoing: &OutgoingPacket<'_>| {
        let data = libc::iovec {
            iov_base: outgoing.packet.as_ptr().cast_mut().cast(),
            iov_len: outgoing.packet.len(),
        };
        (socket_address(outgoing.to), data, outgoing.from.map(|from| SourceCmsgs::new(from, outgoing.mark)))
    };

    let mut parts: Vec<_> = packets.iter().map(part).collect();
    let message = |(to, data, source): &mut ([u8; 28], libc::iovec, Option<SourceCmsgs>)| {
        // SAFETY: the struct holds only integers and pointers, for which zero is valid.
        let mut message: libc::mmsghdr = unsafe { std::mem::zeroed() };
        let header = &mut message.msg_hdr;
        header.msg_name = to.as_mut_ptr().cast();
        header.msg_namelen = to.len() as _;
        header.msg_iov = data;
        header.msg_iovlen = 1;

        if let Some(source) = source {
            header.msg_controllen = size_of::<SourceCmsgs>() as _;
            header.msg_control = std::ptr::from_mut(source).cast();
        }
        message
    };

    let mut messages: Vec<_> = parts.iter_mut().map(message).collect();
    let mut at = 0;
    while let Some(rest) = messages.get_mut(at..).filter(|rest| !rest.is_empty()) {
        // SAFETY: `rest` holds this many messages. They point to valid data in `parts` and `packets`, which the kernel only
        // reads.
        let sent = unsafe { libc::sendmmsg(socket.as_raw_fd(), rest.as_mut_ptr(), rest.len() as _, 0) };
        checked(sent).unwrap_or_else(&mut *on_error);
        at += sent.max(1) as usize;
    }
}
