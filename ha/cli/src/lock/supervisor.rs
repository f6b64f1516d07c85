//! Supervises the command that runs under a lock: forwards signals, and terminates the command if the lock is lost.

use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ha_engine::locks::api::{self, HeldLockRef};
use ha_engine::locks::process_tree::ProcessTree;
use runtime::task::{self, Task};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use signal_hook::iterator::Signals;
use tool::SHORT_REQUEST_TIMEOUT;

use super::lease::LeaseWatch;

/// The result of a command that held its lock until it exited.
pub(super) struct CommandExit {
    /// The exit code, as a shell reports it.
    pub code: i32,
    /// Whether processes that the command started are still running and hold the lock.
    pub has_descendants: bool,
}

/// A pipe whose write end the command inherits.
pub(super) struct InheritedPipe {
    pub reader: PipeReader,
    writer: PipeWriter,
}

impl InheritedPipe {
    pub fn new() -> io::Result<InheritedPipe> {
        let (reader, writer) = io::pipe()?;
        Ok(InheritedPipe { reader, writer })
    }
}

pub(super) struct SupervisedCommand {
    child: Child,
    inherited_pipe: PipeReader,
    is_lost: Arc<AtomicBool>,
    watcher: Task,
}

/// Catches the signals that would terminate this process but are meant for the command. A signal that is already ignored stays
/// ignored in this process and in the command, as nohup(1) intends.
fn catch_signals() -> io::Result<Signals> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    Signals::new(
        [SIGHUP, SIGINT, SIGQUIT, SIGTERM].into_iter().filter(|signal| ignored >> (signal - 1) & 1 == 0),
    )
}

/// Forwards HUP and TERM. The terminal delivers INT and QUIT to the command directly.
fn forward_signals(mut signals: Signals, process: &OwnedFd) {
    for signal in signals.forever() {
        let signal = match signal {
            SIGHUP => Signal::HUP,
            SIGTERM => Signal::TERM,
            _ => continue,
        };
        // The process may have exited already.
        let _ = pidfd_send_signal(process, signal);
    }
}

impl SupervisedCommand {
    /// Starts the command. Every process that inherits the pipe counts as part of the command.
    pub fn start(
        command: &mut Command,
        root: &base::Root,
        lock_ref: &HeldLockRef,
        lease: Option<LeaseWatch>,
        InheritedPipe { reader: inherited_pipe, writer }: InheritedPipe,
    ) -> io::Result<SupervisedCommand> {
        let tree = ProcessTree::of(&writer, Some(std::process::id()))?;
        let signals = catch_signals()?;

        fcntl_setfd(&writer, FdFlags::empty())?;
        let mut child = command.spawn()?;
        drop(writer);

        let is_lost = Arc::new(AtomicBool::new(false));
        let root = root.clone();
        let lock_ref = lock_ref.clone();
        let lost_flag = Arc::clone(&is_lost);

        let start_watchers = || {
            let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
            let process = pidfd_open(pid.ok_or(io::ErrorKind::NotFound)?, PidfdFlags::empty())?;
            task::detach("lock-signals", move || forward_signals(signals, &process))?;

            // Either loss is enough. A send fails only if the other loss came first.
            let (report_loss, loss) = std::sync::mpsc::channel();
            if let Some(lease) = lease {
                let (root, report_loss) = (root.clone(), report_loss.clone());
                task::detach("lock-lease", move || {
                    lease.wait_for_loss(&root);
                    let _ = report_loss.send(());
                })?;
            }

            task::detach("lock-watch", move || {
                wait_for_lock_loss(&root, &lock_ref);
                let _ = report_loss.send(());
            })?;

            task::spawn("lock-terminate", move || {
                let _: Result<(), _> = loss.recv();
                lost_flag.store(true, Ordering::Release);

                let survivors = tree.terminate();
                if !survivors.is_empty() {
                    eprintln!(
                        "plinth lock: cannot terminate some of the processes that the command started: {survivors:?}"
                    );
                }
            })
        };

        match start_watchers() {
            Ok(watcher) => Ok(SupervisedCommand { child, inherited_pipe, is_lost, watcher }),
            Err(e) => {
                // Without the watcher thread, nothing would terminate the command if the lock were lost.
                child.kill()?;
                child.wait()?;
                Err(e)
            }
        }
    }

    /// Waits for the command. Returns `None` if the lock was lost and all of the command's processes were terminated.
    pub fn wait(mut self) -> io::Result<Option<CommandExit>> {
        let status = self.child.wait()?;
        if self.is_lost.load(Ordering::Acquire) {
            self.watcher
                .join()
                .ok_or_else(|| io::Error::other("processes that the command started may still be running"))?;
            return Ok(None);
        }

        let code = status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1);

        // The pipe reports a hangup once no process holds its write end.
        let mut fds = [PollFd::new(&self.inherited_pipe, PollFlags::empty())];
        let is_closed = poll(&mut fds, Some(&Timespec::default()))? > 0;
        Ok(Some(CommandExit { code, has_descendants: !is_closed }))
    }
}

/// Blocks until the lock is lost or its state can no longer be confirmed.
fn wait_for_lock_loss(root: &base::Root, lock_ref: &HeldLockRef) {
    let limit = Duration::from_millis(api::LONG_POLL_MS) + SHORT_REQUEST_TIMEOUT;
    loop {
        let requested_at = std::time::Instant::now();
        if !matches!(tool::request::<api::WatchLock>(root, lock_ref, limit), Ok(false)) {
            return;
        }

        std::thread::sleep(
            Duration::from_millis(api::POLL_INTERVAL_MS).saturating_sub(requested_at.elapsed()),
        );
    }
}
