//! The helper process that invalidates the kernel's cached pages, places [guards](crate::directory_guards) and arms the
//! [sentinel](crate::sync_sentinel). It is the daemon's own binary, run as [`COMMAND`].
//!
//! An invalidation call waits for FUSE requests, and no signal can interrupt it. If the daemon made the call, the calling thread would
//! survive kill -9. That thread would wait for the FUSE connection to end, while itself keeping the connection open. The helper aborts
//! the connection when the daemon dies, even if a daemon thread is still blocked on a file of its own mount. Both processes are the
//! same build, so their protocol has no version.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsString;
use std::io::{self, IoSlice, IoSliceMut, stdin, stdout};
use std::mem::MaybeUninit;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use gfs2_node::NodeEvent;
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, Shutdown, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};

use crate::api::DeviceNumber;
use crate::directory_guards::{self, GuardClient, GuardServer};
use crate::resize;
use crate::sync_sentinel;
use crate::writeback::Registration;

/// The helper's command name in the binary.
pub const COMMAND: &str = "gfs2-helper";
/// The maximum number of concurrent calls. Further calls are queued.
const THREADS_MAX: usize = 1024;
/// How often the helper checks whether the daemon was killed.
const DAEMON_CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_millis(500);
/// The maximum number of 64-bit words in a packet. A packet holds a call number, a FUSE node ID, and two words per range.
const WORDS_MAX: usize = 8192;
/// Set in the call number to invalidate an entry of a directory. The payload is the entry's name, with one word per byte.
pub(crate) const INVALIDATE_ENTRY_BIT: u64 = 1 << 63;
/// Set in the call number to raise the kernel's size of a file. The payload is the new size.
pub(crate) const GROW_BIT: u64 = 1 << 62;
/// Set in the call number to reload the kernel's size of a file. The packet holds an inode number instead of a FUSE node ID, and
/// the payload is the ID of a thread that has the file open.
pub(crate) const RELOAD_BIT: u64 = 1 << 61;
/// Set in the reply to a `GROW_BIT` or `RELOAD_BIT` packet that had no effect.
pub(crate) const FAILED_BIT: u64 = 1 << 60;
/// Set in the first word of the requests and replies of [`directory_guards`].
pub(crate) const GUARD_BIT: u64 = 1 << 59;
/// The first word of the request that starts a sentinel, which its node ID follows. Also set in the replies about a sentinel.
pub(crate) const SENTINEL_BIT: u64 = 1 << 58;

/// Receives a packet and its descriptors. Returns `None` when the other process has gone.
pub(crate) fn receive(socket: impl AsFd, bytes: &mut [u8]) -> Option<(Vec<u64>, Vec<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = retry_on_intr(|| {
        recvmsg(&socket, &mut [IoSliceMut::new(bytes)], &mut control, RecvFlags::CMSG_CLOEXEC)
    });
    let len = received.ok().map(|received| received.bytes).filter(|len| *len > 0)?;

    let mut descriptors = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(received) = message {
            descriptors.extend(received);
        }
    }

    Some((bytes[..len].as_chunks().0.iter().map(|word| u64::from_ne_bytes(*word)).collect(), descriptors))
}

pub(crate) fn send_packet(socket: impl AsFd, words: &[u64]) -> io::Result<()> {
    send_with_descriptors(socket, words, &[])
}

/// Sends a packet with at most two descriptors.
pub(crate) fn send_with_descriptors(
    socket: impl AsFd,
    words: &[u64],
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() && !control.push(SendAncillaryMessage::ScmRights(descriptors)) {
        return Err(Errno::TOOMANYREFS.into());
    }

    let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
    retry_on_intr(|| sendmsg(&socket, &[IoSlice::new(&bytes)], &mut control, SendFlags::NOSIGNAL))?;
    Ok(())
}

/// The daemon's handle to the helper. Dropping it ends the process.
pub(crate) struct Invalidator(Arc<OwnedFd>);

