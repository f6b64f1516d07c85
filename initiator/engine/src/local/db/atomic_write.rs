//! Atomic, durable replacement of database files.

use std::collections::BTreeSet;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The prefix of temporary file names, which is followed by a number. open-iscsi ignores such names in these directories.
const TEMP_FILE_PREFIX: &str = ".plinth-new";
/// The maximum number of files and directories that are synced individually. Each sync takes milliseconds, so with more files it is
/// faster to sync the whole file system.
const INDIVIDUAL_SYNCS_MAX: usize = 16;

/// A set of files that are renamed into place together. Until then, they are in the directory `staging`, where open-iscsi does not
/// mistake them for records. After any failure, each file is either the old or the new version. Use this only under the database lock,
/// because temporary names are reused.
#[derive(Debug)]
pub struct StagedFiles {
    staging: PathBuf,
    /// The number of files staged so far.
    count: usize,
    files: Vec<(PathBuf, PathBuf)>,
    links: Vec<(PathBuf, PathBuf)>,
    /// The directories that were modified.
    touched: BTreeSet<PathBuf>,
}

impl StagedFiles {
    /// Creates an empty set. `staging` is a directory on the file system that holds most of the files.
    pub fn new(staging: &Path) -> StagedFiles {
        let staging = staging.to_owned();
        StagedFiles { staging, count: 0, files: Vec::new(), links: Vec::new(), touched: BTreeSet::new() }
    }

    /// Records that a directory was modified.
    pub fn mark_dir_modified(&mut self, dir: &Path) {
        self.touched.insert(dir.to_owned());
    }

    /// Stages `text` as the new content of `path`.
    pub fn stage(&mut self, path: &Path, text: &str) -> io::Result<()> {
        let parent = path.parent().unwrap_or(&self.staging);

        // The records' directory may be on a separate file system.
        let is_same_fs = std::fs::metadata(parent)?.dev() == std::fs::metadata(&self.staging)?.dev();
        let staging = if is_same_fs { &self.staging } else { parent };
        let new = staging.join(format!("{TEMP_FILE_PREFIX}-{}", self.count));
        if self.count == 0 && new.exists() {
            remove_stale_temp_files(staging)?;
        }

        self.count += 1;
        let written = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&new);
        let written = written.and_then(|mut file| file.write_all(text.as_bytes()));
        self.touched.insert(parent.to_owned());

        // Record the file even if the write failed, so that it is cleaned up with the others.
        self.files.push((new, path.to_owned()));
        written
    }

    pub fn unstage(&mut self, path: &Path) -> io::Result<()> {
        match self.files.iter().position(|(_, at)| at == path) {
            Some(index) => ignore_not_found(std::fs::remove_file(self.files.remove(index).0)),
            None => Ok(()),
        }
    }

    /// Stages a symbolic link.
    pub fn link(&mut self, target: PathBuf, link: PathBuf) {
        self.touched.extend(link.parent().map(Path::to_owned));
        self.links.push((target, link));
    }

    /// Moves everything into place and makes it durable. An error includes the affected path.
    pub fn commit(mut self) -> Result<(), (PathBuf, io::Error)> {
        let at = |path: &Path| {
            let path = path.to_owned();
            move |e| (path, e)
        };

        sync(self.files.iter().map(|(new, _)| new.as_path()), &self.staging)?;
        for (new, path) in std::mem::take(&mut self.files) {
            if let Err(e) = std::fs::rename(&new, &path) {
                ignore_not_found(std::fs::remove_file(&new)).map_err(at(&new))?;
                return Err((path, e));
            }
        }

        for (to, link) in std::mem::take(&mut self.links) {
            match std::os::unix::fs::symlink(to, &link) {
                Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err((link, e)),
                _ => {}
            }
        }

        let touched = std::mem::take(&mut self.touched);
        sync(touched.iter().map(PathBuf::as_path), &self.staging)
    }
}

