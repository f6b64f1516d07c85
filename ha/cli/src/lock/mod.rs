//! `plinth lock`: runs a command while this node holds a cluster lock.

pub mod lease;
mod supervisor;

use std::ffi::OsString;
use std::os::fd::AsRawFd;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Parser;
use ha_engine::locks::api::{self, GrantedLock, HeldLockRef, LockQuery, PolledLockRequest, TakeLockRequest};
use ha_engine::locks::waiter::{PollResult, Waiter};
use ha_locks::Mode;
use lease::{LeaseWatch, LockGuard};
use runtime::control::{CallError, Failure};
use supervisor::{CommandExit, InheritedPipe, SupervisedCommand};
use tool::{ExitError, SHORT_REQUEST_TIMEOUT, Terminal, arguments};

use crate::cluster::failed;

/// The exit code if the lock is held by others, or was lost.
const EXIT_BUSY: i32 = 75;
/// The exit code if the lock manager is unavailable. It is not 1, because the command could also return 1.
const EXIT_UNAVAILABLE: i32 = 69;
/// The exit code for a usage error.
const EXIT_USAGE: i32 = 2;
/// How long a node may take to join a lockspace, even if the lock timeout is shorter.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a membership change may delay grants.
const MEMBERSHIP_CHANGE_GRACE: Duration = Duration::from_secs(1);
/// How long to wait before reporting what blocks the lock. Nothing is reported if the request is only waiting for another holder.
const DELAY_REPORT_AFTER: Duration = Duration::from_secs(3);
/// How often a pending request checks whether something other than a holder is blocking it.
const DELAY_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The timeout that is sent to the daemon if the wait is unlimited. It never expires, because each request renews it.
const FOREVER_MS: u64 = 86_400_000;
/// The environment variable that holds the lock value block as text. It is unset if the value has been lost.
const ENV_LOCK_VALUE: &str = "PLINTH_LOCK_VALUE";
/// The environment variable that gives a nested `plinth lock` the PID of the enclosing one.
const ENV_LOCK_PID: &str = "PLINTH_LOCK_PID";

/// Run a command while holding a cluster lock
///
/// Exits with the command's exit code, or with 128 plus the signal number if a signal terminated it. Exits with 75 if others hold the
/// lock, or if the lock is lost, in which case the command is terminated.
#[derive(Debug, Parser)]
#[command(name = "plinth lock", version)]
struct LockArgs {
    /// Name of the resource to lock (1 to 64 bytes)
    #[arg(value_parser = name)]
    name: String,
    /// Lock mode: NL, CR, CW, PR (shared), PW or EX (exclusive)
    #[arg(short, long, default_value = "EX", value_parser = mode)]
    mode: Mode,
    /// Same as --mode PR
    #[arg(short, long, conflicts_with = "mode")]
    shared: bool,
    /// Same as --mode EX
    #[arg(short = 'x', visible_short_alias = 'e', long, conflicts_with_all = ["mode", "shared"])]
    exclusive: bool,
    /// Lockspace to use; locks in different lockspaces never conflict
    #[arg(short, long, default_value = "plinth", value_parser = lockspace)]
    lockspace: String,
    /// Maximum time to wait for other holders; 0 does not wait (default: no limit)
    #[arg(short, long, visible_short_alias = 'w', value_name = "SECONDS", value_parser = seconds)]
    timeout: Option<Duration>,
    /// Do not wait for other holders
    #[arg(short, long, conflicts_with = "timeout")]
    nonblock: bool,
    /// Exit code to use if others hold the lock
    #[arg(short = 'E', long, value_name = "CODE", default_value_t = EXIT_BUSY, value_parser = clap::value_parser!(i32).range(0..=255))]
    conflict_exit_code: i32,
    /// Value that later holders receive in PLINTH_LOCK_VALUE if the command succeeds (up to 32 bytes; requires mode PW or EX)
    #[arg(long, value_name = "TEXT")]
    set_value: Option<String>,
    /// Command to run, with its arguments
    #[arg(required = true, last = true, num_args = 1..)]
    command: Vec<String>,
}