impl Invalidator {
    /// Starts the helper. A separate thread calls `on_reply` with each reply, and with `None` when the helper has exited. `labels`
    /// are the mount's SELinux options.
    pub fn start(
        fuse: &OwnedFd,
        number: DeviceNumber,
        labels: &BTreeMap<String, String>,
        on_reply: impl Fn(Option<NodeEvent>) + Send + 'static,
    ) -> io::Result<(Self, GuardClient)> {
        let (daemon_end, helper_end) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let mut command = Command::new("/proc/self/exe");
        command
            .args([COMMAND, &number.0.to_string(), &number.1.to_string()])
            .args(labels.iter().map(|(name, label)| format!("{name}={label}")))
            .current_dir("/")
            .process_group(0);

        let mut child = command.stdin(helper_end).stdout(fuse.try_clone()?).spawn()?;
        let daemon_end = Arc::new(daemon_end);
        let guards = GuardClient::new(Arc::clone(&daemon_end), child.id());
        let socket = Arc::clone(&daemon_end);
        let registration = Registration::new(number);

        task::detach("gfs2-pages", move || {
            while let Some((words, _)) = receive(&socket, &mut [0; 24]) {
                on_reply(match directory_guards::parse_reply(&words) {
                    Some((file, event)) => Some(NodeEvent::Guard(file, event)),
                    None => words.first().copied().map(NodeEvent::PagesInvalidated),
                });
            }

            drop(registration);
            on_reply(None);

            // Reap the process. Its exit status is not needed.
            let _ = child.wait();
        })?;

        Ok((Invalidator(daemon_end), guards))
    }

    pub fn inval_pages(&self, number: u64, node: u64, ranges: &[Range<u64>]) -> io::Result<()> {
        let mut words = vec![number, node];
        words.extend(ranges.iter().flat_map(|range| [range.start, range.end]));

        if words.len() > WORDS_MAX {
            // Invalidate too much rather than too little.
            words.truncate(WORDS_MAX);
            words[WORDS_MAX - 1] = u64::MAX;
        }

        send_packet(&self.0, &words)
    }

    pub fn grow(&self, number: u64, node: u64, size: u64) -> io::Result<()> {
        send_packet(&self.0, &[number | GROW_BIT, node, size])
    }

    pub fn reload(&self, number: u64, inode: u64, thread: u32) -> io::Result<()> {
        send_packet(&self.0, &[number | RELOAD_BIT, inode, thread.into()])
    }

    /// Starts the thread that serves the steps of a sentinel from `socket`.
    pub fn start_sentinel(&self, node: u64, socket: BorrowedFd<'_>) -> io::Result<()> {
        send_with_descriptors(&self.0, &[SENTINEL_BIT, node], &[socket])
    }

    pub fn inval_entry(&self, number: u64, node: u64, name: &[u8]) -> io::Result<()> {
        send_packet(
            &self.0,
            &[number, node].into_iter().chain(name.iter().copied().map(u64::from)).collect::<Vec<_>>(),
        )
    }
}

impl Drop for Invalidator {
    fn drop(&mut self) {
        // This can fail only if the helper has already exited.
        let _ = rustix::net::shutdown(&self.0, Shutdown::Write);
    }
}

#[derive(Default)]
struct InvalidationQueue {
    waiting: VecDeque<Vec<u64>>,
    threads: usize,
    busy: usize,
}

/// Invalidates pages. On failure, shuts down the reply socket so that the mount withdraws. Otherwise stale pages could be read after
/// their glock is released.
fn invalidate_pages(node: u64, bytes: &Range<u64>) {
    match fuse::notify::invalidate_pages(stdout(), node, bytes) {
        // Kernels return these errors for a connection that has ended, and therefore has no pages.
        Ok(_) | Err(Errno::NODEV | Errno::INVAL | Errno::PERM) => {}
        Err(e) => {
            eprintln!("{COMMAND}: cannot invalidate the kernel's cached pages: {e}");
            // The daemon sees the shutdown even if another helper thread is still blocked on a FUSE request.
            let _ = rustix::net::shutdown(stdin(), Shutdown::Write);
        }
    }
}

fn run_call(device: DeviceNumber, number: u64, node: u64, payload: &[u64]) {
    // If the daemon has exited, the main thread ends the process.
    let reply =
        |is_done: bool| _ = send_packet(stdin(), &[if is_done { number } else { number | FAILED_BIT }]);
    match *payload {
        [size] if number & GROW_BIT != 0 => resize::grow(node, size, reply),
        [thread] if number & RELOAD_BIT != 0 => reply(resize::reload(device, node, thread as u32)),
        _ if number & INVALIDATE_ENTRY_BIT != 0 => {
            let name: Vec<u8> = payload.iter().map(|byte| *byte as u8).collect();
            // If this fails, the stale entry only makes a rename retry once.
            let _ = fuse::notify::inval_entry(stdout(), node, &name);
            reply(true);
        }
        _ => {
            for [start, end] in payload.as_chunks().0 {
                invalidate_pages(node, &(*start..*end));
            }
            reply(true);
        }
    }
}

