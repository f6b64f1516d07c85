//! Freezes a file system from a helper process, so that it is thawed even if the backup command is killed.
//!
//! The helper prints a line once the file system is frozen. It thaws the file system when its standard input closes or after
//! [`FREEZE_TIMEOUT`], whichever comes first. It exits with 0 only if the input closed first.

use std::ffi::OsString;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base::Root;
use gfs2_engine::api::{AdminCommand, AdminRequest, Administer, DeviceNumber};
use runtime::task;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::source::{GFS2, SourceFileSystem, device_number};
use crate::sys;

/// The command name under which the binary runs [`main`].
pub const COMMAND: &str = "freeze-helper";
/// The maximum duration of a freeze. For GFS2, the node daemon enforces the same limit, in case the helper is killed too.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(10);

/// A file system that is frozen until this is dropped.
pub(crate) struct FreezeGuard(Child);

impl FreezeGuard {
    pub fn new(root: &Root, source_fs: &SourceFileSystem) -> Result<FreezeGuard> {
        let mut command = Command::new("/proc/self/exe");
        command
            .args([
                COMMAND,
                &source_fs.kind,
                &source_fs.number.0.to_string(),
                &source_fs.number.1.to_string(),
            ])
            .arg(&source_fs.mount_point);

        command.env(base::root::ROOT_VARIABLE, root.dir()).process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());

        let mut frozen = FreezeGuard(command.spawn().context("cannot start the freeze helper")?);
        let output = frozen.0.stdout.as_mut().map(|out| BufReader::new(out).read_line(&mut String::new()));
        if !matches!(output, Some(Ok(1..))) {
            frozen.thaw()?;
            bail!("cannot freeze {}", source_fs.mount_point.display());
        }

        Ok(frozen)
    }

    /// Thaws the file system. Fails if it did not stay frozen until now.
    pub fn thaw(mut self) -> Result<()> {
        drop(self.0.stdin.take());
        let mut output = String::new();
        self.0.stderr.take().map(|mut err| err.read_to_string(&mut output)).transpose()?;

        let status = self.0.wait()?;
        ensure!(
            status.success() || !output.is_empty(),
            "the freeze helper exited unexpectedly ({status}); run `fsfreeze -u` to thaw the file system"
        );
        ensure!(status.success(), "{}", output.trim());

        Ok(())
    }
}

impl Drop for FreezeGuard {
    fn drop(&mut self) {
        // `wait` closes the helper's standard input first.
        let _ = self.0.wait();
    }
}

/// A function that freezes a file system if its argument is true, and thaws it otherwise. After a thaw, the result says whether the
/// file system was still frozen.
type FreezeFn = Box<dyn Fn(bool) -> Result<bool>>;

fn freeze_fn(kind: &str, device: DeviceNumber, mount_point: &Path) -> Result<FreezeFn> {
    if kind == GFS2 {
        return Ok(Box::new(move |should_freeze| {
            let order = if should_freeze { AdminCommand::Freeze } else { AdminCommand::Thaw };
            let reply = tool::request::<Administer>(
                &tool::root(),
                &AdminRequest { number: device, order },
                tool::LONG_REQUEST_TIMEOUT,
            )?;

            let was_frozen: Option<bool> = serde_json::from_value(reply)?;
            Ok(was_frozen.unwrap_or_default())
        }));
    }

    let directory = File::open(mount_point)?;

    // Skip the check for btrfs, whose files do not report the number of the underlying device.
    ensure!(
        device_number(directory.metadata()?.dev()) == device || kind == "btrfs",
        "another file system is mounted over it"
    );

    Ok(Box::new(move |should_freeze| match sys::set_frozen(&directory, should_freeze) {
        Err(e) if should_freeze && e.raw_os_error() == Some(libc::EBUSY) => bail!("it is already frozen"),
        Err(e) if !should_freeze && e.raw_os_error() == Some(libc::EINVAL) => Ok(false),
        result => Ok(result.map(|()| true)?),
    }))
}

fn hold_frozen(arguments: &[OsString]) -> Result<()> {
    let [_, kind, major, minor, mount_point] = arguments else {
        bail!("{COMMAND} is an internal command of `plinth backup`")
    };

    let device = (major.to_string_lossy().parse()?, minor.to_string_lossy().parse()?);
    let mount_point = Path::new(mount_point);

    // Ignore these signals, which all processes of a service receive when it is stopped.
    for signal in [SIGHUP, SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::default())?;
    }

    let (closed_sender, closed_receiver) = channel();
    task::spawn("freeze-stdin", move || closed_sender.send(std::io::stdin().read_exact(&mut [0])))?;

    let freeze_failed = || {
        format!("cannot freeze {} (use --no-freeze to back it up without freezing)", mount_point.display())
    };
    let set_frozen = freeze_fn(&kind.to_string_lossy(), device, mount_point).with_context(freeze_failed)?;

    set_frozen(true).with_context(freeze_failed)?;
    tool::output::print(format_args!("frozen\n"));

    let is_in_time = closed_receiver.recv_timeout(FREEZE_TIMEOUT).is_ok();
    let was_frozen = set_frozen(false).with_context(|| format!("cannot thaw {}", mount_point.display()))?;
    ensure!(
        is_in_time,
        "{} was thawed because the snapshot took longer than {} s",
        mount_point.display(),
        FREEZE_TIMEOUT.as_secs()
    );
    ensure!(was_frozen, "{} was thawed before the snapshot was taken", mount_point.display());

    Ok(())
}

/// Runs the helper process and returns its exit code.
pub fn main(arguments: &[OsString]) -> i32 {
    hold_frozen(arguments).map_or_else(
        |e| {
            tool::output::print_stderr(format_args!("{e:#}\n"));
            1
        },
        |()| 0,
    )
}
