//! Runs `plinth` on other hosts through root's ssh. Commands use it for hosts that the administration channel does not
//! reach.
//!
//! The remote shell parses the command line, so that line has only validated words. Files, keys and other input travel on standard
//! input and standard output.

use std::fs::File;
use std::io;
use std::process::{Child, Command};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Instant;

use runtime::service::program::{scratch, wait_while};
use serde::de::DeserializeOwned;
use tool::Terminal;

use crate::program::last_line;

/// The environment variable that names a program, with options, to use instead of ssh. The host and the command are appended to its
/// arguments.
const ENV_SSH: &str = "PLINTH_SSH";
const DEFAULT_COMMAND: &str = "ssh -l root -o ConnectTimeout=10 -o ServerAliveInterval=10";
/// The default for commands that send no key or file. It leaves the user and the host key policy to ssh's configuration.
const PLAIN_COMMAND: &str = "ssh -o BatchMode=yes -o ConnectTimeout=10 -o ServerAliveInterval=10";
const HOST_BYTES_MAX: usize = 255;
/// ssh's exit code if it cannot connect or log in.
const EXIT_SSH_FAILED: i32 = 255;
/// The shell's exit code if a command does not exist.
const EXIT_NOT_FOUND: i32 = 127;
/// The exit code of `plinth` for a command that it does not have.
const EXIT_UNKNOWN_COMMAND: i32 = 2;

/// Whether ssh may ask the user for a password, or to confirm a new host key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prompts {
    /// For commands that contact one host at a time.
    Allowed,
    /// For commands that contact several hosts concurrently.
    Forbidden,
}

/// Why a remote command failed.
#[derive(Debug, thiserror::Error)]
pub enum SshError {
    /// ssh or the remote shell could mistake this host name for an option or for several words.
    #[error("invalid host {0:?}: expected a host name or an address")]
    InvalidHost(String),
    /// The remote shell would interpret this argument.
    #[error("cannot pass the argument {0:?} to another host")]
    InvalidArgument(String),
    /// The local program could not be run.
    #[error("cannot run {0}: {1}")]
    Io(String, io::Error),
    /// ssh could not connect or log in, and this host has no other credential.
    #[error(
        "cannot log in to {host} as root: {reason}\n  To join it without ssh, run `{invite}`. To set up ssh \
         instead, run these commands as root on this host:\n    \
         [ -e ~/.ssh/id_ed25519 ] || ssh-keygen -t ed25519 -N '' -f ~/.ssh/id_ed25519\n    \
         ssh-copy-id -i ~/.ssh/id_ed25519 root@{host}\n  Before you accept the host key, compare it with the output of \
         `ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub` on {host}.",
        invite = base::shell_command!("plinth cluster invite {}", .host)
    )]
    Unreachable {
        /// The remote host.
        host: String,
        /// ssh's message.
        reason: String,
    },
    /// The administration channel has failed, and so has ssh if it was worth trying.
    #[error(
        "{host} is unreachable: {reason}\n  Check that it is up and runs plinthd, and that its firewall is open. If it is new or was \
         reinstalled, run `{invite}`.",
        invite = base::shell_command!("plinth cluster invite {}", .host)
    )]
    ChannelFailed {
        /// The remote host.
        host: String,
        /// Why the channel has failed.
        reason: String,
    },
    /// The host has no `plinth`, or a release that lacks the command.
    #[error("{reason}; install this release of Plinth on {host}")]
    NotInstalled {
        /// The remote host.
        host: String,
        /// The remote shell's message.
        reason: String,
    },
    /// The command has not finished in time. It may continue on the other host.
    #[error("waiting timeout")]
    TimedOut,
    /// The command ran and failed with this message.
    #[error("{0}")]
    Failed(String),
    /// The reply cannot be parsed. It is not quoted, because it may contain a key.
    #[error("invalid reply from {0}; check that it has the same release of Plinth as this host")]
    InvalidReply(String),
}

/// Checks that `host` is a plain host name or address.
pub fn check_host(host: &str) -> Result<(), SshError> {
    let is_valid = host.len() <= HOST_BYTES_MAX
        && host.starts_with(|c: char| c.is_ascii_alphanumeric() || c == ':')
        && host.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:%".contains(c));
    if is_valid { Ok(()) } else { Err(SshError::InvalidHost(host.into())) }
}

/// The command that reaches other hosts.
#[derive(Clone, Debug)]
pub struct Ssh {
    program: String,
    options: Vec<String>,
}

