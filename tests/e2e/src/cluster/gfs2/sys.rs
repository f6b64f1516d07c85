//! System calls that have no safe wrapper.
#![allow(unsafe_code)]

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::ptr::{null, null_mut};

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::mm::{MapFlags, MsyncFlags, ProtFlags};
use testkit::command::ChildGuard;

fn checked(result: impl Into<i64>) -> io::Result<i32> {
    i32::try_from(result.into()).ok().filter(|result| *result >= 0).ok_or_else(io::Error::last_os_error)
}

fn c_path(path: &Path) -> io::Result<CString> {
    Ok(CString::new(path.as_os_str().as_bytes())?)
}

/// Gives the calling thread its own working directory and umask.
pub fn unshare_working_directory() -> io::Result<()> {
    // SAFETY: the file descriptor table stays shared.
    checked(unsafe { libc::unshare(libc::CLONE_FS) }).map(drop)
}

/// Gives the calling thread, and the threads that it starts, their own table of descriptors.
pub fn unshare_descriptors() -> io::Result<()> {
    // SAFETY: the new table is a copy, so the descriptors that are open stay valid. The caller passes no later one to another thread.
    checked(unsafe { libc::unshare(libc::CLONE_FILES) }).map(drop)
}

/// Moves the calling thread into a private mount namespace. Mounts made by the thread and its children are invisible outside the
/// namespace, and disappear once the thread and its children have exited.
pub fn unshare_mounts() -> io::Result<()> {
    // SAFETY: the file descriptor table stays shared.
    checked(unsafe { libc::unshare(libc::CLONE_FS | libc::CLONE_NEWNS) })?;
    // SAFETY: a propagation change reads only the target path.
    checked(unsafe { libc::mount(null(), c"/".as_ptr(), null(), libc::MS_REC | libc::MS_PRIVATE, null()) })
        .map(drop)
}

/// Force-detaches a mount and aborts all calls that wait on it.
pub fn force_detach(at: &Path) -> io::Result<()> {
    let at = c_path(at)?;
    // SAFETY: the C string outlives the call.
    checked(unsafe { libc::umount2(at.as_ptr(), libc::MNT_FORCE | libc::MNT_DETACH) }).map(drop)
}

/// Calls truncate(2), which does not open the file.
pub fn truncate(path: &Path, size: i64) -> io::Result<()> {
    let path = c_path(path)?;
    // SAFETY: the C string outlives the call.
    checked(unsafe { libc::truncate(path.as_ptr(), size) }).map(drop)
}

/// An fcntl(2) lock: type, start offset and length.
pub type FcntlLock = (i32, i64, i64);

/// Runs an fcntl(2) lock command and returns the lock structure as the kernel left it.
pub fn fcntl(file: &File, command: i32, lock: FcntlLock) -> io::Result<FcntlLock> {
    fcntl_from(libc::SEEK_SET, file, command, lock)
}

/// Like [`fcntl`], with a start offset that is relative to `whence`.
pub fn fcntl_from(
    whence: i32,
    file: &File,
    command: i32,
    (kind, l_start, l_len): FcntlLock,
) -> io::Result<FcntlLock> {
    let mut lock = libc::flock { l_type: kind as i16, l_whence: whence as i16, l_start, l_len, l_pid: 0 };
    // SAFETY: these commands read and write one `flock`.
    checked(unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) })?;
    Ok((lock.l_type.into(), lock.l_start, lock.l_len))
}