fn mode(word: &str) -> anyhow::Result<Mode> {
    let has_name = |mode: &Mode| mode.name().eq_ignore_ascii_case(word);
    Mode::ALL.into_iter().find(has_name).context("expected NL, CR, CW, PR, PW or EX")
}

fn unavailable(reason: &impl ToString) -> ExitError {
    ExitError::new(EXIT_UNAVAILABLE, reason.to_string())
}

pub(crate) fn name(word: &str) -> anyhow::Result<String> {
    validate_name(word, ha_locks::NAME_BYTES_MAX)
}

fn lockspace(word: &str) -> anyhow::Result<String> {
    validate_name(word, ha_locks::LOCKSPACE_BYTES_MAX)
}

/// Validates a name. It must be UTF-8, because lossy conversion could map two different names to the same lock.
fn validate_name(word: &str, max_bytes: usize) -> anyhow::Result<String> {
    ensure!(!word.contains(char::REPLACEMENT_CHARACTER), "the name must be valid UTF-8");
    ensure!(
        (1..=max_bytes).contains(&word.len()),
        "the name is {} bytes long; expected 1 to {max_bytes}",
        word.len()
    );

    Ok(word.into())
}

fn seconds(word: &str) -> anyhow::Result<Duration> {
    let number = word.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    number.context("expected a non-negative number of seconds")
}

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let arguments: LockArgs = match arguments(args, t) {
        Ok(arguments) => arguments,
        Err(code) => return code,
    };

    let result = run_under_lock(&arguments, t);
    t.finish("plinth lock", result)
}

impl LockArgs {
    fn mode(&self) -> Mode {
        if self.shared { Mode::Pr } else { self.mode }
    }

    fn check(&self) -> Result<(), ExitError> {
        let Some(value) = &self.set_value else { return Ok(()) };
        if value.len() > ha_locks::VALUE_BYTES {
            return Err(ExitError::new(
                EXIT_USAGE,
                format!("--set-value accepts up to {} bytes", ha_locks::VALUE_BYTES),
            ));
        }

        if !self.mode().writes() {
            return Err(ExitError::new(
                EXIT_USAGE,
                format!("--set-value requires mode PW or EX, not {}", self.mode().name()),
            ));
        }

        Ok(())
    }

    /// The remaining time to wait for other holders, in milliseconds.
    fn remaining_wait_ms(&self, since: Instant) -> u64 {
        let timeout = if self.nonblock { Some(Duration::ZERO) } else { self.timeout };
        let left = timeout.map(|timeout| timeout.saturating_sub(since.elapsed()).as_millis());
        left.map_or(FOREVER_MS, |left| u64::try_from(left).map_or(FOREVER_MS, |left| left.min(FOREVER_MS)))
    }

    /// Describes what blocks all grants, such as pending fencing. Other holders do not count.
    fn describe_blocker(&self, t: &Terminal<'_>) -> Option<String> {
        let query = LockQuery { lockspace: self.lockspace.clone(), name: self.name.clone() };
        let contention =
            tool::request::<api::ExplainContention>(&t.root, &query, SHORT_REQUEST_TIMEOUT).ok()?;
        Some(format!("lock {} is blocked pending {}", self.name, contention.blockers.first()?))
    }

    fn to_exit_error(&self, e: &CallError, t: &Terminal<'_>) -> ExitError {
        match e {
            CallError::Refused(Failure { kind, message, .. }) if *kind == Failure::BUSY => ExitError::new(
                self.conflict_exit_code,
                self.describe_blocker(t).unwrap_or_else(|| message.clone()),
            ),
            CallError::Refused(Failure { kind, message, .. }) if *kind == api::DEADLOCK => {
                ExitError::new(self.conflict_exit_code, message.clone())
            }
            other => {
                let error = failed(other);
                if error.code == 1 { unavailable(&error.message) } else { error }
            }
        }
    }

