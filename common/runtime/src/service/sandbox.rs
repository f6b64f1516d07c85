//! Runs network-facing code in a child process without privileges.
//!
//! The child is the daemon's own executable, so both ends always speak the same protocol. Its standard input is a socket to the daemon,
//! and its standard output is the listener. It exits when the daemon does.

use std::io::{self, BufRead, BufReader, Read};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStderr, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::process::{self, DumpableBehavior, Gid, Uid};
use rustix::thread::{self, CapabilitySet, CapabilitySets};

use crate::task;

/// The delay before a failed child is replaced.
pub const RESTART_DELAY: Duration = Duration::from_secs(1);
const NOBODY: u32 = 65534;
/// How long the child of a daemon that was just killed may keep its port.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const BIND_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Longer lines of a child's standard error are split.
const LINE_BYTES_MAX: u64 = 4096;

static HAS_COMMANDS: AtomicBool = AtomicBool::new(false);

/// Declares that this executable dispatches each [`Sandboxed::command`]. Test programs do not, so their servers run on a thread.
pub fn enable() {
    HAS_COMMANDS.store(true, Ordering::Relaxed);
}

/// Listens on `address`, without blocking in accept(2).
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let deadline = Instant::now() + PORT_RELEASE_TIMEOUT;
    loop {
        match TcpListener::bind(address) {
            Err(e) if e.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline => {
                std::thread::sleep(BIND_RETRY_DELAY);
            }
            result => return result.and_then(|listener| listener.set_nonblocking(true).map(|()| listener)),
        }
    }
}

/// A server that runs in a sandbox.
pub struct Sandboxed {
    /// The internal command that calls [`Sandboxed::main`].
    pub command: &'static str,
    /// Serves the listener's clients, with the help of the daemon at the other end of the socket.
    pub serve: fn(TcpListener, UnixStream) -> io::Result<()>,
}

/// Kills the child when it is dropped.
pub struct SandboxGuard(Option<Child>);

impl Drop for SandboxGuard {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.0.as_mut().map(|child| child.kill().and_then(|()| child.wait())) {
            tracing::warn!(%error, "cannot stop a sandboxed server");
        }
    }
}

impl Sandboxed {
    /// Starts the server. Everything that arrives on the returned socket is untrusted.
    pub fn start(&self, listener: &TcpListener) -> io::Result<(SandboxGuard, UnixStream)> {
        let (own, other) = UnixStream::pair()?;
        let listener = listener.try_clone()?;
        let serve = self.serve;

        if !HAS_COMMANDS.load(Ordering::Relaxed) {
            return task::detach(self.command, move || drop(serve(listener, other)))
                .map(|()| (SandboxGuard(None), own));
        }

        let mut command = Command::new("/proc/self/exe");
        command.arg0("plinth").arg(self.command).env_clear().current_dir("/").process_group(0);

        // With the daemon's standard error, the child would keep the terminal or pipe of a daemon that has detached.
        command.stdin(OwnedFd::from(other)).stdout(OwnedFd::from(listener)).stderr(Stdio::piped());
        let mut child = command.spawn()?;
        let errors = child.stderr.take();
        let guard = SandboxGuard(Some(child));

        let name = self.command;
        if let Some(errors) = errors {
            task::detach("sandbox-log", move || log_errors(name, errors))?;
        }
        Ok((guard, own))
    }

    /// The child's entry point. Returns its exit code.
    pub fn main(&self) -> i32 {
        let run = || {
            if process::geteuid().is_root() {
                // This directory always exists, and nothing can be created in it.
                tolerate_restriction(
                    "hide the file system",
                    process::chroot("/proc/self/fdinfo").and_then(|()| process::chdir("/")),
                )?;
            }

            drop_privileges()?;
            task::detach("daemon-watch", || {
                while poll(&mut [PollFd::new(&io::stdin(), PollFlags::RDHUP)], None) == Err(Errno::INTR) {}
                std::process::exit(0);
            })?;

            (self.serve)(
                io::stdout().as_fd().try_clone_to_owned()?.into(),
                io::stdin().as_fd().try_clone_to_owned()?.into(),
            )
        };
        i32::from(
            run()
                .inspect_err(|e| {
                    crate::service::logging::print_stderr(&format!("plinth {}: {e}", self.command));
                })
                .is_err(),
        )
    }
}

fn log_errors(command: &str, errors: ChildStderr) {
    let mut errors = BufReader::new(errors);
    let mut line = Vec::new();

    while errors.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line).is_ok_and(|bytes| bytes > 0) {
        let text = base::text::escape_unprintable(String::from_utf8_lossy(&line).trim_end()).to_string();
        tracing::warn!(command, "{text}");
        line.clear();
    }
}

/// In a container, root may lack the capability or the second user ID that a step needs.
fn tolerate_restriction(step: &str, result: rustix::io::Result<()>) -> io::Result<()> {
    if let Err(error @ (Errno::PERM | Errno::INVAL | Errno::ACCESS)) = result {
        crate::service::logging::print_stderr(&format!(
            "warning: the HTTP process cannot {step}: {error}; it still drops all capabilities"
        ));
        return Ok(());
    }
    Ok(result?)
}

/// Becomes the user nobody, and drops all capabilities permanently. The process must have only one thread.
pub fn drop_privileges() -> io::Result<()> {
    if process::geteuid().is_root() {
        let changed = thread::set_thread_groups(&[])
            .and_then(|()| thread::set_thread_gid(Gid::from_raw(NOBODY)))
            .and_then(|()| thread::set_thread_uid(Uid::from_raw(NOBODY)));
        tolerate_restriction("become the user nobody", changed)?;
    }

    let none = CapabilitySet::empty();
    thread::set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })?;
    thread::set_no_new_privs(true)?;

    // Other processes of the same user must not read the TLS key from its memory.
    Ok(process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?)
}
