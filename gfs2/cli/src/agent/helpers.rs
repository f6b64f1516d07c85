//! Helpers that the agent uses for all file system types.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use runtime::service;
use tool::ocf::{OcfCode, OcfError, generic};

use crate::mounts::{self, MountEntry};

/// The lowest exit code of fsck(8) that means that errors remain.
pub const FSCK_UNCORRECTED: i32 = 4;

pub fn mount_table() -> Result<Vec<MountEntry>, OcfError> {
    mounts::all().map_err(|e| generic(format!("/proc/self/mountinfo: {e}")))
}

pub fn check_no_hidden_mounts(directory: &Path) -> Result<(), OcfError> {
    let Some(other) = mount_table()?.into_iter().find(|entry| entry.at.starts_with(directory)) else {
        return Ok(());
    };
    Err(OcfError(
        OcfCode::Installed,
        format!("the mount would hide the {} file system mounted at {}", other.kind, other.at.display()),
    ))
}

/// Runs another command of this binary, and returns its warnings. Fails if the exit code is `failure_code` or higher.
pub fn run_subcommand(
    args: &[&str],
    last_arg: impl AsRef<OsStr>,
    failure_code: i32,
) -> Result<String, OcfError> {
    run_program(args[0], Command::new("/proc/self/exe").args(args).arg(last_arg), failure_code)
}

/// Like `run_subcommand`, for any program. Standard error goes to a file, because a mount(8) helper that keeps running would hold a
/// pipe open.
pub fn run_program(name: &str, command: &mut Command, failure_code: i32) -> Result<String, OcfError> {
    let mut run = || {
        let mut file = service::program::scratch("")?;
        let status = command
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(file.try_clone()?)
            .status()?;

        let mut stderr = Vec::new();
        io::Seek::rewind(&mut file).and_then(|()| io::Read::read_to_end(&mut file, &mut stderr))?;
        io::Result::Ok((status, String::from_utf8_lossy(&stderr).into_owned()))
    };

    let (status, stderr) = run().map_err(|e| generic(format!("{name}: {e}")))?;
    if status.code().is_some_and(|code| code < failure_code) {
        return Ok(stderr);
    }

    // The failure reason must be a single line.
    let stderr = stderr.lines().map(str::trim).collect::<Vec<_>>().join(" ");
    Err(generic(if stderr.is_empty() { format!("{name}: {status}") } else { stderr }))
}

pub fn check_write_and_read(path: &Path) -> Result<(), OcfError> {
    const TEXT: &[u8] = b"written by the monitor of ocf:plinth:Filesystem\n";

    let check = || {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let mut file = File::create(path)?;
        file.write_all(TEXT)?;
        file.sync_all()?;

        if fs::read(path)? == TEXT {
            Ok(())
        } else {
            Err(io::Error::other("the data read back differs from the data written"))
        }
    };

    check().map_err(|e| generic(format!("{}: {e}", path.display())))
}
