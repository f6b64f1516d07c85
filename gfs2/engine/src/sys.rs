//! System calls that have no safe wrapper.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::sync::mpsc::sync_channel;

/// The type of a FUSE file handle without a parent (FILEID_INO64_GEN).
const FUSE_HANDLE_TYPE: u32 = 0x81;
const THREAD_STACK_BYTES: usize = 128 << 10;

fn checked(result: libc::c_long) -> io::Result<libc::c_long> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Opens a file of the FUSE file system that contains `root`, by its node ID and generation.
pub fn open_by_handle(root: BorrowedFd<'_>, node: u64, generation: u32, flags: i32) -> io::Result<OwnedFd> {
    // `struct file_handle`: the length of the handle, its type, and the handle.
    let handle = [12, FUSE_HANDLE_TYPE, (node >> 32) as u32, node as u32, generation];
    let flags = flags | libc::O_CLOEXEC;

    // SAFETY: the kernel only reads `handle`, which has the length that it states.
    let fd = checked(unsafe {
        libc::syscall(libc::SYS_open_by_handle_at, root.as_raw_fd(), handle.as_ptr(), flags)
    })?;

    // SAFETY: the descriptor is new, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
}

/// Runs `body(copy of fd, argument)` on a thread with its own descriptor table, which `/proc/PID/fd` does not show. That table starts
/// with the standard descriptors and the copy. `body` is a plain function and `argument` is `Copy`, so neither brings along an owned
/// descriptor of the original table.
pub fn spawn_with_private_descriptors<T: Copy + Send + 'static>(
    fd: BorrowedFd<'_>,
    argument: T,
    body: fn(OwnedFd, T),
) -> io::Result<()> {
    let number = fd.as_raw_fd();
    let (sender, unshared) = sync_channel(1);
    let close_range = |first: i32, last: i32| {
        // SAFETY: CLOSE_RANGE_UNSHARE first gives this thread its own table, so other threads keep their descriptors.
        checked(unsafe { libc::syscall(libc::SYS_close_range, first, last, libc::CLOSE_RANGE_UNSHARE) })
    };

    std::thread::Builder::new().stack_size(THREAD_STACK_BYTES).spawn(move || {
        let result = close_range(number + 1, i32::MAX)
            .and_then(|_| if number > 3 { close_range(3, number - 1) } else { Ok(0) });
        let is_unshared = result.is_ok();
        if sender.send(result).is_ok() && is_unshared {
            // SAFETY: the caller kept `fd` open until the table was copied, and nothing else owns the copy.
            body(unsafe { OwnedFd::from_raw_fd(number) }, argument);
        }
    })?;

    unshared.recv().map_err(io::Error::other)?.map(drop)
}

/// Closes the files behind the standard input and output in this thread's descriptor table.
pub fn close_stdin_and_stdout() -> io::Result<()> {
    [libc::STDIN_FILENO, libc::STDOUT_FILENO].into_iter().try_for_each(|fd| {
        // SAFETY: both descriptors are open, and stay open.
        checked(unsafe { libc::dup2(libc::STDERR_FILENO, fd) }.into()).map(drop)
    })
}

/// Marks the first page of a file as dirty, and writes it back.
///
/// A child process maps the page. Removing a mapping waits for the daemon, so a killed process that had the mapping and also the FUSE
/// connection could never exit. The child inherits only the calling thread's descriptors.
pub fn dirty_and_write_first_page(file: BorrowedFd<'_>) -> io::Result<()> {
    let fd = file.as_raw_fd();
    let flags =
        libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;

    // SAFETY: the child makes only plain system calls, and does not access its mapping.
    unsafe {
        let child = libc::fork();
        if child == 0 {
            let page = libc::mmap(std::ptr::null_mut(), 1, libc::PROT_WRITE, libc::MAP_SHARED, fd, 0);
            libc::madvise(page, 1, libc::MADV_POPULATE_WRITE);
            libc::sync_file_range(fd, 0, 0, flags);
            libc::_exit(0);
        }

        checked(child.into())?;
        checked(libc::waitpid(child, std::ptr::null_mut(), 0).into()).map(drop)
    }
}
