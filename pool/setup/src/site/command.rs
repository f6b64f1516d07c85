//! Runs an upgrade's command on this host, so that it outlives the request, the daemon, and a reboot that it causes.

use std::fs::{self, File, TryLockError};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base::Root;
use runtime::service::program::{Program, abandon_child};
use runtime::service::{lock, notify};
use runtime::state;
use serde::{Deserialize, Serialize};

const DIRECTORY: &str = "/var/lib/plinth/upgrade";
/// The output of the latest command. The running command holds a lock on it.
pub const LOG_PATH: &str = "/var/lib/plinth/upgrade/output";
/// Has the ID of the latest run until the host reboots.
const BOOT_MARKER_PATH: &str = "/run/plinth/upgrade-run";
const OUTPUT_TAIL_BYTES: u64 = 2000;
/// Records the exit code in the file `$0`, also if a shutdown terminates the command.
const WRAPPER: &str = r#"trap : TERM HUP; file=$1; shift; "$@"; echo $? > "$file"; sync "$file""#;
/// A shell's exit code for a command that SIGTERM has ended.
const EXIT_TERMINATED: i32 = 128 + 15;

/// What has become of a run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RunStatus {
    pub is_running: bool,
    pub exit_code: Option<i32>,
    pub has_rebooted: bool,
    pub is_shutting_down: bool,
    /// The end of its output.
    pub output: String,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It is too early to say, for this reason.
    Pending(&'static str),
    Succeeded,
    Failed(String),
}

impl RunStatus {
    pub fn verdict(&self) -> Verdict {
        match self.exit_code {
            // `reboot` returns before the host goes down.
            _ if self.is_shutting_down => Verdict::Pending("the host is shutting down"),
            Some(0) => Verdict::Succeeded,
            Some(EXIT_TERMINATED) if self.has_rebooted => Verdict::Succeeded,
            Some(code) => Verdict::Failed(format!("the command has failed with exit code {code}")),
            None if self.has_rebooted => {
                Verdict::Failed("the host has crashed or was reset during the command".to_owned())
            }
            None if self.is_running => Verdict::Pending("the command is running"),
            None => Verdict::Failed("the command was killed".to_owned()),
        }
    }
}

#[derive(Serialize, Deserialize)]
struct LatestRun {
    id: String,
}

impl state::Stored for LatestRun {
    const VERSION: u32 = 1;
}

fn path(root: &Root, name: &str) -> PathBuf {
    root.join(DIRECTORY).join(name)
}

fn is_latest(root: &Root, id: &str) -> Result<bool> {
    Ok(state::read::<LatestRun>(&path(root, "run"))?.is_some_and(|run| run.id == id))
}

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn exit_code(root: &Root) -> io::Result<Option<i32>> {
    Ok(if_found(fs::read_to_string(path(root, "exit-code")))?.and_then(|text| text.trim().parse().ok()))
}

