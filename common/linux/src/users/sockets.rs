//! Finds Unix sockets that are bound to a path in a file system, through sock_diag(7). Such a socket keeps the file system busy,
//! but /proc does not show which file system it is on.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::netlink::{Message, Protocol, Socket};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const AF_UNIX: u8 = 1;
const UDIAG_SHOW_VFS: u32 = 2;
const UNIX_DIAG_VFS: u16 = 1;
/// The size of `struct unix_diag_msg`.
const HEADER_BYTES: usize = 16;
/// The number of minor bits in the kernel's internal device numbers.
const MINOR_BITS: u32 = 20;

/// Returns the /proc link targets of this network namespace's sockets that are bound in the given file system. The set is empty
/// if the kernel does not report them.
pub fn sockets_bound_in((major, minor): (u32, u32)) -> BTreeSet<PathBuf> {
    // struct unix_diag_req: all states, any inode, no cookie.
    let request =
        [&[AF_UNIX, 0, 0, 0][..], &[0xff; 4], &[0; 4], &UDIAG_SHOW_VFS.to_ne_bytes(), &[0; 8]].concat();
    let all = Socket::open(Protocol::Sockets).and_then(|socket| socket.dump(SOCK_DIAG_BY_FAMILY, &request));
    let second_u32 = |bytes: &[u8]| Some(u32::from_ne_bytes(bytes.get(4..8)?.try_into().ok()?));

    let link = |socket: &Message| {
        let inode = second_u32(&socket.body)?;
        let device = second_u32(socket.attributes(HEADER_BYTES).get(UNIX_DIAG_VFS)?)?;
        (device == major << MINOR_BITS | minor).then(|| format!("socket:[{inode}]").into())
    };

    all.unwrap_or_default().iter().filter_map(link).collect()
}