impl Drop for StagedFiles {
    /// Removes the staged files, so that a failed command changes nothing.
    fn drop(&mut self) {
        for (new, _) in &self.files {
            let _ = std::fs::remove_file(new);
        }
    }
}

/// Removes the temporary files of a command that was killed.
fn remove_stale_temp_files(staging: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(staging)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(TEMP_FILE_PREFIX) {
            ignore_not_found(std::fs::remove_file(entry.path()))?;
        }
    }
    Ok(())
}

/// Syncs files or directories. Missing ones are skipped, because syncing the parent directory persists their removal.
fn sync<'a>(
    all: impl ExactSizeIterator<Item = &'a Path>,
    staging: &Path,
) -> Result<(), (PathBuf, io::Error)> {
    let use_syncfs = all.len() > INDIVIDUAL_SYNCS_MAX;
    let mut devices = BTreeSet::new();

    for path in all {
        let file = match File::open(path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            opened => opened.map_err(|e| (path.to_owned(), e))?,
        };

        let result = match file.metadata() {
            Ok(metadata) if use_syncfs && !devices.insert(metadata.dev()) => Ok(()),
            Ok(_) if use_syncfs => rustix::fs::syncfs(&file).map_err(io::Error::from),
            Ok(_) => file.sync_all(),
            Err(e) => Err(e),
        };

        result.map_err(|e| (if use_syncfs { staging } else { path }.to_owned(), e))?;
    }

    Ok(())
}

/// Whether the file at `path` already contains `text`.
pub fn has_content(path: &Path, text: &str) -> bool {
    std::fs::read(path).is_ok_and(|old| old == text.as_bytes())
}

/// Creates `dir` and any missing parents. `touched` is called for each directory that gains an entry.
pub fn make_dir(dir: &Path, touched: &mut dyn FnMut(&Path)) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }

    let Some(parent) = dir.parent() else { return Err(io::ErrorKind::NotFound.into()) };
    make_dir(parent, touched)?;

    match DirBuilder::new().mode(0o700).create(dir) {
        Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(e),
        _ => {}
    }

    touched(parent);
    Ok(())
}

/// Treats the removal of a missing file as a success.
pub fn ignore_not_found(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_write_preserves_the_old_file() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("a/b");
        let mut touched = Vec::new();
        make_dir(&dir, &mut |d| touched.push(d.to_owned())).unwrap();
        assert_eq!(touched, [root.path().to_owned(), root.path().join("a")]);

        let path = dir.join("record");
        let put = |path: &Path, text| {
            let mut staged = StagedFiles::new(root.path());
            staged.stage(path, text).unwrap();
            staged
        };

        put(&path, "old").commit().unwrap();
        drop(put(&path, "given up"));
        assert!(has_content(&path, "old"));

        put(&path, "new").commit().unwrap();
        assert!(has_content(&path, "new"));

        // A directory with that name makes the rename fail, just as a full disk would make the write fail.
        std::fs::create_dir(dir.join("taken")).unwrap();
        assert_eq!(put(&dir.join("taken"), "x").commit().unwrap_err().0, dir.join("taken"));

        let mut staged = StagedFiles::new(root.path());
        for n in 0..40 {
            staged.stage(&dir.join(n.to_string()), "text").unwrap();
        }

        staged.link("/nowhere".into(), dir.join("link"));
        drop(std::mem::replace(&mut staged, StagedFiles::new(root.path())));

        for n in 0..40 {
            std::fs::write(root.path().join(format!("{TEMP_FILE_PREFIX}-{n}")), "killed").unwrap();
        }

        for n in 0..20 {
            staged.stage(&dir.join(n.to_string()), "text").unwrap();
        }

        staged.link("/nowhere".into(), dir.join("link"));
        staged.commit().unwrap();
        assert!(has_content(&dir.join("19"), "text") && dir.join("link").is_symlink());
        assert_eq!(
            std::fs::read_dir(root.path()).unwrap().count(),
            1,
            "no temporary files remain, including those of a killed command"
        );
    }
}