/// Starts a process that holds both a flock and an fcntl lock on the whole file until it is killed.
pub fn holder(path: &Path) -> io::Result<ChildGuard> {
    let path = c_path(path)?;
    let mut command = Command::new("sleep");
    let take = move || {
        let lock = libc::flock { l_type: libc::F_WRLCK as i16, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
        // SAFETY: the C string and the lock outlive the calls.
        unsafe {
            let fd = checked(libc::open(path.as_ptr(), libc::O_RDWR))?;
            checked(libc::flock(fd, libc::LOCK_EX))?;
            // Use an OFD lock, because a process-owned lock would be released when exec closes other descriptors of this file.
            checked(libc::fcntl(fd, libc::F_OFD_SETLKW, &raw const lock)).map(drop)
        }
    };

    // SAFETY: the closure only makes system calls.
    unsafe { command.pre_exec(take) }.arg("600").spawn().map(ChildGuard)
}

/// Sends a thread of this process a signal whose only effect is to interrupt its system call.
pub fn interrupt(thread: i32) -> io::Result<()> {
    extern "C" fn ignore_signal(_: i32) {}
    // SAFETY: an all-zero `sigaction` is a valid action without flags, and the handler does nothing.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = ignore_signal as *const () as usize;
        checked(libc::sigaction(libc::SIGUSR1, &raw const action, null_mut()))?;
        checked(libc::syscall(libc::SYS_tgkill, libc::getpid(), thread, libc::SIGUSR1)).map(drop)
    }
}

/// A file handle from name_to_handle_at(2).
#[derive(Clone, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct FileHandle {
    len: u32,
    kind: i32,
    bytes: [u8; 32],
}

impl FileHandle {
    pub fn of(path: &Path) -> io::Result<FileHandle> {
        let path = c_path(path)?;
        let mut handle = FileHandle { len: 32, kind: 0, bytes: [0; 32] };
        let mut mount = 0i32;
        let call = libc::SYS_name_to_handle_at;

        // SAFETY: the handle's `len` field states its capacity.
        checked(unsafe {
            libc::syscall(call, libc::AT_FDCWD, path.as_ptr(), &raw mut handle, &raw mut mount, 0)
        })?;
        Ok(handle)
    }

    pub fn open(&self, mount: &Path) -> io::Result<File> {
        let mount = File::open(mount)?;
        let flags = libc::O_RDONLY | libc::O_CLOEXEC;

        // SAFETY: the call only reads the handle, and the returned descriptor is new.
        unsafe {
            let fd = libc::syscall(libc::SYS_open_by_handle_at, mount.as_raw_fd(), &raw const *self, flags);
            Ok(File::from_raw_fd(checked(fd)?))
        }
    }
}

/// A shared mapping of the start of a file. Only system calls access it, so a failed page fault is an error rather than SIGBUS.
pub struct SharedMapping(*mut libc::c_void, usize);

impl SharedMapping {
    pub fn new(file: &File, len: usize, writes: bool) -> io::Result<SharedMapping> {
        let protection = if writes { ProtFlags::READ | ProtFlags::WRITE } else { ProtFlags::READ };
        // SAFETY: the kernel chooses an unused address range.
        Ok(SharedMapping(
            unsafe { rustix::mm::mmap(null_mut(), len, protection, MapFlags::SHARED, file, 0) }?,
            len,
        ))
    }

    /// Returns the mapped bytes, for passing to a system call.
    pub fn bytes(&mut self) -> &mut [u8] {
        // SAFETY: the bytes stay mapped as long as `self` lives.
        unsafe { std::slice::from_raw_parts_mut(self.0.cast(), self.1) }
    }

    pub fn read(&mut self, at: usize, len: usize) -> io::Result<Vec<u8>> {
        let memfd = File::from(memfd_create("read", MemfdFlags::CLOEXEC)?);
        let mut bytes = vec![0; len];
        memfd.write_all_at(&self.bytes()[at..at + len], 0)?;
        memfd.read_exact_at(&mut bytes, 0).map(|()| bytes)
    }

    pub fn write(&mut self, at: usize, bytes: &[u8]) -> io::Result<()> {
        let memfd = File::from(memfd_create("written", MemfdFlags::CLOEXEC)?);
        memfd.write_all_at(bytes, 0)?;
        memfd.read_exact_at(&mut self.bytes()[at..at + bytes.len()], 0)
    }

    pub fn sync(&self) -> io::Result<()> {
        // SAFETY: the range is exactly this mapping.
        Ok(unsafe { rustix::mm::msync(self.0, self.1, MsyncFlags::SYNC) }?)
    }
}

impl Drop for SharedMapping {
    fn drop(&mut self) {
        // SAFETY: nothing borrows the mapping any more. Unmapping a whole mapping cannot fail.
        let _ = unsafe { rustix::mm::munmap(self.0, self.1) };
    }
}
