//! The director's configuration files: the entries of one directory, which are mostly symbolic links, and the files of running
//! `keepalived` commands.
//!
//! The default locations of keepalived and ldirectord are not read automatically, because those programs may still be running on
//! this host.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use base::{Root, SharedSort};
use lvs_core::director::{Director, LoadedConfigFile};
use lvs_core::model::desired::{DesiredConfig, KeepalivedOptions};
use lvs_core::model::{sync, vrrp};
use runtime::state;

use crate::api::{LoadedFilesSummary, NamespaceId, namespace_path};
use crate::checks::SystemFiles;
use crate::error::ConfigError;
use crate::ftp;

/// The directory, relative to the root.
pub const CONFIG_DIR: &str = "/etc/plinth/lvs";
pub const FILES_MAX: usize = 256;
const FILE_EXTENSIONS: [&str; 2] = ["conf", "cf"];

/// A file, and how to read it.
#[derive(Clone)]
pub struct ConfigSource {
    pub path: String,
    /// The options of the `keepalived` command that loads the file, or `None` for an entry of [`CONFIG_DIR`].
    pub keepalived: Option<KeepalivedOptions>,
}

impl ConfigSource {
    pub fn linked(path: String) -> ConfigSource {
        ConfigSource { path, keepalived: None }
    }

    fn parse(&self, system: &mut SystemFiles) -> Result<DesiredConfig, lvs_core::conf::Error> {
        match &self.keepalived {
            Some(options) => lvs_core::conf::read_for_keepalived(&self.path, options, system),
            None => lvs_core::conf::read(&self.path, system),
        }
    }

    /// Parses the file for use by this daemon. A `keepalived` command has already compared the namespaces, because its
    /// `--namespace` overrides the file.
    fn parse_for_daemon(&self, system: &mut SystemFiles) -> Result<DesiredConfig, ConfigError> {
        let desired = self.parse(system)?;
        if let Some(name) = desired.namespace.as_ref().filter(|_| self.keepalived.is_none())
            && NamespaceId::at(&namespace_path(name))? != NamespaceId::current()?
        {
            return Err(ConfigError::OtherNamespace { path: self.path.clone(), name: name.clone() });
        }

        Ok(desired)
    }

    fn is_readable(&self) -> bool {
        self.parse_for_daemon(&mut SystemFiles::default()).is_ok()
    }
}

/// The combined contents of all files.
#[derive(Default)]
pub struct CombinedConfig {
    pub files: Vec<LoadedConfigFile>,
    pub vrrp: vrrp::VrrpConfig,
    pub sync: Option<sync::SyncSettings>,
    pub loaded: LoadedFilesSummary,
    /// Why a file was skipped; see [`read_at_start`].
    pub first_error: Option<ConfigError>,
}

/// The metadata that reveals a change to a file: inode, size and ctime.
type FileStamp = Option<(u64, u64, i64, i64)>;

/// Detects changes to the configuration files.
#[derive(Default)]
pub struct WatchedFiles {
    /// The files that are reloaded automatically when they change.
    paths: Vec<PathBuf>,
    /// The stamps of `paths` when the files were last loaded.
    loaded_stamps: Vec<FileStamp>,
    /// The stamps of `paths` at the previous poll.
    last_stamps: Vec<FileStamp>,
    /// The files whose changes take effect only at an explicit reload.
    applied_files: Vec<AppliedFile>,
    /// The files that could not be read at the start, and have not been loaded since.
    unreadable: Vec<ConfigSource>,
}

/// A file as it was loaded. It is used to detect edits that have not been reloaded yet.
struct AppliedFile {
    source: ConfigSource,
    desired: DesiredConfig,
    /// The file itself, and all other files that were opened while parsing it.
    source_files: Vec<PathBuf>,
    stamps: Vec<FileStamp>,
    differs: bool,
}

impl AppliedFile {
    /// Whether the file now describes a different configuration. The file is parsed again only after one of `source_files` has
    /// changed. The old and new configurations are then compared, because some changes, such as a renewed certificate, need no reload.
    fn differs(&mut self) -> bool {
        let current = stamps(&self.source_files);
        if current != self.stamps {
            let is_same = |new: DesiredConfig| {
                DesiredConfig { notices: self.desired.notices.clone(), ..new } == self.desired
            };
            self.differs = !self.source.parse(&mut SystemFiles::default()).is_ok_and(is_same);
            self.stamps = current;
        }

        self.differs
    }
}

fn stamps(paths: &[PathBuf]) -> Vec<FileStamp> {
    let stamp = |path: &PathBuf| path.metadata().ok().map(|m| (m.ino(), m.size(), m.ctime(), m.ctime_nsec()));
    paths.iter().map(stamp).collect()
}

