//! The resources that an operation owns while it is in flight in the kernel.

use std::rc::Rc;

use block::{Buf, Request, RxBatch, TxBatch};

use crate::Handle;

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

/// A file read or write in flight, with the state needed to continue after a short transfer.
pub(crate) struct FileOp {
    pub request: Request,
    /// The number of bytes transferred so far.
    pub done: u64,
    pub vectors: Vec<libc::iovec>,
    /// An aligned bounce buffer, used if the request's buffers are not aligned for O_DIRECT.
    pub bounce: Option<Buf>,
    pub file: Rc<crate::file::channel::ChannelFile>,
}

/// What a slot of the ring's table holds. The fields that are never read keep memory and files alive.
pub(crate) enum Slot {
    Accept {
        token: u64,
        handle: Rc<Handle>,
    },
    Receive {
        token: u64,
        batch: RxBatch,
        message: Option<Box<Message>>,
        handle: Rc<Handle>,
    },
    Send {
        token: u64,
        batch: TxBatch,
        message: Box<Message>,
        handle: Rc<Handle>,
    },
    /// A zero-copy batch that is waiting for space in the socket's buffer.
    Writable {
        token: u64,
        batch: TxBatch,
        handle: Rc<Handle>,
    },
    Connect {
        token: u64,
        _address: Box<SocketAddress>,
        handle: Rc<Handle>,
    },
    Poll {
        token: u64,
        handle: Rc<Handle>,
    },
    File(Box<FileOp>),
    /// The read of the wake-up counter.
    Wake {
        _counter: Box<[u8; 8]>,
    },
    /// The cancellation of another operation.
    Cancel,
}

impl Slot {
    /// Whether this is an operation on `wanted` that ends with an event.
    pub fn uses(&self, wanted: &Rc<Handle>) -> bool {
        match self {
            Slot::Accept { handle, .. }
            | Slot::Receive { handle, .. }
            | Slot::Send { handle, .. }
            | Slot::Writable { handle, .. }
            | Slot::Connect { handle, .. }
            | Slot::Poll { handle, .. } => Rc::ptr_eq(handle, wanted),
            Slot::File(_) | Slot::Wake { .. } | Slot::Cancel => false,
        }
    }
}