impl Ssh {
    /// Uses `command`, or else `PLINTH_SSH`, or else ssh with host key verification.
    pub fn new(t: &Terminal<'_>, command: Option<&str>, prompts: Prompts) -> Ssh {
        let default = match prompts {
            Prompts::Allowed => format!("{DEFAULT_COMMAND} -o StrictHostKeyChecking=ask"),
            Prompts::Forbidden => format!("{DEFAULT_COMMAND} -o StrictHostKeyChecking=yes -o BatchMode=yes"),
        };
        Ssh::with_default(t, command, &default)
    }

    /// Uses `PLINTH_SSH`, or else ssh as it is configured. Only for requests that contain no key or file.
    pub fn plain(t: &Terminal<'_>) -> Ssh {
        Ssh::with_default(t, None, PLAIN_COMMAND)
    }

    fn with_default(t: &Terminal<'_>, command: Option<&str>, default: &str) -> Ssh {
        let custom =
            [command, t.variable(ENV_SSH)].into_iter().flatten().find(|line| !line.trim().is_empty());
        let mut words = custom.unwrap_or(default).split_whitespace().map(str::to_owned);
        Ssh { program: words.next().unwrap_or_default(), options: words.collect() }
    }

    /// Starts `plinth` with `args` on `host`.
    pub fn spawn(&self, host: &str, args: &[&str], input: &str) -> Result<RemoteCommand, SshError> {
        check_host(host)?;
        let is_plain =
            |arg: &str| !arg.is_empty() && arg.chars().all(|c| c.is_ascii_alphanumeric() || "-=".contains(c));
        if let Some(arg) = args.iter().find(|arg| !is_plain(arg)) {
            return Err(SshError::InvalidArgument((*arg).into()));
        }

        let spawn = || {
            let out = scratch("")?;
            let err = scratch("")?;
            let mut command = Command::new(&self.program);
            command.args(&self.options).args([host, "plinth"]).args(args);

            let child =
                command.stdin(scratch(input)?).stdout(out.try_clone()?).stderr(err.try_clone()?).spawn()?;
            Ok(SshProcess { program: self.program.clone(), host: host.into(), child, out, err })
        };

        let process = spawn().map_err(|error: io::Error| match error.kind() {
            io::ErrorKind::NotFound => SshError::Unreachable {
                host: host.into(),
                reason: format!("{} is not installed", self.program),
            },
            _ => SshError::Io(self.program.clone(), error),
        })?;
        Ok(RemoteCommand { host: host.into(), state: CommandState::Ssh(process) })
    }
}

/// A command that is running on another host. It does not implement `Debug`, because its reply may contain a key.
pub struct RemoteCommand {
    host: String,
    state: CommandState,
}

enum CommandState {
    Ssh(SshProcess),
    Thread(Receiver<Result<String, SshError>>),
    Finished(String),
}

impl RemoteCommand {
    /// Runs `exchange`, which returns the output of a command on `host`, on its own thread.
    pub(crate) fn on_thread(
        host: &str,
        exchange: impl FnOnce() -> Result<String, SshError> + Send + 'static,
    ) -> Result<RemoteCommand, SshError> {
        let (sender, receiver) = mpsc::channel();
        // The send fails only if the caller has stopped waiting.
        runtime::task::detach("host-request", move || drop(sender.send(exchange())))
            .map_err(|error| SshError::Io("a thread".into(), error))?;

        Ok(RemoteCommand { host: host.into(), state: CommandState::Thread(receiver) })
    }

    /// Waits for the command, and stops waiting if it is still running at `deadline`.
    pub fn finish_by(self, deadline: Instant) -> Result<RemoteCommand, SshError> {
        let state = match self.state {
            CommandState::Ssh(process) => CommandState::Ssh(process.finish_by(deadline)?),
            CommandState::Thread(receiver) => {
                match receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                    Ok(output) => CommandState::Finished(output?),
                    Err(RecvTimeoutError::Timeout) => return Err(SshError::TimedOut),
                    Err(RecvTimeoutError::Disconnected) => return Err(SshError::InvalidReply(self.host)),
                }
            }
            finished @ CommandState::Finished(_) => finished,
        };

        Ok(RemoteCommand { host: self.host, state })
    }

    /// Waits for the command, and returns the last line of its output.
    pub(crate) fn output(self) -> Result<String, SshError> {
        match self.state {
            CommandState::Ssh(process) => process.output(),
            CommandState::Thread(receiver) => {
                receiver.recv().map_err(|_| SshError::InvalidReply(self.host))?
            }
            CommandState::Finished(output) => Ok(output),
        }
    }

    /// Waits for the command, and parses the JSON on the last line of its output.
    pub fn reply<R: DeserializeOwned>(self) -> Result<R, SshError> {
        let host = self.host.clone();
        serde_json::from_str(&self.output()?).map_err(|_| SshError::InvalidReply(host))
    }
}

