//! Runs one case in a child process with its own namespaces, and enforces its timeout.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use runtime::service::program::wait_while;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use super::{CASE_VARIABLE, logs_of};
use crate::interrupt;

/// How long a case may take to thaw file systems and detach loop devices after SIGTERM. Namespaces do not clean those up.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs the case `name`. If `captures` is set, the case's output is captured and included in any error. Otherwise, the case writes to
/// this process's stdout and stderr.
pub(super) fn run(name: &str, timeout: Duration, captures: bool) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "this test creates namespaces and mounts: run it as root");
    ensure!(!interrupt::is_requested(), "interrupted");
    let logs = logs_of(name);
    if logs.exists() {
        fs::remove_dir_all(&logs).with_context(|| format!("cannot remove {}", logs.display()))?;
    }
    fs::create_dir_all(&logs).with_context(|| format!("cannot create {}", logs.display()))?;
    // The name is short because paths of Unix sockets are limited to 108 bytes.
    let scratch = tempfile::Builder::new().prefix("pt").tempdir()?;
    fs::set_permissions(scratch.path(), Permissions::from_mode(0o1777))?;

    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "unshare", "--mount", "--ipc", "--uts", "--pid", "--mount-proc"]);
    command.args(["--kill-child", "sh", "-ec", include_str!("isolate.sh"), "sh"]);
    command.arg(std::env::temp_dir()).arg(std::env::current_exe()?).args(std::env::args_os().skip(1));
    command.env(CASE_VARIABLE, name).env("TMPDIR", scratch.path()).stdin(Stdio::null()).process_group(0);
    let output = logs.join("output.log");
    if captures {
        let file = File::create(&output).with_context(|| format!("cannot create {}", output.display()))?;
        command.stdout(file.try_clone()?).stderr(file);
    }
    let mut child = command.spawn().context("cannot start setpriv; install util-linux")?;
    let failure = match wait(&mut child, timeout)? {
        Some(status) if status.success() => {
            return scratch.close().context("cannot remove the test's temporary directory");
        }
        Some(status) => status.to_string(),
        None if interrupt::is_requested() => "interrupted".to_owned(),
        None => format!("timed out after {} s", timeout.as_secs()),
    };
    let output = if captures { fs::read(&output)? } else { Vec::new() };
    bail!("{}{failure}; logs are in {}", String::from_utf8_lossy(&output), logs.display())
}

/// Returns `None` if the child had to be terminated.
fn wait(child: &mut Child, timeout: Duration) -> Result<Option<ExitStatus>> {
    let status = wait_while(child, Instant::now() + timeout, || !interrupt::is_requested())?;
    if status.is_none() {
        // Send SIGTERM only to the case, because its daemons must still run while it unmounts file systems and detaches loop
        // devices.
        let is_cleaning_up = case_process(child).is_some_and(|case| kill_process(case, Signal::TERM).is_ok());
        if wait_while(child, Instant::now() + CLEANUP_TIMEOUT, || is_cleaning_up)?.is_none() {
            kill_process_group(Pid::from_child(child), Signal::KILL)?;
            child.wait()?;
        }
    }

    Ok(status)
}

/// The process that runs the case, once it has started. It is the first child of `isolate.sh`, which is the child of `unshare`.
fn case_process(unshare: &Child) -> Option<Pid> {
    let first_child = |pid: u32| {
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).ok()?;
        children.split(' ').next()?.parse::<u32>().ok()
    };

    let case = first_child(first_child(unshare.id())?)?;
    let is_this_program = fs::read_link(format!("/proc/{case}/exe")).ok()? == std::env::current_exe().ok()?;
    Pid::from_raw(case.cast_signed()).filter(|_| is_this_program)
}
