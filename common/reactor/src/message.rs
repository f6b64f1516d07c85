//! Socket messages and addresses in the format of the kernel.

/// A message header and its iovecs, at a stable address.
pub(crate) struct Message {
    pub header: libc::msghdr,
    pub vectors: Vec<libc::iovec>,
}

impl Message {
    pub fn new() -> Box<Self> {
        // SAFETY: msghdr is a plain C struct for which all zeroes (null pointers, zero lengths) is a valid value.
        let header = unsafe { std::mem::zeroed() };
        Box::new(Message { header, vectors: Vec::new() })
    }

    /// Points the header at the iovecs. Call this after the last change to `vectors`.
    pub fn link_iovecs(&mut self) {
        self.header.msg_iov = self.vectors.as_mut_ptr();
        self.header.msg_iovlen = self.vectors.len() as _;
    }
}

pub(crate) fn vector(bytes: &[u8]) -> libc::iovec {
    libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() }
}

/// A socket address in the kernel's format.
pub(crate) enum SocketAddress {
    V4(libc::sockaddr_in),
    V6(libc::sockaddr_in6),
}

impl SocketAddress {
    pub fn new(address: std::net::SocketAddr) -> Self {
        match address {
            std::net::SocketAddr::V4(a) => SocketAddress::V4(libc::sockaddr_in {
                sin_family: libc::AF_INET as libc::sa_family_t,
                sin_port: a.port().to_be(),
                sin_addr: libc::in_addr { s_addr: u32::from_ne_bytes(a.ip().octets()) },
                sin_zero: [0; 8],
            }),
            std::net::SocketAddr::V6(a) => SocketAddress::V6(libc::sockaddr_in6 {
                sin6_family: libc::AF_INET6 as libc::sa_family_t,
                sin6_port: a.port().to_be(),
                sin6_flowinfo: a.flowinfo(),
                sin6_addr: libc::in6_addr { s6_addr: a.ip().octets() },
                sin6_scope_id: a.scope_id(),
            }),
        }
    }

    pub fn as_ptr(&self) -> *const libc::sockaddr {
        match self {
            SocketAddress::V4(a) => std::ptr::from_ref(a).cast(),
            SocketAddress::V6(a) => std::ptr::from_ref(a).cast(),
        }
    }

    pub fn len(&self) -> libc::socklen_t {
        let bytes = match self {
            SocketAddress::V4(a) => size_of_val(a),
            SocketAddress::V6(a) => size_of_val(a),
        };
        bytes as libc::socklen_t
    }
}
