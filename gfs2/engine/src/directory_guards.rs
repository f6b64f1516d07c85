//! Guards: the flocks that keep local processes from locking a directory while another node may lock it. gfs2/core/src/node decides when a
//! guard is needed. The helper process takes the lock, because it must open the directory through FUSE; see [`crate::invalidator`].
//!
//! The helper opens the directory through a detached mount of its own. That works in any mount namespace, and does not make the
//! users' mount busy. It then *parks* the locked descriptor in the receive queue of a socket that both processes hold. The lock thus
//! survives the death of either process, and tools such as `fuser -km` do not mistake either process for a user of the file system.

use std::collections::HashMap;
use std::io::{self, stdin, stdout};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use gfs2_api::DeviceNumber;
use gfs2_core::node::{FileId, GuardEvent};
use linux::fuse;
use linux::fuse::wire::ROOT;
use runtime::task;
use rustix::fs::{AtFlags, CWD, FileType, FlockOperation, Mode, OFlags, StatxFlags, flock, openat, statx};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, recv, socketpair};

use crate::helper_protocol::{GUARD_BIT, send_packet, send_with_descriptors};
use crate::sys;

/// The maximum number of guards per mount. Each takes one descriptor in both processes.
const GUARDS_MAX: usize = 4096;
/// How often a helper whose daemon has exited checks whether its guards are still needed.
const USER_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The first word of a request, which the file ID follows. `PLACE` also carries the FUSE node ID, the generation and a socket pair.
const PLACE: u64 = GUARD_BIT;
const REMOVE: u64 = GUARD_BIT | 1;
/// Drops the socket of a guard that has failed. There is no reply.
const DISCARD: u64 = GUARD_BIT | 2;
/// Carries the socket of a guard that an earlier helper has placed. There is no reply.
const ADOPT: u64 = GUARD_BIT | 3;

/// The first word of a reply, which the file ID follows. `FAILED` also carries an errno.
const BLOCKED: u64 = GUARD_BIT;
const PLACED: u64 = GUARD_BIT | 1;
const REMOVED: u64 = GUARD_BIT | 2;
const FAILED: u64 = GUARD_BIT | 3;

/// Converts a packet from the helper. Returns `None` if it is not about a guard.
pub fn parse_reply(words: &[u64]) -> Option<(FileId, GuardEvent)> {
    let event = match *words {
        [BLOCKED, _] => GuardEvent::Blocked,
        [PLACED, _] => GuardEvent::Placed,
        [REMOVED, _] => GuardEvent::Removed,
        [FAILED, _, errno] => GuardEvent::Failed(io::Error::from_raw_os_error(errno as i32).to_string()),
        _ => return None,
    };
    Some((FileId(words[1]), event))
}

/// The daemon's side of the guards.
pub struct GuardClient {
    helper: Arc<OwnedFd>,
    helper_pid: u32,
    /// The socket in which each guard is parked.
    sockets: HashMap<FileId, OwnedFd>,
}

/// Closes sockets on another thread. Closing the last guard can unmount the file system, which waits for the mount's thread.
fn close_in_background(sockets: impl Send + 'static) {
    if let Err(e) = task::detach("gfs2-guard", move || drop(sockets)) {
        tracing::warn!(error = %e, "GFS2: cannot start a thread to close a directory");
    }
}

impl GuardClient {
    pub fn new(helper: Arc<OwnedFd>, helper_pid: u32) -> GuardClient {
        GuardClient { helper, helper_pid, sockets: HashMap::new() }
    }

