//! C library calls that `std` does not wrap.
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::net::{IpAddr, SocketAddr};

use rustix::net::SocketAddrAny;

/// NI_MAXHOST
const NAME_BYTES_MAX: usize = 1025;

/// Resolves `ip` to a host name.
pub(crate) fn host_name(ip: IpAddr) -> Option<String> {
    let address = SocketAddrAny::from(SocketAddr::new(ip, 0));
    let mut name = [0_u8; NAME_BYTES_MAX];

    // SAFETY: both pointers are valid for their lengths until the call returns, and no service name is requested.
    let code = unsafe {
        libc::getnameinfo(
            address.as_ptr().cast(),
            address.addr_len(),
            name.as_mut_ptr().cast(),
            NAME_BYTES_MAX as libc::socklen_t,
            std::ptr::null_mut(),
            0,
            libc::NI_NAMEREQD,
        )
    };

    let name = CStr::from_bytes_until_nul(&name).ok().filter(|_| code == 0)?;
    name.to_str().ok().map(str::to_owned)
}
