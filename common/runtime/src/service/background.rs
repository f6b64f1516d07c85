//! Starts a daemon in the foreground or in the background.
//!
//! Once it is ready, a background daemon holds none of its caller's descriptors. A reader of the caller's output sees end of
//! file, and a lock that the caller held becomes available.

use std::ffi::{CString, OsString};
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rustix::fs::Mode;

use crate::service::{logging, notify};
use crate::task;

/// The environment variable that tells a daemon that it runs in the background. Its value is the daemon's name.
const BACKGROUND_VARIABLE: &str = "PLINTH_BACKGROUND";
/// What the background daemon writes on its standard output when it is ready.
const READY: &[u8] = b"ready\n";
/// How long the foreground process waits for the daemon to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// The options for starting a daemon.
#[derive(Clone, Copy, Debug)]
pub struct StartOptions<'a> {
    /// The command name, which is the program's first argument.
    pub name: &'a str,
    /// The remaining arguments, which are passed to the background daemon.
    pub arguments: &'a [OsString],
    /// Stay in the foreground.
    pub foreground: bool,
    /// Log debug messages.
    pub debug: bool,
}

/// A daemon that is starting.
#[derive(Debug)]
pub struct StartingDaemon {
    in_background: bool,
}

impl StartingDaemon {
    /// Tells the daemon's parent and supervisor that it is ready.
    pub fn ready(&self) {
        if self.in_background {
            let mut out = io::stdout();

            // The daemon keeps running even if its parent has exited.
            let _ = out.write_all(READY).and_then(|()| out.flush());
            logging::stop_logging_to_caller();

            if let Err(e) = redirect_output_to_null() {
                tracing::error!(error = %e, "cannot detach from the caller's standard output and standard error");
            }
        }
        notify::ready();
    }
}

/// Runs `body` as a daemon, or starts a daemon in the background. Returns when the daemon has exited, or when the background
/// daemon is ready.
pub fn run(options: StartOptions<'_>, body: impl FnOnce(&StartingDaemon) -> Result<()>) -> Result<()> {
    let in_background = std::env::var_os(BACKGROUND_VARIABLE).is_some_and(|name| name == options.name);
    if !options.foreground && !in_background {
        return spawn_in_background(options);
    }

    crate::service::panics::install();

    // Set the process name for pidof, pkill and ps. By default, the kernel uses the executable's file name.
    if let Err(e) =
        CString::new(options.name).map_err(io::Error::from).and_then(|n| Ok(rustix::thread::set_name(&n)?))
    {
        eprintln!("{}: cannot set the process name: {e}", options.name);
    }

    if in_background {
        // This fails only if the process already leads a group, and then it needs no new session.
        let _ = rustix::process::setsid();
        logging::init_daemon_logging(options.name, options.debug);
    } else {
        logging::start(options.debug);
    }

    tighten_umask();
    raise_file_limit();

    let result = body(&StartingDaemon { in_background });
    if in_background && let Err(e) = &result {
        logging::log_fatal_error(e);
    }

    logging::flush();
    result
}

fn redirect_output_to_null() -> io::Result<()> {
    let null = std::fs::OpenOptions::new().write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdout(&null)?;
    rustix::stdio::dup2_stderr(&null)?;
    Ok(())
}

/// Tightens the umask, so that only the owner can write to the daemon's files and directories.
fn tighten_umask() {
    let others = Mode::WGRP | Mode::WOTH;
    let before = rustix::process::umask(others);
    rustix::process::umask(before | others);
}

/// Prevents the daemon from inheriting the caller's descriptors, such as a script's lock.
#[allow(unsafe_code)]
fn cloexec_inherited_fds() {
    // SAFETY: this only marks descriptors close-on-exec, and closes none. Kernels before Linux 5.11 do not support the call. On those
    // kernels, the daemon inherits the descriptors.
    unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) };
}

/// Starts the same program in a new session, and waits until it is ready or has failed.
fn spawn_in_background(options: StartOptions<'_>) -> Result<()> {
    let program = std::env::current_exe().context("cannot find the path of this executable")?;
    cloexec_inherited_fds();

    // Pass the daemon's name as the first argument, because the executable may be a copy or link that is named after another command.
    let mut child = Command::new(program)
        .arg0(options.name)
        .args(options.arguments)
        .env(BACKGROUND_VARIABLE, options.name)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .context("cannot start the daemon")?;

    let Some(mut out) = child.stdout.take() else { bail!("the daemon has no standard output") };
    let (sender, receiver) = sync_channel(1);
    let read_ready = move || {
        let mut received = [0; READY.len()];
        let _ = sender.send(io::Read::read_exact(&mut out, &mut received).map(|()| received));
    };

    task::detach("daemon-ready", read_ready).context("cannot wait for the daemon")?;
    match receiver.recv_timeout(READY_TIMEOUT) {
        Ok(Ok(received)) if received == *READY => Ok(()),
        Ok(_) => {
            let status = child.wait().context("cannot wait for the daemon")?;
            bail!("the daemon exited during startup ({status})")
        }
        Err(_) => bail!("the daemon was not ready within {} s", READY_TIMEOUT.as_secs()),
    }
}

/// Raises the descriptor limit, because every connection and every backing store needs one.
fn raise_file_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};

    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;

    if let Err(e) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(error = %e, "cannot raise the open file limit");
    }
}