impl WatchedFiles {
    /// Whether the files have changed since they were loaded. A change is reported only after two consecutive calls have seen the same
    /// stamps, because an editor may be halfway through writing the files.
    pub fn has_changed(&mut self) -> bool {
        let current = stamps(&self.paths);
        std::mem::replace(&mut self.last_stamps, current) == self.last_stamps
            && self.last_stamps != self.loaded_stamps
    }

    /// Returns the first file whose text no longer matches the loaded configuration.
    pub fn edited(&mut self) -> Option<String> {
        self.applied_files.iter_mut().find_map(|file| file.differs().then(|| file.source.path.clone()))
    }

    /// Stops watching the file of a `keepalived` command.
    pub fn forget(&mut self, path: &str) {
        self.applied_files.retain(|file| file.source.path != path);
        self.unreadable.retain(|source| source.path != path);
    }

    /// Whether the files that could not be read at the start can be read now.
    pub fn has_become_readable(&self) -> bool {
        !self.unreadable.is_empty() && self.unreadable.iter().all(ConfigSource::is_readable)
    }
}

fn entries(root: &Root) -> Result<Vec<PathBuf>, ConfigError> {
    let directory = root.join(CONFIG_DIR);
    let found =
        std::fs::read_dir(&directory).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<PathBuf> = match found {
        Err(e) if e.kind() == ErrorKind::NotFound => Vec::new(),
        found => found.map_err(|e| ConfigError::Io(directory.clone(), e))?,
    };

    let is_hidden =
        |path: &PathBuf| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
    paths.retain(|path| {
        !is_hidden(path)
            && path.extension().is_some_and(|e| FILE_EXTENSIONS.iter().any(|extension| e == *extension))
    });

    if paths.len() > FILES_MAX {
        return Err(ConfigError::TooManyFiles { directory, max: FILES_MAX });
    }

    paths.shared_sort();
    Ok(paths)
}

/// Resolves a directory entry to its target. Includes are resolved relative to the target.
fn target(entry: &Path) -> PathBuf {
    entry.read_link().map_or_else(|_| entry.to_owned(), |to| entry.with_file_name("").join(to))
}

/// Lists the paths of the files in [`CONFIG_DIR`].
pub fn listed(root: &Root) -> Result<Vec<String>, ConfigError> {
    Ok(entries(root)?.iter().map(|entry| target(entry).display().to_string()).collect())
}

/// Returns an error if `plinth lvs use` has loaded this file. A `keepalived` command cannot also load it, because stopping the
/// command would not release the addresses.
pub fn check_not_linked(root: &Root, path: &str) -> Result<(), ConfigError> {
    let real_path = Path::new(path).canonicalize().map_err(|e| ConfigError::Io(path.into(), e))?;
    let is_same = |listed: &String| Path::new(listed).canonicalize().is_ok_and(|other| other == real_path);
    listed(root)?.into_iter().find(is_same).map_or(Ok(()), |listed| Err(ConfigError::AlreadyLinked(listed)))
}

/// Creates a link to `path`, and returns the link's path. Returns `None` if `path` is already one of the director's files.
pub fn link(root: &Root, path: &str) -> Result<Option<PathBuf>, ConfigError> {
    if listed(root)?.iter().any(|listed| listed == path) {
        return Ok(None);
    }

    let directory = root.join(CONFIG_DIR);
    let to = Path::new(path);
    let stem =
        to.file_stem().filter(|_| to.is_absolute()).ok_or_else(|| ConfigError::InvalidPath(path.into()))?;
    let stem = stem.to_string_lossy();
    let stem = stem.trim_start_matches('.');

    let extension = if path.ends_with(".cf") { "cf" } else { "conf" };
    let name = |n: usize| {
        directory.join(if n == 1 { format!("{stem}.{extension}") } else { format!("{stem}-{n}.{extension}") })
    };
    let link = (1..=FILES_MAX).map(name).find(|link| link.symlink_metadata().is_err());
    let link = link.ok_or_else(|| ConfigError::DirectoryFull(directory.clone()))?;
    let created = state::make_dir(&directory).and_then(|()| std::os::unix::fs::symlink(to, &link));

    created
        .and_then(|()| std::fs::File::open(&directory)?.sync_all())
        .map_err(|e| ConfigError::Io(link.clone(), e))?;

    Ok(Some(link))
}

/// Finds the link that points to `path`.
pub fn link_to(root: &Root, path: &str) -> Result<PathBuf, ConfigError> {
    let found =
        entries(root)?.into_iter().find(|entry| entry == Path::new(path) || target(entry) == Path::new(path));
    match found {
        Some(link) if link.is_symlink() => Ok(link),
        Some(file) => Err(ConfigError::NotALink(file)),
        None => Err(ConfigError::UnknownFile(path.into())),
    }
}

