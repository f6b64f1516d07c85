//! A backup or image that gets its name only once it is complete and durable.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use tempfile::NamedTempFile;

/// Dropping it removes what has been written.
pub struct OutputFile {
    partial: NamedTempFile,
    path: PathBuf,
    replaces: bool,
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

impl OutputFile {
    /// Until it is complete, the file's name starts with `prefix`. With `replaces`, a regular file may exist at `path`.
    pub fn create(path: &Path, prefix: &str, replaces: bool) -> Result<OutputFile> {
        if let Ok(existing) = path.symlink_metadata() {
            ensure!(existing.is_file(), "{} is not a regular file; use - and a redirection", path.display());
            ensure!(replaces, "{} already exists; use --force to replace it", path.display());
            ensure!(File::open(path)?.try_lock().is_ok(), "{} is in use as a disk", path.display());
        }

        let partial =
            tempfile::Builder::new().prefix(prefix).suffix(".partial").tempfile_in(directory_of(path));
        let partial = partial.with_context(|| format!("cannot write {}", path.display()))?;
        Ok(OutputFile { partial, path: path.to_owned(), replaces })
    }

    pub fn as_file(&self) -> &File {
        self.partial.as_file()
    }

    /// Opens it for reading what has reached the disk.
    pub fn reopen_uncached(&self) -> Result<File> {
        self.as_file().sync_all()?;
        rustix::fs::fadvise(self.as_file(), 0, None, rustix::fs::Advice::DontNeed)?;

        Ok(self.partial.reopen()?)
    }

    pub fn persist(self) -> Result<()> {
        let OutputFile { partial, path, replaces } = self;
        let failed = || format!("cannot write {}", path.display());
        partial.as_file().sync_all().with_context(failed)?;

        if replaces { partial.persist(&path) } else { partial.persist_noclobber(&path) }
            .map_err(|e| e.error)
            .with_context(failed)?;
        File::open(directory_of(&path))?.sync_all().with_context(failed)
    }
}
