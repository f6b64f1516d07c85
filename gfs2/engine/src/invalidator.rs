//! The helper process that invalidates the kernel's cached pages, places [guards](crate::directory_guards) and arms the
//! [sentinel](crate::sync_sentinel). It is the daemon's own binary, run as [`COMMAND`].
//!
//! An invalidation call waits for FUSE requests, and no signal can interrupt it. If the daemon made the call, the calling thread would
//! survive kill -9. That thread would wait for the FUSE connection to end, while itself keeping the connection open. The helper aborts
//! the connection when the daemon dies, even if a daemon thread is still blocked on a file of its own mount. Both processes are the
//! same build, so their protocol has no version.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::io::{stdin, stdout};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use base::Mono;
use gfs2_api::DeviceNumber;
use linux::fuse;
use runtime::task;
use rustix::io::Errno;
use rustix::net::Shutdown;

use crate::directory_guards::GuardServer;
pub use crate::helper_protocol::COMMAND;
use crate::helper_protocol::{
    FAILED_BIT, GROW_BIT, INVALIDATE_ENTRY_BIT, KEEP, RELOAD_BIT, SENTINEL_BIT, WORDS_MAX, receive,
    send_packet,
};
use crate::keeper;
use crate::{resize, sync_sentinel};

/// The maximum number of concurrent calls. Further calls are queued.
const THREADS_MAX: usize = 1024;
/// How often the helper checks whether the daemon was killed.
const DAEMON_CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_millis(500);

/// Set once the daemon has left the mount to its successor.
static IS_KEEPING: AtomicBool = AtomicBool::new(false);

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
    let is_stuck = state() == Some(true) && !IS_KEEPING.load(Ordering::Acquire);
    if let Some(Err(e)) = is_stuck.then(|| fuse::abort(number)) {
        eprintln!("{COMMAND}: cannot abort the FUSE connection: {e}");
    }
}

/// Keeps the mount for the next daemon. Returns whether that daemon has taken it over, and no call of this process needs it any more.
fn keep_mount(
    (deadline, guarded): (u64, &[u64]),
    descriptors: &[OwnedFd],
    guards: &mut GuardServer,
    queue: &Mutex<InvalidationQueue>,
) -> bool {
    IS_KEEPING.store(true, Ordering::Release);
    base::lock(queue).waiting.clear();

    let [listener, state] = descriptors else { return false };
    let daemon = keeper::keep(listener, state, &guards.retain(guarded), Mono::from_nanos(deadline));
    daemon.is_some_and(|daemon| {
        guards.retain(&[]);
        keeper::outlive_calls(&daemon, || base::lock(queue).busy > 0)
    })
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
        if let [KEEP, deadline, guarded @ ..] = &words[..] {
            if keep_mount((*deadline, guarded), &descriptors, &mut guards, &shared.0) {
                return 0;
            }
            break;
        }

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

    let is_using_mount = pending.busy > 0 || guards.has_guards() || IS_KEEPING.load(Ordering::Acquire);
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