pub fn unlink(link: &Path) -> Result<(), ConfigError> {
    let removed =
        std::fs::remove_file(link).and_then(|()| std::fs::File::open(link.with_file_name(""))?.sync_all());
    removed.map_err(|e| ConfigError::Io(link.into(), e))
}

/// Checks that these files can be used together, and returns their summary.
pub fn check(paths: &[String]) -> Result<LoadedFilesSummary, ConfigError> {
    let parse = |path: &String| {
        let desired = lvs_core::conf::read(path, &mut SystemFiles::default())?;
        Ok(LoadedConfigFile { path: path.clone(), checksum: 0, desired })
    };
    Ok(combine(paths.iter().map(parse).collect::<Result<_, ConfigError>>()?)?.loaded)
}

/// Reads and checks the file of a `keepalived` command.
pub fn read_keepalived_file(path: &str, options: &KeepalivedOptions) -> Result<DesiredConfig, ConfigError> {
    let desired = lvs_core::conf::read_for_keepalived(path, options, &mut SystemFiles::default())?;
    let combined =
        combine(vec![LoadedConfigFile { path: path.into(), checksum: 0, desired: desired.clone() }])?;
    Ok(DesiredConfig { notices: combined.loaded.notices, ..desired })
}

/// Like [`read`], but leaves out the files that cannot be read, such as one with a host name that does not resolve yet.
pub fn read_at_start(
    sources: &[ConfigSource],
    watched: &mut WatchedFiles,
) -> Result<CombinedConfig, ConfigError> {
    read(sources, watched).or_else(|error| {
        let (readable, unreadable): (Vec<_>, Vec<_>) =
            sources.iter().cloned().partition(ConfigSource::is_readable);
        tracing::error!(%error, "lvs: cannot load all configuration files; skipping the unreadable ones");

        let result = read(&readable, watched);
        let first_error = (!unreadable.is_empty()).then_some(error);
        watched.unreadable = unreadable;

        result.map(|config| CombinedConfig { first_error, ..config })
    })
}

pub fn read(sources: &[ConfigSource], watched: &mut WatchedFiles) -> Result<CombinedConfig, ConfigError> {
    // An invalid file is retried when it next changes.
    watched.loaded_stamps = stamps(&watched.paths);
    let mut files = Vec::new();
    let mut to_watch = Vec::new();
    let mut applied_files = Vec::new();

    for source in sources {
        let mut system = SystemFiles::default();
        let desired = source.parse_for_daemon(&mut system)?;
        let texts = system.requested_paths.iter().filter_map(|path| std::fs::read(path).ok());
        let checksum = texts.fold(0, |sum, text| crc32c::crc32c_append(sum, &text));
        let source_files = Vec::from_iter(system.requested_paths);

        if desired.auto_reloads {
            to_watch.extend(source_files);
        } else {
            applied_files.push(AppliedFile {
                source: source.clone(),
                desired: desired.clone(),
                stamps: stamps(&source_files),
                source_files,
                differs: false,
            });
        }

        files.push(LoadedConfigFile { path: source.path.clone(), checksum, desired });
    }

    let combined = combine(files)?;
    if to_watch != watched.paths {
        *watched =
            WatchedFiles { loaded_stamps: stamps(&to_watch), paths: to_watch, ..WatchedFiles::default() };
    }

    watched.applied_files = applied_files;
    watched.unreadable = Vec::new();
    Ok(combined)
}

/// Merges parsed files. Returns an error if they conflict.
pub fn combine(files: Vec<LoadedConfigFile>) -> Result<CombinedConfig, ConfigError> {
    let mut combined = CombinedConfig::default();
    for LoadedConfigFile { path, desired, .. } in &files {
        combined.vrrp.merge(desired.vrrp.clone())?;
        if let (Some(old), Some(new)) = (&combined.sync, &desired.sync)
            && old != new
        {
            return Err(ConfigError::ConflictingSyncDaemon(path.clone()));
        }

        combined.sync = combined.sync.or(desired.sync.clone());
    }

    Director::check_files(&files)?;
    let services = || files.iter().flat_map(|file| &file.desired.services);
    let servers = || services().flat_map(|service| &service.servers);
    let ftp_notices = services()
        .filter_map(|desired| Some(format!("{}: {}", desired.location, ftp::warning(desired.service.key)?)));

    combined.loaded = LoadedFilesSummary {
        files: files.iter().map(|file| file.path.clone()).collect(),
        services: services().count(),
        servers: servers().count(),
        checks: servers().flat_map(|s| &s.checks).collect::<std::collections::BTreeSet<_>>().len(),
        routers: combined.vrrp.instances.len(),
        notices: files
            .iter()
            .flat_map(|file| file.desired.notices.iter().cloned())
            .chain(ftp_notices)
            .collect(),
    };

    Ok(CombinedConfig { files, ..combined })
}
