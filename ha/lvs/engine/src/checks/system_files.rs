//! Gives the configuration parsers access to this host.

use std::fs::{self, File};
use std::io::{self, Read};
use std::net::{IpAddr, ToSocketAddrs};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::PathBuf;

use lvs_core::conf::{FILE_BYTES_MAX, FileError, HostAccess, ScriptProblem};
use lvs_core::model::desired::Script;

use crate::checks::failure::reason;
use crate::checks::script::{self, ScriptFailure};
use crate::checks::sys;

/// Maximum number of entries read from a directory.
const NAMES_MAX: usize = 65_536;

/// The host's files, host names and users. Name lookups may block on a name server.
#[derive(Debug, Default)]
pub struct SystemFiles {
    /// The files and directories that were requested.
    pub requested_paths: Vec<PathBuf>,
}

/// Reads at most `bytes_max` bytes of a regular file. Does not block on a pipe.
pub(crate) fn read_file_prefix(path: &str, bytes_max: usize) -> io::Result<Vec<u8>> {
    let file = File::options().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(path)?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }

    let mut bytes = Vec::new();
    file.take(bytes_max as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

impl HostAccess for SystemFiles {
    fn read(&mut self, path: &str) -> Result<Option<Vec<u8>>, FileError> {
        self.requested_paths.push(path.into());
        match read_file_prefix(path, FILE_BYTES_MAX + 1) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(FileError::System(reason(&error))),
        }
    }

    fn list(&mut self, directory: &str) -> Result<Vec<(String, bool)>, FileError> {
        self.requested_paths.push(directory.into());
        let entries = match fs::read_dir(directory) {
            Ok(entries) => entries,
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR)) => {
                return Ok(Vec::new());
            }
            Err(error) => return Err(FileError::System(reason(&error))),
        };

        let mut names = Vec::new();
        for entry in entries {
            let entry = entry.map_err(|error| FileError::System(reason(&error)))?;
            names.push((entry.file_name().to_string_lossy().into_owned(), entry.path().is_dir()));

            if names.len() > NAMES_MAX {
                return Err(FileError::TooManyEntries(NAMES_MAX));
            }
        }

        Ok(names)
    }

    fn hostname(&mut self) -> String {
        fs::read_to_string("/proc/sys/kernel/hostname").map_or("localhost".into(), |name| name.trim().into())
    }

    fn addresses(&mut self, host: &str) -> Vec<IpAddr> {
        (host, 0).to_socket_addrs().into_iter().flatten().map(|address| address.ip()).collect()
    }

    fn name_of(&mut self, ip: IpAddr) -> Option<String> {
        sys::name_of(ip)
    }

    fn variable(&mut self, name: &str) -> Option<String> {
        std::env::vars_os().find(|(key, _)| key == name).and_then(|(_, value)| value.into_string().ok())
    }

    fn has_user(&mut self, name: &str) -> bool {
        matches!(sys::user_ids(name), Ok(Some(_)))
    }

    fn script_problem(&mut self, script: &Script) -> Option<ScriptProblem> {
        let user = match script::resolve_ids(script) {
            Ok((user, _)) => user,
            Err(failure) => return Some(ScriptProblem::Refused(failure.to_string())),
        };

        let program = script::locate(script.args.first()?);
        let is_program =
            |path: &PathBuf| path.metadata().is_ok_and(|file| file.is_file() && file.mode() & 0o111 != 0);
        let Some(program) = program.filter(is_program) else { return Some(ScriptProblem::Missing) };
        let problem = script::find_insecure_path(&program).filter(|_| user == 0)?;

        Some(if script.requires_secure_path {
            ScriptProblem::Refused(ScriptFailure::Insecure(problem).to_string())
        } else {
            ScriptProblem::Insecure(problem.to_string())
        })
    }

    fn is_non_root_writable(&mut self, path: &str) -> bool {
        fs::metadata(path).is_ok_and(|file| file.uid() != 0 || script::is_writable_by_others(&file))
    }
}
