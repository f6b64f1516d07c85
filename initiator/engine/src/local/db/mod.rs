//! open-iscsi's record database, in the same layout, so that both tools can share it:
//!
//! ```text
//!   /etc/iscsi/iscsid.conf, initiatorname.iscsi
//!   /etc/iscsi/nodes/IQN/ADDRESS,PORT,TPGT/IFACE           a node record
//!   /etc/iscsi/nodes/IQN/ADDRESS,PORT                      the same without a portal group tag
//!   /etc/iscsi/send_targets/ADDRESS,PORT/st_config         a discovery record, alongside one link per discovered node:
//!   /etc/iscsi/send_targets/ADDRESS,PORT/IQN,ADDRESS,PORT,TPGT,IFACE -> /etc/iscsi/nodes/IQN/ADDRESS,PORT,TPGT
//!   /etc/iscsi/static/IQN,ADDRESS,PORT,TPGT,IFACE -> ...   one link per manually created node
//!   /etc/iscsi/ifaces/IFACE                                an interface record
//! ```
//!
//! Red Hat keeps the records, but not the two configuration files, in /var/lib/iscsi.
//!
//! Changes require the [`DatabaseLock`], and are durable after [`Database::commit`]. A record is replaced atomically. A name that
//! comes from the network is rejected unless it forms exactly one path component.

mod atomic_write;
mod discovery;
mod iface;
mod lock;
mod node;

use std::io;
use std::path::{Path, PathBuf};

use base::Root;
pub use iface::BUILT_IN;
use initiator_core::records::{InitiatorName, IscsidConf, LineError};
pub use lock::{DatabaseLock, LockError};
pub use node::{NodeRecords, RecordLink, StoredNode, UnreadableRecord, drop_untagged_duplicates};

/// The database's directory, below the configuration root.
const DATABASE_DIR: &str = "/etc/iscsi";
/// The directory of the records on RHEL and Fedora.
const RED_HAT_RECORDS_DIR: &str = "/var/lib/iscsi";
/// The maximum size of a file that is read. A record has about 4 KiB, and iscsid.conf about 14 KiB.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// A database error.
// The spelling `r#source` keeps thiserror from exposing the field as the error's cause. The message already includes the cause, so
// anyhow would otherwise print it twice.
#[derive(Debug, thiserror::Error)]
pub enum DbError {
    /// Another process holds the lock, or it cannot be acquired.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// A file cannot be read or written.
    #[error("Could not {operation} {path}: {source}", path = path.display())]
    System {
        /// The operation that failed, such as `read` or `write`.
        operation: &'static str,
        /// The file.
        path: PathBuf,
        /// The underlying error.
        r#source: io::Error,
    },
    /// A file contains an invalid line.
    #[error("{path}: {source}", path = path.display())]
    InvalidLine {
        /// The file.
        path: PathBuf,
        /// The line, and what is wrong with it.
        r#source: LineError,
    },
    /// A name is not valid as a file name.
    #[error(
        "invalid record name {0:?}: it must be 1 to 255 bytes long, must not start with a dot, and must not contain `/`, `,` or whitespace"
    )]
    Name(String),
}

impl DbError {
    fn system(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DbError {
        let path = path.to_owned();
        move |source| DbError::System { operation, path, source }
    }
}

/// The record database below a configuration root.
#[derive(Clone, Debug)]
pub struct Database {
    root: Root,
    dir: PathBuf,
    /// `dir` without the configuration root.
    location: &'static str,
}

impl Database {
    /// Returns the database of `root`.
    pub fn new(root: &Root) -> Database {
        // Earlier releases wrote their records to /etc/iscsi on every distribution.
        let is_red_hat =
            root.join(RED_HAT_RECORDS_DIR).join("nodes").is_dir() && !has_records(&root.join(DATABASE_DIR));
        let location = if is_red_hat { RED_HAT_RECORDS_DIR } else { DATABASE_DIR };

        Database { root: root.clone(), dir: root.join(location), location }
    }

    /// Returns a warning if both directories have records.
    pub fn ignored_records_warning(&self) -> Option<String> {
        (self.location == DATABASE_DIR && has_records(&self.root.join(RED_HAT_RECORDS_DIR))).then(|| {
            format!("ignoring the records in {RED_HAT_RECORDS_DIR}, because {DATABASE_DIR} also has records; move all of them to one directory")
        })
    }

    /// Takes the lock.
    pub fn lock(&self) -> Result<DatabaseLock, DbError> {
        Ok(DatabaseLock::acquire(&self.root, &self.dir)?)
    }

    /// Reads `iscsid.conf`, or returns the built-in defaults if it does not exist.
    pub fn config(&self) -> Result<IscsidConf, DbError> {
        let path = self.root.join(DATABASE_DIR).join("iscsid.conf");
        match read(&path)? {
            Some(text) => IscsidConf::parse(&text).map_err(|source| DbError::InvalidLine { path, source }),
            None => Ok(IscsidConf::default()),
        }
    }

    /// Returns the lines of `iscsid.conf` that have no effect, each prefixed with the file's path.
    pub fn unknown_settings(&self, config: &IscsidConf) -> Vec<String> {
        let path = self.root.join(DATABASE_DIR).join("iscsid.conf");
        config.unknown.iter().map(|line| format!("{}: {line}", path.display())).collect()
    }

    /// Reads `initiatorname.iscsi`, or returns `None` if it does not exist. If the file requests a generated name and has none
    /// yet, generates and stores one.
    pub fn initiator(&self) -> Result<Option<InitiatorName>, DbError> {
        match self.read_initiator()? {
            Some((text, names)) if names.generate && names.name.is_empty() => {
                self.generate_initiator(&text).map(Some)
            }
            read => Ok(read.map(|(_, names)| names)),
        }
    }