/// A service that the command has started may hold the lock for longer.
fn is_running(root: &Root) -> io::Result<bool> {
    let Some(log) = if_found(File::open(root.join(LOG_PATH)))? else { return Ok(false) };

    match log.try_lock_shared() {
        Ok(()) => Ok(false),
        Err(TryLockError::WouldBlock) => Ok(exit_code(root)?.is_none()),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Starts the command, unless the run `id` has been started before.
pub fn start(root: &Root, id: &str, command: &[String]) -> Result<()> {
    let _lock = lock::acquire(&path(root, "start.lock"))?;
    if is_latest(root, id)? {
        return Ok(());
    }
    ensure!(
        !is_running(root)?,
        "the command of an earlier upgrade is still running; its output is in {LOG_PATH}"
    );

    for old in [path(root, "exit-code"), root.join(LOG_PATH)] {
        if_found(fs::remove_file(old))?;
    }
    let log = lock::open(&root.join(LOG_PATH)).context(LOG_PATH)?;
    log.lock()?;

    let marker = root.join(BOOT_MARKER_PATH);
    marker
        .parent()
        .map_or(Ok(()), state::make_dir)
        .and_then(|()| fs::write(&marker, id))
        .context(BOOT_MARKER_PATH)?;
    state::write(&path(root, "run"), &LatestRun { id: id.to_owned() }, 0o600)?;

    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", WRAPPER, "sh"]).arg(path(root, "exit-code")).args(command);
    shell
        .env("DEBIAN_FRONTEND", "noninteractive")
        .env_remove("NOTIFY_SOCKET")
        .current_dir("/")
        .process_group(0);

    let child = shell.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn();
    abandon_child(child.context("cannot start /bin/sh")?);
    Ok(())
}

/// systemd-logind holds a reboot back until its scheduled time, and while a program delays it.
fn is_shutdown_pending(root: &Root) -> bool {
    const LOGIND: [&str; 3] =
        ["org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager"];

    let busctl = Program {
        path: Path::new("busctl"),
        arguments: &[&["get-property"], &LOGIND[..], &["PreparingForShutdown"]].concat(),
        variables: &[],
        input: "",
        limit: Duration::from_secs(5),
        output_bytes_max: 1 << 10,
    };
    let is_delayed = || busctl.run().is_ok_and(|output| output.last(100).trim() == "b true");

    root.join("/run/systemd/shutdown/scheduled").exists()
        || (notify::is_systemd_running(root) && is_delayed())
}

/// Fails if the run `id` is not the latest one.
pub fn status(root: &Root, id: &str) -> Result<RunStatus> {
    ensure!(is_latest(root, id)?, "the host has no record of the command");

    let is_running = is_running(root)?;
    let exit_code = exit_code(root)?;
    let has_rebooted = if_found(fs::read_to_string(root.join(BOOT_MARKER_PATH)))?.as_deref() != Some(id);

    let mut output = Vec::new();
    if let Some(mut log) = if_found(File::open(root.join(LOG_PATH)))? {
        log.seek(SeekFrom::Start(log.metadata()?.len().saturating_sub(OUTPUT_TAIL_BYTES)))?;
        log.take(OUTPUT_TAIL_BYTES).read_to_end(&mut output)?;
    }

    Ok(RunStatus {
        is_running,
        exit_code,
        has_rebooted,
        is_shutting_down: !is_running && (is_shutdown_pending(root) || notify::is_host_shutting_down(root)),
        output: String::from_utf8_lossy(&output).into_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finished(root: &Root, id: &str) -> RunStatus {
        let done = || status(root, id).map(|status| (!status.is_running).then_some(status));
        tool::wait_for(None, done).unwrap().unwrap()
    }

    #[test]
    fn repeated_request_runs_the_command_once_and_reports_its_failure() {
        let dir = world::TestDir::new();
        let root = dir.root();
        let count = dir.path("count");
        let command =
            ["sh", "-c", "echo >> $0; echo oops; exit 7", count.to_str().unwrap()].map(str::to_owned);

        for id in ["first", "first", "second"] {
            start(root, id, &command).unwrap();
            let status = finished(root, id);
            assert_eq!(
                (status.exit_code, status.output.as_str(), status.has_rebooted),
                (Some(7), "oops\n", false)
            );
        }
        assert_eq!(fs::read_to_string(count).unwrap(), "\n\n");

        fs::remove_file(root.join(BOOT_MARKER_PATH)).unwrap();
        assert!(finished(root, "second").has_rebooted);
    }

    #[test]
    fn only_an_orderly_reboot_counts_as_success() {
        let verdict = |exit_code, has_rebooted, is_shutting_down| {
            RunStatus { exit_code, has_rebooted, is_shutting_down, ..RunStatus::default() }.verdict()
        };

        assert!(matches!(verdict(Some(0), false, true), Verdict::Pending(_)));
        assert_eq!(verdict(Some(0), true, false), Verdict::Succeeded);
        assert_eq!(verdict(Some(EXIT_TERMINATED), true, false), Verdict::Succeeded);

        for (code, has_rebooted) in
            [(Some(EXIT_TERMINATED), false), (Some(1), true), (None, true), (None, false)]
        {
            assert!(matches!(verdict(code, has_rebooted, false), Verdict::Failed(_)));
        }
    }
}