    /// Waits for the lock and acquires it.
    fn acquire(&self, pipes: [i32; 2], t: &mut Terminal<'_>) -> Result<GrantedLock, ExitError> {
        let started = Instant::now();
        let mut waiter = Waiter::default();
        let mut is_reported = false;
        let mut next_check = DELAY_REPORT_AFTER;
        let enclosing_pid = t.variable(ENV_LOCK_PID).and_then(|pid| pid.parse().ok());

        loop {
            let lockspace = self.lockspace.clone();
            let name = self.name.clone();
            let mode = self.mode();
            let timeout_ms = self.remaining_wait_ms(started);
            let pid = std::process::id();
            let take_request = TakeLockRequest { lockspace, name, mode, timeout_ms, pid };

            let request = PolledLockRequest {
                request: take_request,
                pipes,
                enclosing_pid,
                writes: self.set_value.is_some(),
            };

            let (reason, limit) =
                match waiter.poll(&t.root, &request).map_err(|e| self.to_exit_error(&e, t))? {
                    PollResult::Granted(held) => return Ok(held),
                    PollResult::Pending if is_reported || started.elapsed() < next_check => continue,
                    PollResult::Pending => {
                        next_check = started.elapsed() + DELAY_POLL_INTERVAL;
                        let Some(reason) = self.describe_blocker(t) else { continue };
                        // The daemon enforces the timeout of a pending request.
                        (reason, Duration::MAX)
                    }
                    PollResult::Joining(reason) => (reason, JOIN_TIMEOUT),
                    PollResult::Suspended(reason) => (reason, MEMBERSHIP_CHANGE_GRACE),
                };

            if self.remaining_wait_ms(started) == 0 && started.elapsed() >= limit {
                return Err(ExitError::new(EXIT_BUSY, reason));
            }

            if !is_reported && started.elapsed() >= DELAY_REPORT_AFTER {
                t.print_stderr(&format!("plinth lock: {reason}; still waiting\n"));
                is_reported = true;
            }
        }
    }
}

/// Returns the command's arguments as originally given, because they may not be UTF-8.
fn original_args(command: &[String]) -> Vec<OsString> {
    let all: Vec<OsString> = std::env::args_os().collect();
    let given = all.split_at(all.len().saturating_sub(command.len())).1;
    let is_same = given.iter().map(|word| word.to_string_lossy()).eq(command.iter().map(String::as_str));
    if is_same { given.to_vec() } else { command.iter().map(OsString::from).collect() }
}

/// Sets an environment variable of the command to the lock value block, which the last holder stored.
fn export_value_block(name: &str, held: &GrantedLock, command: &mut Command, t: &mut Terminal<'_>) {
    let text =
        held.value.as_ref().map(|value| String::from_utf8_lossy(value).trim_end_matches('\0').to_owned());
    match text {
        Some(text) if !(held.is_value_invalid && text.is_empty()) => {
            if held.is_value_invalid {
                t.print_stderr(&format!("plinth lock: {name}: {ENV_LOCK_VALUE} may be stale: a holder that could write it did not exit cleanly\n"));
            }
            command.env(ENV_LOCK_VALUE, text);
        }
        _ => drop(command.env_remove(ENV_LOCK_VALUE)),
    }
}