struct SshProcess {
    program: String,
    host: String,
    child: Child,
    out: File,
    err: File,
}

impl SshProcess {
    /// Waits for the command, and disconnects if it is still running at `deadline`.
    fn finish_by(mut self, deadline: Instant) -> Result<SshProcess, SshError> {
        let failed = |error| SshError::Io(self.program.clone(), error);
        if wait_while(&mut self.child, deadline, || true).map_err(failed)?.is_some() {
            return Ok(self);
        }

        self.child.kill().and_then(|()| self.child.wait()).map_err(failed)?;
        Err(SshError::TimedOut)
    }

    /// Waits for the command, and returns the last line of its output. The remote shell's startup files may print other lines first.
    fn output(mut self) -> Result<String, SshError> {
        let mut wait = || Ok((self.child.wait()?, last_line(&self.out)?, last_line(&self.err)?));
        let (status, out, err) = wait().map_err(|error| SshError::Io(self.program, error))?;
        if status.success() {
            return Ok(out);
        }

        // A JSON reply may contain a key, so it never becomes a message.
        let message = [err, out].into_iter().find(|line| !line.is_empty() && !line.contains('{'));
        let host = self.host;
        let reason = message.unwrap_or_else(|| status.to_string());
        Err(match status.code() {
            Some(EXIT_SSH_FAILED) => SshError::Unreachable { host, reason },
            Some(EXIT_NOT_FOUND | EXIT_UNKNOWN_COMMAND) => SshError::NotInstalled { host, reason },
            _ => SshError::Failed(reason),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ssh(command: Option<&str>, prompts: Prompts) -> Ssh {
        let mut ssh = None;
        Terminal::capture(&base::Root::new("/nonexistent"), "", |t| {
            ssh = Some(Ssh::new(t, command, prompts));
            0
        });
        ssh.unwrap()
    }

    #[test]
    fn default_command_verifies_host_keys() {
        for (prompts, setting) in [(Prompts::Forbidden, "yes"), (Prompts::Allowed, "ask")] {
            let ssh = ssh(Some(" "), prompts);
            assert_eq!(ssh.program, "ssh");
            assert!(ssh.options.contains(&format!("StrictHostKeyChecking={setting}")), "{ssh:?}");
        }
    }

    #[test]
    fn starting_and_stopping_nodes_follows_the_ssh_configuration() {
        Terminal::capture(&base::Root::new("/nonexistent"), "", |t| {
            let options = Ssh::plain(t).options.join(" ");
            assert_eq!(options, "-o BatchMode=yes -o ConnectTimeout=10 -o ServerAliveInterval=10");
            0
        });
    }

    #[test]
    fn options_and_shell_words_are_rejected_before_anything_runs() {
        let ssh = ssh(Some("true"), Prompts::Forbidden);
        for host in ["", "-v", "a b", "a;b", "user@a", "a\n", "$a", "%a"] {
            assert!(matches!(ssh.spawn(host, &[], ""), Err(SshError::InvalidHost(_))), "{host}");
        }

        assert!(matches!(ssh.spawn("a", &["x y"], ""), Err(SshError::InvalidArgument(_))));
        for host in ["n-1.example", "fe80::1%eth0", "::1"] {
            ssh.spawn(host, &["host-request"], "").unwrap().output().unwrap();
        }
    }

    #[test]
    fn command_is_abandoned_at_its_deadline() {
        let ssh = Ssh { program: "sh".into(), options: vec!["-c".into(), "exec sleep 600".into()] };
        let command = ssh.spawn("a", &[], "").unwrap();

        assert!(matches!(command.finish_by(Instant::now()), Err(SshError::TimedOut)));
    }

    #[test]
    fn errors_give_advice_and_never_quote_a_reply() {
        let dir = world::TestDir::new();
        let error = |script: &str| {
            let command = format!("sh {}", dir.write_file("ssh", script).display());
            ssh(Some(&command), Prompts::Forbidden)
                .spawn("n2", &[], "")
                .unwrap()
                .reply::<u8>()
                .unwrap_err()
                .to_string()
        };

        let denied = error("echo Permission denied >&2; exit 255");
        assert!(
            denied.contains("Permission denied")
                && denied.contains("plinth cluster invite n2")
                && denied.contains("ssh-copy-id -i ~/.ssh/id_ed25519 root@n2")
        );
        assert!(error("exit 127").contains("install this release of Plinth on n2"));

        for code in [0, 1, 255] {
            assert!(!error(&format!("echo '{{\"key\":\"secret\"}}'; exit {code}")).contains("secret"));
        }
    }
}