fn run_worker((pending, work_available): &(Mutex<InvalidationQueue>, Condvar), device: DeviceNumber) {
    loop {
        let queue = base::lock(pending);
        let mut queue = work_available
            .wait_while(queue, |queue| queue.waiting.is_empty())
            .unwrap_or_else(PoisonError::into_inner);
        let words = queue.waiting.pop_front().unwrap_or_default();

        queue.busy += 1;
        drop(queue);

        if let [number, node, payload @ ..] = &words[..] {
            run_call(device, *number, *node, payload);
        }

        base::lock(pending).busy -= 1;
    }
}

/// Aborts the connection if the daemon is a zombie. A process whose main thread has exited keeps its files open until its last
/// thread exits.
fn abort_if_zombie(daemon: u32, number: DeviceNumber) {
    let state = || {
        Some(
            std::fs::read_to_string(format!("/proc/{daemon}/stat"))
                .ok()?
                .rsplit_once(") ")?
                .1
                .starts_with('Z'),
        )
    };

    while state() == Some(false) {
        std::thread::sleep(DAEMON_CHECK_INTERVAL);
    }

    // A daemon that exits completely closes its socket, which ends this process first.
    std::thread::sleep(DAEMON_CHECK_INTERVAL);
    if let Some(Err(e)) = (state() == Some(true)).then(|| fuse::abort(number)) {
        eprintln!("{COMMAND}: cannot abort the FUSE connection: {e}");
    }
}

/// The helper's entry point, for the binary's main function. Takes the arguments, starting with the command name, and returns the
/// exit code.
pub fn main(arguments: &[OsString]) -> i32 {
    let numbers: Option<Vec<u32>> =
        arguments.iter().skip(1).take(2).map(|word| word.to_str()?.parse().ok()).collect();
    let Some(&[major, minor]) = numbers.as_deref() else {
        eprintln!(
            "{COMMAND}: internal command that the node daemon runs for each GFS2 mount; do not run it manually"
        );
        return 2;
    };

    let daemon = std::os::unix::process::parent_id();
    if let Err(e) = task::detach("gfs2-watch", move || abort_if_zombie(daemon, (major, minor))) {
        eprintln!("{COMMAND}: cannot start a thread: {e}");
        return 1;
    }

    let shared = Arc::new((Mutex::<InvalidationQueue>::default(), Condvar::new()));
    let mut bytes = vec![0; WORDS_MAX * 8];
    let labels: Vec<String> =
        arguments.iter().skip(3).map(|word| word.to_string_lossy().into_owned()).collect();
    let labels: &'static [String] = labels.leak();
    let mut guards = GuardServer::new(labels);

    while let Some((words, descriptors)) = receive(stdin(), &mut bytes) {
        if let [SENTINEL_BIT, node] = words[..] {
            sync_sentinel::helper::start(node, labels, &descriptors);
            continue;
        }
        if guards.handle(&words, descriptors) {
            continue;
        }

        let mut pending = base::lock(&shared.0);
        pending.waiting.push_back(words);

        if pending.busy + pending.waiting.len() > pending.threads && pending.threads < THREADS_MAX {
            let queue = Arc::clone(&shared);
            let thread = std::thread::Builder::new()
                .stack_size(128 << 10)
                .spawn(move || run_worker(&queue, (major, minor)));

            pending.threads += usize::from(thread.is_ok());
        }

        shared.1.notify_one();
    }

    let mut pending = base::lock(&shared.0);
    pending.waiting.clear();

    let is_using_mount = pending.busy > 0 || guards.has_guards();
    drop(pending);

    // If the connection has ended, another file system may have the device number by now.
    if is_using_mount && !fuse::has_ended(stdout()).unwrap_or(false) && fuse::abort((major, minor)).is_err() {
        return 1;
    }

    // Let the daemon's reader thread finish. This fails only if the daemon has exited.
    let _ = rustix::net::shutdown(stdin(), Shutdown::Write);
    guards.outlive_users((major, minor));
    0
}
