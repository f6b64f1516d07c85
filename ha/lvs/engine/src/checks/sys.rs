//! Wrappers for functions that only the C library provides.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString, c_char, c_int};
use std::io;
use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, BorrowedFd};

use rustix::net::SocketAddrAny;

/// The buffer size for a passwd or group entry. A group entry includes its members.
const ENTRY_BYTES_MAX: usize = 1 << 18;

/// Sets a socket option, given by level and number.
pub(crate) fn set_option(
    socket: BorrowedFd<'_>,
    (level, option): (c_int, c_int),
    value: &[u8],
) -> io::Result<()> {
    let length = value.len() as libc::socklen_t;

    // SAFETY: the kernel reads `length` bytes of `value`, and keeps no pointer.
    let result =
        unsafe { libc::setsockopt(socket.as_raw_fd(), level, option, value.as_ptr().cast(), length) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

type Lookup<T> = unsafe extern "C" fn(*const c_char, *mut T, *mut c_char, usize, *mut *mut T) -> c_int;

fn look_up<T, R>(name: &str, lookup: Lookup<T>, take: impl Fn(&T) -> R) -> io::Result<Option<R>> {
    let Ok(name) = CString::new(name) else { return Ok(None) };
    let mut buffer = vec![0 as c_char; ENTRY_BYTES_MAX];
    let mut entry = MaybeUninit::<T>::uninit();
    let mut found = std::ptr::null_mut();

    // SAFETY: `lookup` is getpwnam_r or getgrnam_r, which write into `entry`, `found`, and `buffer` up to its length.
    let error = unsafe {
        lookup(name.as_ptr(), entry.as_mut_ptr(), buffer.as_mut_ptr(), buffer.len(), &raw mut found)
    };

    // SAFETY: `found` is either null or points to `entry`, which is then initialised.
    match unsafe { found.as_ref() } {
        None if error != 0 && error != libc::ENOENT => Err(io::Error::from_raw_os_error(error)),
        found => Ok(found.map(take)),
    }
}

/// Returns a user's UID and primary GID.
pub(crate) fn user_ids(name: &str) -> io::Result<Option<(u32, u32)>> {
    look_up(name, libc::getpwnam_r, |entry: &libc::passwd| (entry.pw_uid, entry.pw_gid))
}

pub(crate) fn home_directory(name: &str) -> io::Result<Option<String>> {
    look_up(name, libc::getpwnam_r, |entry: &libc::passwd| {
        // SAFETY: a non-null `pw_dir` is a C string in the lookup's buffer, which outlives this call.
        let home = (!entry.pw_dir.is_null()).then(|| unsafe { CStr::from_ptr(entry.pw_dir) });
        home.map_or("/".into(), |home| home.to_string_lossy().into_owned())
    })
}

pub(crate) fn group(name: &str) -> io::Result<Option<u32>> {
    look_up(name, libc::getgrnam_r, |entry: &libc::group| entry.gr_gid)
}

/// Resolves an address to a host name.
pub(crate) fn name_of(ip: IpAddr) -> Option<String> {
    let address = SocketAddrAny::from(SocketAddr::new(ip, 0));
    let mut name = [0u8; 1025];
    let capacity = name.len() as libc::socklen_t;
    let none = std::ptr::null_mut();

    // SAFETY: `from` is valid for `length` bytes, and at most `capacity` bytes of `name` are written.
    let error = unsafe {
        let from = address.as_ptr().cast();
        let length = address.addr_len();
        libc::getnameinfo(from, length, name.as_mut_ptr().cast(), capacity, none, 0, libc::NI_NAMEREQD)
    };

    let name = CStr::from_bytes_until_nul(&name).ok().filter(|_| error == 0)?;
    name.to_str().ok().map(String::from)
}