fn run_under_lock(args: &LockArgs, t: &mut Terminal<'_>) -> Result<i32, ExitError> {
    args.check()?;

    // The lock is held as long as either pipe is open for writing. Only this process holds the private pipe. The command's processes
    // inherit the second pipe, so they also keep the lock held, as with flock(1).
    let private_pipe = std::io::pipe().map_err(|e| unavailable(&e))?;
    let inherited = InheritedPipe::new().map_err(|e| unavailable(&e))?;
    let held = args.acquire([private_pipe.0.as_raw_fd(), inherited.reader.as_raw_fd()], t)?;
    let lease = LeaseWatch::after_takeover(&t.root).map_err(|e| args.to_exit_error(&e, t))?;
    let guard = lease.map(|lease| lease.start_guard(&t.root, &inherited.reader)).transpose();
    let guard = guard.map_err(|e| unavailable(&format!("cannot start the lock's guard: {e}")))?;

    let argv = original_args(&args.command);
    let mut command = Command::new(&argv[0]);

    command.args(&argv[1..]).env(ENV_LOCK_PID, std::process::id().to_string());
    export_value_block(&args.name, &held, &mut command, t);

    let _ = t.out.flush();
    let lock_ref = HeldLockRef { lockspace: args.lockspace.clone(), lock: held.lock, value: None };
    let running = match SupervisedCommand::start(&mut command, &t.root, &lock_ref, lease, inherited) {
        Ok(running) => running,
        Err(e) => {
            // Ignore errors, because the lock is released anyway when this process exits.
            let _ = tool::request::<api::Unlock>(&t.root, &lock_ref, SHORT_REQUEST_TIMEOUT);
            let code = if e.kind() == std::io::ErrorKind::NotFound { 127 } else { 126 };
            return Err(ExitError::new(code, format!("{}: {e}", args.command[0])));
        }
    };

    let Some(CommandExit { code, has_descendants }) = running.wait().map_err(|e| unavailable(&e))? else {
        return Err(ExitError::new(
            EXIT_BUSY,
            format!("lock {} was lost, so {} was terminated", args.name, args.command[0]),
        ));
    };

    if has_descendants {
        // Descendants of the command still hold the pipe, and therefore the lock.
        if args.set_value.is_some() {
            t.print_stderr(
                "plinth lock: the value was not stored: processes that the command started are still running and hold the lock\n",
            );
        }
        return Ok(code);
    }

    guard.into_iter().for_each(LockGuard::stop);

    let value = args.set_value.as_ref().filter(|_| code == 0).map(|value| value.clone().into_bytes());
    let lost = |e: CallError| {
        ExitError::new(
            EXIT_BUSY,
            format!("lock {} was lost before {} exited: {e}", args.name, args.command[0]),
        )
    };

    tool::request::<api::Unlock>(&t.root, &HeldLockRef { value, ..lock_ref }, SHORT_REQUEST_TIMEOUT)
        .map_err(lost)?;
    Ok(code)
}

#[cfg(test)]
mod tests {
    use base::Root;

    use super::*;

    fn run_lock(arguments: &[&str]) -> (i32, String) {
        let args: Vec<String> =
            ["plinth lock"].iter().chain(arguments).map(|&word| word.to_owned()).collect();
        let (code, _, text) = Terminal::capture(&Root::new("/nowhere"), "", |t| run(&args, t));
        (code, text)
    }

    #[test]
    fn invalid_arguments_are_rejected_before_locking() {
        for (arguments, expected) in [
            (
                &["-m", "PR", "--set-value", "x", "a", "--", "true"][..],
                "--set-value requires mode PW or EX, not PR",
            ),
            (&["--set-value", &"x".repeat(33), "a", "--", "true"], "up to 32 bytes"),
            (&["-s", "--set-value", "x", "a", "--", "true"], "--set-value requires mode PW or EX, not PR"),
            (&["-sx", "a", "--", "true"], "cannot be used with"),
            (&["-t", "nan", "a", "--", "true"], "expected a non-negative number of seconds"),
            (&["-n", "-w", "1", "a", "--", "true"], "cannot be used with"),
            (&["a\u{fffd}", "--", "true"], "UTF-8"),
            (&["", "--", "true"], "is 0 bytes long; expected 1 to 64"),
            (&[&"x".repeat(65), "--", "true"], "is 65 bytes long; expected 1 to 64"),
            (&["-l", "", "a", "--", "true"], "is 0 bytes long; expected 1 to 64"),
            (&["a"], "<COMMAND>"),
        ] {
            let (code, text) = run_lock(arguments);
            assert!(code == EXIT_USAGE && text.contains(expected), "{arguments:?}: {code}: {text}");
        }

        let (code, text) = run_lock(&["a", "--", "true"]);
        assert!(code == 20 && text.contains("plinthd"), "{code}: {text}");
    }

    #[test]
    fn remaining_timeout_follows_wait_options() {
        let parse = |arguments: &[&str]| {
            let all = [&["plinth lock"], arguments, &["a", "--", "true"]].concat();
            LockArgs::try_parse_from(all).unwrap()
        };

        let now = Instant::now();
        assert_eq!(parse(&[]).remaining_wait_ms(now), FOREVER_MS);
        assert_eq!(
            [parse(&["-n"]).remaining_wait_ms(now), parse(&["-t", "0"]).remaining_wait_ms(now)],
            [0, 0]
        );
        assert!((1..=9000).contains(&parse(&["-w", "9"]).remaining_wait_ms(now)));
    }
}
