//! Sets the kernel's size of a file. These calls run in the helper process; see [`crate::invalidator`].

use std::io::stdout;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use gfs2_api::DeviceNumber;
use linux::fuse;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use crate::syscall_inspect::{self, ASYNC_BLOCK_TIMEOUT, Syscall};

const POLL_INTERVAL: Duration = Duration::from_micros(500);
/// The maximum number of a thread's descriptors that are searched for the file.
const DESCRIPTORS_MAX: usize = 4096;
/// The number of replies that the kernel may discard before the helper stops trying.
const RELOADS_MAX: usize = 32;

/// Raises the size of `node`, and passes the outcome to `on_done` as soon as it is known.
///
/// The kernel sets the size first and then locks the last page. A request that is waiting for the outcome may hold that page's lock.
/// The call therefore counts as done as soon as its thread is in uninterruptible sleep.
pub fn grow(node: u64, size: u64, on_done: impl FnOnce(bool)) {
    let (id_sender, id) = sync_channel(1);
    let (sender, result) = sync_channel(1);
    std::thread::scope(|scope| {
        // Both receivers outlive the thread.
        let body = move || {
            _ = id_sender.send(rustix::thread::gettid().as_raw_nonzero().get() as u32);
            _ = sender.send(fuse::notify::grow(stdout(), node, size) == Ok(true));
        };

        let started = std::thread::Builder::new().stack_size(64 << 10).spawn_scoped(scope, body);
        let Some(thread) = started.ok().and_then(|_| id.recv().ok()) else { return on_done(false) };
        let mut was_blocked = false;
        on_done(loop {
            match result.recv_timeout(POLL_INTERVAL) {
                Err(RecvTimeoutError::Timeout) => {}
                result => break result == Ok(true),
            }

            let is_blocked = syscall_inspect::state(thread) == Some('D');
            if std::mem::replace(&mut was_blocked, is_blocked) && is_blocked {
                break true;
            }
        });
    });
}

/// Makes the kernel apply a fresh GETATTR reply for the inode, through a descriptor of `thread`. Returns whether the kernel applied
/// the reply.
pub fn reload(device: DeviceNumber, inode: u64, thread: u32) -> bool {
    // The helper's own GETATTR requests can also trigger a reload. Ignore those.
    if Path::new(&format!("/proc/self/task/{thread}")).exists() {
        return false;
    }

    let size = |path: &Path, sync| {
        let found = statx(CWD, path, sync, StatxFlags::INO | StatxFlags::SIZE).ok()?;
        ((found.stx_dev_major, found.stx_dev_minor) == device && found.stx_ino == inode)
            .then_some(found.stx_size)
    };

    let is_target_file = |path: &PathBuf| size(path, AtFlags::STATX_DONT_SYNC).is_some();
    let directory = PathBuf::from(format!("/proc/{thread}/fd"));
    let search = || {
        let entries = std::fs::read_dir(&directory).ok()?.take(DESCRIPTORS_MAX);
        entries.filter_map(|entry| Some(entry.ok()?.path())).find(is_target_file)
    };

    let argument =
        || Some(directory.join(Syscall::of(thread, ASYNC_BLOCK_TIMEOUT)?.arguments[0].to_string()));
    let Some(path) = search().or_else(|| argument().filter(is_target_file)) else { return false };

    for _ in 0..RELOADS_MAX {
        let Some(replied) = size(&path, AtFlags::STATX_FORCE_SYNC) else { return false };
        if size(&path, AtFlags::STATX_DONT_SYNC) == Some(replied) {
            return true;
        }
    }
    false
}