    pub fn place(&mut self, file: FileId, node: u64, generation: u64) -> io::Result<()> {
        if self.sockets.len() >= GUARDS_MAX {
            return Err(io::Error::other(format!(
                "{GUARDS_MAX} directories are already open on several nodes"
            )));
        }

        let (sender, socket) =
            socketpair(AddressFamily::UNIX, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
        send_with_descriptors(
            &self.helper,
            &[PLACE, file.0, node, generation],
            &[sender.as_fd(), socket.as_fd()],
        )?;

        self.sockets.insert(file, socket);
        Ok(())
    }

    /// Takes over a guard that is parked in `socket`.
    pub fn adopt(&mut self, file: FileId, socket: OwnedFd) {
        // If the helper has died, its reader thread reports that.
        let _ = send_with_descriptors(&self.helper, &[ADOPT, file.0], &[socket.as_fd()]);
        self.sockets.insert(file, socket);
    }

    pub fn remove(&mut self, file: FileId) {
        // If the helper has died, closing the socket removes the guard.
        let _ = send_packet(&self.helper, &[REMOVE, file.0]);
        close_in_background(self.sockets.remove(&file));
    }

    /// Cleans up after a guard that could not be placed.
    pub fn discard(&mut self, file: FileId) {
        if self.sockets.remove(&file).is_some() {
            // If the helper has died, its reader thread reports that.
            let _ = send_packet(&self.helper, &[DISCARD, file.0]);
        }
    }

    /// Whether a request about the directory `file` comes from a helper thread that is placing a guard.
    pub fn is_own_request(&self, file: FileId, is_root: bool, thread: u32) -> bool {
        (self.sockets.contains_key(&file) || is_root && !self.sockets.is_empty())
            && self.is_helper_thread(thread)
    }

    pub fn is_helper_thread(&self, thread: u32) -> bool {
        Path::new(&format!("/proc/{}/task/{thread}", self.helper_pid)).exists()
    }
}

impl Drop for GuardClient {
    fn drop(&mut self) {
        if !self.sockets.is_empty() {
            close_in_background(std::mem::take(&mut self.sockets));
        }
    }
}

#[derive(Clone, Copy)]
struct Placement {
    file: u64,
    node: u64,
    generation: u32,
    labels: &'static [String],
}

fn reply(words: &[u64]) {
    // If the daemon has exited, the main thread notices.
    let _ = send_packet(stdin(), words);
}

fn reply_failed(file: u64, error: &io::Error) {
    reply(&[FAILED, file, error.raw_os_error().unwrap_or(libc::EIO) as u64]);
}

/// Opens the root directory of a mount.
pub fn open_root(mount: &OwnedFd) -> io::Result<OwnedFd> {
    Ok(openat(mount, ".", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?)
}

/// Creates a detached mount of the helper's file system. `labels` are the SELinux options of the first mount.
pub fn mount_again(labels: &[String]) -> io::Result<OwnedFd> {
    match fuse::mount_again(stdout(), &[]) {
        // SELinux requires the labels of the first mount. Other kernels reject labels.
        Err(e) if e.raw_os_error() == Some(libc::EINVAL) => fuse::mount_again(stdout(), labels),
        mount => mount,
    }
}

/// Locks the directory and parks its descriptor. Returns the helper's mount.
fn lock_and_park(sender: &OwnedFd, placement: Placement) -> io::Result<OwnedFd> {
    let mount = mount_again(placement.labels)?;
    let root = open_root(&mount)?;
    let directory = match placement.node {
        ROOT => root,
        node => sys::open_by_handle(root.as_fd(), node, placement.generation, libc::O_DIRECTORY)?,
    };

    match flock(&directory, FlockOperation::NonBlockingLockExclusive) {
        Err(Errno::WOULDBLOCK) => {
            reply(&[BLOCKED, placement.file]);
            retry_on_intr(|| flock(&directory, FlockOperation::LockExclusive))?;
        }
        locked => locked?,
    }

    send_with_descriptors(sender, &[placement.file], &[directory.as_fd()])?;
    Ok(mount)
}

#[expect(clippy::needless_pass_by_value, reason = "the thread owns its copy of the socket")]
fn place(sender: OwnedFd, placement: Placement) {
    match lock_and_park(&sender, placement) {
        // Reply first, because closing the mount waits for an RCU grace period.
        Ok(_mount) => reply(&[PLACED, placement.file]),
        Err(e) => reply_failed(placement.file, &e),
    }
}

fn unpark(socket: &OwnedFd, file: u64) {
    // The kernel closes a received descriptor for which the caller offers no space. The queue is never empty here.
    let _ = retry_on_intr(|| recv(socket, &mut [0; 8], RecvFlags::DONTWAIT));
    reply(&[REMOVED, file]);
}

/// The helper's side of the guards.
pub struct GuardServer {
    sockets: HashMap<u64, Arc<OwnedFd>>,
    /// The mount's SELinux options.
    labels: &'static [String],
}

impl GuardServer {
    pub fn new(labels: &'static [String]) -> GuardServer {
        GuardServer { sockets: HashMap::new(), labels }
    }

    pub fn has_guards(&self) -> bool {
        !self.sockets.is_empty()
    }

    /// Drops all guards but those of `files`, and returns the sockets of the remaining ones.
    pub fn retain(&mut self, files: &[u64]) -> Vec<(u64, Arc<OwnedFd>)> {
        self.sockets.retain(|file, _| files.contains(file));
        self.sockets.iter().map(|(file, socket)| (*file, Arc::clone(socket))).collect()
    }

    /// Handles a request of the daemon without blocking. Returns false if the request is not about a guard.
    pub fn handle(&mut self, words: &[u64], descriptors: Vec<OwnedFd>) -> bool {
        match *words {
            [PLACE, file, node, generation] => {
                let placement = Placement { file, node, generation: generation as u32, labels: self.labels };
                self.start_placing(placement, descriptors).unwrap_or_else(|e| reply_failed(file, &e));
            }
            [REMOVE, file] => {
                let Some(socket) = self.sockets.remove(&file) else { return true };
                let shared = Arc::clone(&socket);

                // Closing the last guard can unmount the file system, which waits for the daemon.
                if task::detach("gfs2-guard", move || unpark(&shared, file)).is_err() {
                    unpark(&socket, file);
                }
            }
            [DISCARD, file] => _ = self.sockets.remove(&file),
            [ADOPT, file] => {
                self.sockets.extend(descriptors.into_iter().map(|socket| (file, Arc::new(socket))));
            }
            _ => return false,
        }
        true
    }

    fn start_placing(&mut self, placement: Placement, descriptors: Vec<OwnedFd>) -> io::Result<()> {
        // The kernel drops descriptors that do not fit into the table.
        let [sender, socket] = <[OwnedFd; 2]>::try_from(descriptors).map_err(|_| Errno::MFILE)?;
        self.sockets.insert(placement.file, Arc::new(socket));
        sys::spawn_with_private_descriptors(sender.as_fd(), placement, place)
    }

    /// Keeps the guards after the daemon has gone, until no process has a directory of the file system open. Otherwise a process that
    /// waits for a guard would get a lock that another node holds.
    pub fn outlive_users(self, device: DeviceNumber) {
        while self.has_guards() && is_any_directory_open(device) {
            std::thread::sleep(USER_POLL_INTERVAL);
        }
    }
}

fn is_any_directory_open(device: DeviceNumber) -> bool {
    let entries =
        |path: &Path| std::fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_directory_of_mount = |path: &Path| {
        statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE).is_ok_and(|found| {
            (found.stx_dev_major, found.stx_dev_minor) == device
                && FileType::from_raw_mode(found.stx_mode.into()) == FileType::Directory
        })
    };

    entries(Path::new("/proc"))
        .any(|process| entries(&process.join("fd")).any(|fd| is_directory_of_mount(&fd)))
}
