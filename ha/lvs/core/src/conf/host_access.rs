//! The host access that the configuration parsers need.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::model::desired::Script;

/// The maximum size of a configuration file.
pub const FILE_BYTES_MAX: usize = 16 << 20;

/// Why a file or directory cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The operating system's description of the error.
    #[error("{0}")]
    System(String),
    /// The file is larger than [`FILE_BYTES_MAX`].
    #[error("file is larger than {} MiB", FILE_BYTES_MAX >> 20)]
    TooLarge,
    /// The directory has more than this number of entries.
    #[error("directory has more than {0} entries")]
    TooManyEntries(usize),
}

/// Access to files, host names and users.
pub trait HostAccess {
    /// Reads a file, or returns `None` if it does not exist. Reading may stop one byte past [`FILE_BYTES_MAX`].
    fn read(&mut self, path: &str) -> Result<Option<Vec<u8>>, FileError>;
    /// Lists a directory's entries, each with whether it is a directory. The list is empty if the directory does not exist.
    fn list(&mut self, directory: &str) -> Result<Vec<(String, bool)>, FileError>;
    /// Returns this host's name.
    fn hostname(&mut self) -> String;
    /// Resolves a host name to its addresses.
    fn addresses(&mut self, host: &str) -> Vec<IpAddr>;
    /// Resolves an address to a host name.
    fn name_of(&mut self, ip: IpAddr) -> Option<String>;
    /// Returns an environment variable.
    fn variable(&mut self, name: &str) -> Option<String>;
    /// Whether the user exists.
    fn has_user(&mut self, name: &str) -> bool;
    /// Returns the problem with a script, if it has one.
    fn script_problem(&mut self, script: &Script) -> Option<ScriptProblem>;
    /// Whether users other than root can write the file.
    fn is_non_root_writable(&mut self, path: &str) -> bool;
}

/// A problem with a script, as reported by [`HostAccess::script_problem`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScriptProblem {
    /// The program does not exist or is not executable.
    Missing,
    /// The script's user or group is unknown, or the script is unsafe.
    Refused(String),
    /// The script runs as root although other users can change it.
    Insecure(String),
}

/// An in-memory host. Every program exists, unless its name contains `missing` or `[`.
#[derive(Clone, Debug, Default)]
pub struct InMemoryHost {
    /// File contents by path.
    pub files: BTreeMap<String, Vec<u8>>,
    /// The host's name.
    pub hostname: String,
    /// The names and addresses of other hosts.
    pub hosts: Vec<(String, IpAddr)>,
    /// The environment variables.
    pub variables: BTreeMap<String, String>,
    /// The users other than root.
    pub users: BTreeSet<String>,
    /// The files that users other than root can write.
    pub non_root_writable: BTreeSet<String>,
}

impl HostAccess for InMemoryHost {
    fn read(&mut self, path: &str) -> Result<Option<Vec<u8>>, FileError> {
        Ok(self.files.get(path).cloned())
    }

    fn list(&mut self, directory: &str) -> Result<Vec<(String, bool)>, FileError> {
        let directory = format!("{}/", directory.trim_end_matches('/'));
        let inside = self.files.keys().filter_map(|path| path.strip_prefix(&directory));
        let names = inside
            .map(|rest| rest.split_once('/').map_or((rest.into(), false), |(name, _)| (name.into(), true)));

        Ok(names.collect::<BTreeSet<_>>().into_iter().collect())
    }

    fn hostname(&mut self) -> String {
        self.hostname.clone()
    }

    fn addresses(&mut self, host: &str) -> Vec<IpAddr> {
        self.hosts.iter().filter(|(name, _)| name == host).map(|(_, ip)| *ip).collect()
    }

    fn name_of(&mut self, ip: IpAddr) -> Option<String> {
        self.hosts.iter().find(|(_, address)| *address == ip).map(|(name, _)| name.clone())
    }

    fn variable(&mut self, name: &str) -> Option<String> {
        self.variables.get(name).cloned()
    }

    fn is_non_root_writable(&mut self, path: &str) -> bool {
        self.non_root_writable.contains(path)
    }

    fn has_user(&mut self, name: &str) -> bool {
        name == "root" || self.users.contains(name)
    }

    fn script_problem(&mut self, script: &Script) -> Option<ScriptProblem> {
        match &script.user {
            Some(name) if !self.has_user(name) => {
                Some(ScriptProblem::Refused(format!("user {name} does not exist")))
            }
            _ => script
                .args
                .first()
                .filter(|name| name.contains("missing") || name.contains('['))
                .map(|_| ScriptProblem::Missing),
        }
    }
}
