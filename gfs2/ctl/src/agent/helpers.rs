//! Helpers that the agent uses for all file system types.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use tool::ocf::{OcfCode, OcfError, generic};

use crate::mounts::{self, MountEntry};

/// The lowest exit code of fsck(8) that means that errors remain.
pub const FSCK_UNCORRECTED: i32 = 4;

pub fn places() -> Result<Vec<MountEntry>, OcfError> {
    mounts::all().map_err(|e| generic(format!("/proc/self/mountinfo: {e}")))
}

pub fn check_no_hidden_mounts(directory: &Path) -> Result<(), OcfError> {
    let Some(other) = places()?.into_iter().find(|place| place.at.starts_with(directory)) else {
        return Ok(());
    };
    Err(OcfError(
        OcfCode::Installed,
        format!("{} is mounted at {}, and would be hidden", other.kind, other.at.display()),
    ))
}

/// Runs another command of this binary, and returns its warnings. Fails if the exit code is `bad` or higher.
pub fn command(words: &[&str], last: impl AsRef<OsStr>, bad: i32) -> Result<String, OcfError> {
    program(words[0], Command::new("/proc/self/exe").args(words).arg(last), bad)
}

/// Like `command`, for any program. Standard error goes to a file, because a mount(8) helper that keeps running would hold a pipe
/// open.
pub fn program(name: &str, command: &mut Command, bad: i32) -> Result<String, OcfError> {
    let mut run = || {
        let mut file = service::program::scratch("")?;
        let status = command
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(file.try_clone()?)
            .status()?;
        let mut said = Vec::new();
        io::Seek::rewind(&mut file).and_then(|()| io::Read::read_to_end(&mut file, &mut said))?;
        io::Result::Ok((status, String::from_utf8_lossy(&said).into_owned()))
    };
    let (status, said) = run().map_err(|e| generic(format!("{name}: {e}")))?;
    if status.code().is_some_and(|code| code < bad) {
        return Ok(said);
    }
    // The failure reason must be a single line.
    let said = said.lines().map(str::trim).collect::<Vec<_>>().join(" ");
    Err(generic(if said.is_empty() { format!("{name}: {status}") } else { said }))
}

pub fn check_write_and_read(path: &Path) -> Result<(), OcfError> {
    const TEXT: &[u8] = b"written by the monitor of ocf:plinth:Filesystem\n";
    let check = || {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let mut file = File::create(path)?;
        file.write_all(TEXT)?;
        file.sync_all()?;
        if fs::read(path)? == TEXT { Ok(()) } else { Err(io::Error::other("it is not what was written")) }
    };
    check().map_err(|e| generic(format!("{}: {e}", path.display())))
}