    /// Like [`Database::initiator`], but also generates a name if the file does not exist.
    pub fn initiator_or_generated(&self) -> Result<InitiatorName, DbError> {
        match self.initiator()? {
            Some(names) => Ok(names),
            None => self.generate_initiator("GenerateName=yes\n"),
        }
    }

    fn initiator_path(&self) -> PathBuf {
        self.root.join(DATABASE_DIR).join("initiatorname.iscsi")
    }

    fn read_initiator(&self) -> Result<Option<(String, InitiatorName)>, DbError> {
        let path = self.initiator_path();
        let Some(text) = read(&path)? else { return Ok(None) };
        match InitiatorName::parse(&text) {
            Ok(names) => Ok(Some((text, names))),
            Err(source) => Err(DbError::InvalidLine { path, source }),
        }
    }

    /// Replaces the `GenerateName` line with a new initiator name.
    fn generate_initiator(&self, before: &str) -> Result<InitiatorName, DbError> {
        let lock = self.lock()?;
        let path = self.initiator_path();
        if let Some((text, names)) = self.read_initiator()?
            && text != before
        {
            // Another process has generated the name in the meantime.
            return Ok(names);
        }

        let name = crate::local::iname::new_name(crate::local::iname::PREFIX)
            .map_err(DbError::system("generate an initiator name for", &path))?;
        let line = |line: &str| match line.trim_start().starts_with("GenerateName") {
            true => format!("InitiatorName={name}\n"),
            false => format!("{line}\n"),
        };

        let text: String = before.lines().map(line).collect();
        self.write_file(&lock, &path, &text)?;
        self.commit(lock)?;

        InitiatorName::parse(&text).map_err(|source| DbError::InvalidLine { path, source })
    }

    /// Returns a database directory's path for use as a link target. It omits the configuration root, so that the tree can be
    /// moved.
    fn link_target_path(&self, path: &Path) -> PathBuf {
        Path::new(self.location).join(path.strip_prefix(&self.dir).unwrap_or(path))
    }

    fn write_file(&self, lock: &DatabaseLock, path: &Path, text: &str) -> Result<(), DbError> {
        if atomic_write::has_content(path, text) {
            return Ok(());
        }

        let parent = path.parent().unwrap_or(&self.dir);
        atomic_write::make_dir(parent, &mut |d| lock.mark_dir_modified(d))
            .map_err(DbError::system("make", parent))?;

        lock.staged().stage(path, text).map_err(DbError::system("write", path))
    }

    /// Moves the files staged under `lock` into place, makes all changes durable, and releases the lock. Do not report success
    /// before this returns.
    pub fn commit(&self, lock: DatabaseLock) -> Result<(), DbError> {
        let staged = std::mem::replace(&mut *lock.staged(), atomic_write::StagedFiles::new(&self.dir));
        let result = staged.commit().map_err(|(path, e)| DbError::system("write", &path)(e));
        drop(lock);
        result
    }
}

/// Whether `dir` has any record. An unreadable directory counts, so that using it reports the error.
fn has_records(dir: &Path) -> bool {
    let is_empty =
        |kind| names(&dir.join(kind)).is_ok_and(|names| names.iter().all(|name| name == "iface.example"));

    !["nodes", "send_targets", "ifaces"].into_iter().all(is_empty)
}

/// Reads a file as text. Returns `None` if it does not exist.
fn read(path: &Path) -> Result<Option<String>, DbError> {
    use std::io::Read;

    let opened = match std::fs::File::open(path) {
        Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        opened => opened,
    };

    let mut bytes = Vec::new();
    let result = opened.and_then(|f| f.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    result.map_err(DbError::system("read", path))?;

    if bytes.len() as u64 > FILE_BYTES_MAX {
        let source = io::Error::new(io::ErrorKind::FileTooLarge, "the file exceeds the size limit of 1 MiB");
        return Err(DbError::system("read", path)(source));
    }

    let decoded = base::text::decode(&bytes).with_lf_line_ends();
    let is_invalid = |line: &str| !line.trim_start().starts_with('#') && decoded.has_invalid_bytes_in(line);
    if let Some(index) = decoded.text.lines().position(is_invalid) {
        let message = format!("line {}: {}", index + 1, base::text::INVALID_LINE);
        return Err(DbError::system("read", path)(io::Error::new(io::ErrorKind::InvalidData, message)));
    }

    Ok(Some(decoded.text))
}

/// Returns the sorted names in a directory, without hidden ones. A missing directory counts as empty.
fn names(dir: &Path) -> Result<Vec<String>, DbError> {
    let entries = match std::fs::read_dir(dir) {
        Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(Vec::new());
        }
        entries => entries.map_err(DbError::system("read", dir))?,
    };

    let mut names = Vec::new();
    for entry in entries {
        let name = entry.map_err(DbError::system("read", dir))?.file_name().to_string_lossy().into_owned();
        if !name.starts_with('.') {
            names.push(name);
        }
    }

    names.sort_unstable();
    Ok(names)
}

/// Validates one field of a file name. Commas separate the fields.
fn validate_name_field(name: &str) -> Result<&str, DbError> {
    let bad = |c: char| matches!(c, '/' | ',') || c.is_control() || c.is_whitespace();
    if name.is_empty() || name.len() > 255 || name.starts_with('.') || name.contains(bad) {
        return Err(DbError::Name(name.to_owned()));
    }

    Ok(name)
}
