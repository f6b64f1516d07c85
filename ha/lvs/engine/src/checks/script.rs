//! Runs the programs named in configuration files: check scripts and notify scripts.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use lvs_core::model::desired::Script;
use runtime::service;
use rustix::process::{getegid, geteuid};

use crate::checks::failure::{ProbeFailure, reason};
use crate::checks::sys;

/// The search path for programs if `PATH` is not set in the daemon's environment.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const SYMLINKS_MAX: usize = 40;

/// A script that did not start or did not exit normally.
#[derive(Debug, thiserror::Error)]
#[error("{}: {failure}", base::text::escape_unprintable(program))]
pub struct ScriptError {
    program: String,
    failure: ScriptFailure,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ScriptFailure {
    #[error("the command is empty")]
    EmptyCommand,
    #[error("program not found")]
    ProgramNotFound,
    #[error("unknown user {}", base::text::escape_unprintable(.0))]
    UnknownUser(String),
    #[error("unknown group {}", base::text::escape_unprintable(.0))]
    UnknownGroup(String),
    #[error("cannot look up {database}: {}", reason(error))]
    Lookup { database: &'static str, error: io::Error },
    #[error("{0}, and enable_script_security is set")]
    Insecure(InsecurePath),
    #[error("{}", reason(.0))]
    Spawn(io::Error),
    #[error("killed by signal {0}")]
    Signal(i32),
    #[error("timed out after {} s", .0.as_secs_f32())]
    Timeout(Duration),
}

impl From<ScriptFailure> for ProbeFailure {
    fn from(failure: ScriptFailure) -> ProbeFailure {
        match failure {
            ScriptFailure::Spawn(error) => error.into(),
            ScriptFailure::Lookup { .. } => ProbeFailure::DirectorSide(failure.to_string()),
            _ => ProbeFailure::Server(failure.to_string()),
        }
    }
}

/// Why a program is not safe to run as root.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InsecurePath {
    #[error("{name}: {}", reason(error))]
    Inaccessible { name: String, error: io::Error },
    #[error("{0} is writable by non-root users")]
    Writable(String),
    #[error("its path has more than {SYMLINKS_MAX} symbolic links")]
    TooManyLinks,
}

/// Runs a script to completion and returns its exit code. After `limit`, its process group is killed. Its output is discarded.
pub fn run_script(script: &Script, limit: Duration) -> Result<i32, ScriptError> {
    let program = script.args.first().map_or("", String::as_str);
    run(script, limit, || true).map_err(|failure| ScriptError { program: program.into(), failure })
}

/// Like `run_script`, but also kills the script when `is_wanted` returns false.
pub(crate) fn run(
    script: &Script,
    limit: Duration,
    is_wanted: impl Fn() -> bool,
) -> Result<i32, ScriptFailure> {
    let (name, arguments) = script.args.split_first().ok_or(ScriptFailure::EmptyCommand)?;
    let program = locate(name).ok_or(ScriptFailure::ProgramNotFound)?;
    let (user, group) = resolve_ids(script)?;
    if let Some(problem) = find_insecure_path(&program).filter(|_| script.requires_secure_path && user == 0) {
        return Err(ScriptFailure::Insecure(problem));
    }

    let home = script.user.as_ref().and_then(|name| sys::home_directory(name).ok()?);
    let start = |mut command: Command| {
        command.args(arguments).process_group(0).current_dir("/").env("PATH", search_path());
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());

        if let (Some(name), Some(home)) = (&script.user, &home) {
            command.env("USER", name).env("LOGNAME", name).env("HOME", home);
        }

        if (user, group) != (geteuid().as_raw(), getegid().as_raw()) {
            command.uid(user).gid(group);
        }

        service::program::run_while(&mut command, Instant::now() + limit, &is_wanted)
    };

    let result = match start(Command::new(&program)) {
        // A script without `#!` is run by the shell, as with execvp(3).
        Err(error) if error.raw_os_error() == Some(libc::ENOEXEC) => {
            let mut shell = Command::new("/bin/sh");
            shell.arg(&program);
            start(shell)
        }
        result => result,
    };

    match result.map_err(ScriptFailure::Spawn)?.map(|status| (status.code(), status.signal())) {
        Some((Some(code), _)) => Ok(code),
        Some((None, signal)) => Err(ScriptFailure::Signal(signal.unwrap_or_default())),
        None => Err(ScriptFailure::Timeout(limit)),
    }
}

fn search_path() -> std::ffi::OsString {
    std::env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into())
}

/// Resolves a program name to a path.
pub(crate) fn locate(name: &str) -> Option<PathBuf> {
    if name.contains('/') {
        // If the path cannot be checked, the error is reported when the program is started.
        return Some(Path::new("/").join(name)).filter(|path| path.try_exists().unwrap_or(true));
    }

    let directories =
        std::env::split_paths(&search_path()).filter(|directory| directory.is_absolute()).collect::<Vec<_>>();
    let is_program =
        |path: &PathBuf| path.metadata().is_ok_and(|file| file.is_file() && file.mode() & 0o111 != 0);

    directories.iter().map(|directory| directory.join(name)).find(is_program)
}

/// Returns the UID and GID that the script runs as.
pub(crate) fn resolve_ids(script: &Script) -> Result<(u32, u32), ScriptFailure> {
    let lookup = |database| move |error| ScriptFailure::Lookup { database, error };
    let (user, group) = match &script.user {
        Some(name) => sys::user_ids(name)
            .map_err(lookup("users"))?
            .ok_or_else(|| ScriptFailure::UnknownUser(name.clone()))?,
        None => (geteuid().as_raw(), getegid().as_raw()),
    };

    match &script.group {
        Some(name) => Ok((
            user,
            sys::group(name)
                .map_err(lookup("groups"))?
                .ok_or_else(|| ScriptFailure::UnknownGroup(name.clone()))?,
        )),
        None => Ok((user, group)),
    }
}

/// Whether the file's mode allows writes by anyone other than its owner and the root group.
pub(crate) fn is_writable_by_others(file: &std::fs::Metadata) -> bool {
    file.mode() & 0o002 != 0 || (file.mode() & 0o020 != 0 && file.gid() != 0)
}

/// Checks whether a user other than root could change the file that `program` resolves to. Returns the reason if the path is insecure.
pub(crate) fn find_insecure_path(program: &Path) -> Option<InsecurePath> {
    let mut paths = vec![program.to_owned()];
    for _ in 0..SYMLINKS_MAX {
        let path = paths.pop()?;
        for part in path.ancestors() {
            let name = base::text::escape_unprintable(&part.to_string_lossy()).into_owned();
            let file = match part.symlink_metadata() {
                Ok(file) => file,
                Err(error) => return Some(InsecurePath::Inaccessible { name, error }),
            };

            // In a sticky directory, other users cannot replace root's files.
            let is_sticky = file.is_dir() && file.mode() & 0o1000 != 0;
            if file.uid() != 0 || (is_writable_by_others(&file) && !is_sticky && !file.is_symlink()) {
                return Some(InsecurePath::Writable(name));
            }

            if let (Ok(target), Some(directory)) = (part.read_link(), part.parent()) {
                paths.push(directory.join(target));
            }
        }
    }

    Some(InsecurePath::TooManyLinks)
}
