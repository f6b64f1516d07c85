//! Writes the files of a plan.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, bail};
use runtime::state;

use crate::input;
use crate::plan::PlannedFile;

/// Only the owner may read the files, because any of them may contain passwords.
const MODE: u32 = 0o600;
/// The maximum number of backups of one file.
const BACKUPS_MAX: usize = 100;

/// Backs up all existing files before replacing any. After an interruption, each file is either old or new, and rerunning the
/// command completes the import.
pub fn apply(files: &mut [PlannedFile]) -> Result<()> {
    let mut locks = Vec::new();
    for file in files.iter() {
        let directory = file.path.parent().unwrap_or(Path::new("/"));
        if locks.iter().all(|(locked, _)| locked != directory) {
            state::make_dir(directory).with_context(|| directory.display().to_string())?;
            locks
                .push((directory.to_owned(), ha_admin::conf_file::lock(&file.path).map_err(|e| anyhow!(e))?));
        }

        if input::bytes(&file.path).ok() != file.before {
            bail!("{} changed after it was read; run the import again", file.path.display());
        }
    }

    for file in files.iter_mut() {
        let backup = file.before.as_ref().map(|before| save_backup(&file.path, before)).transpose();
        file.backup_path = backup.with_context(|| format!("cannot back up {}", file.path.display()))?;
    }

    for file in files {
        // Write through a symlink instead of replacing it.
        let real = std::fs::canonicalize(&file.path).unwrap_or_else(|_| file.path.clone());
        state::write_durably(&real, file.text.as_bytes(), MODE)
            .with_context(|| real.display().to_string())?;
        file.is_written = true;
    }

    Ok(())
}

/// Saves a backup next to the file. An identical backup is reused, and a different one is never overwritten.
fn save_backup(path: &Path, bytes: &[u8]) -> io::Result<PathBuf> {
    for number in 0..BACKUPS_MAX {
        let mut name = path.as_os_str().to_owned();
        name.push(if number == 0 { ".before-import".into() } else { format!(".before-import.{number}") });

        let name = PathBuf::from(name);
        match input::bytes(&name) {
            Ok(existing) if existing == bytes => return Ok(name),
            Ok(_) => {}
            Err(e) if e.kind() == ErrorKind::NotFound => {
                return state::write_durably(&name, bytes, MODE).map(|()| name);
            }
            Err(e) => return Err(e),
        }
    }
    Err(io::Error::other(format!("it already has {BACKUPS_MAX} backups (*.before-import*); remove some")))
}
