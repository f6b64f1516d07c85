//! Runs an administrator's shell command and stores an administrator's file on this host, for `crm cluster run` and `copy`.

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use runtime::service::program::Program;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::error::{Result, refuse};
use crate::host::files;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(3600);
/// The maximum size of a command's output and of a copied file. Both must fit in one message as JSON.
const BYTES_MAX: usize = 2 << 20;
/// Appended to a file's name while its new content is written. `csync2` never copies such a file.
pub const TEMPORARY_SUFFIX: &str = ".plinth-copy";

/// The result of a shell command that has run to its end.
#[derive(Serialize, Deserialize)]
pub struct ShellOutput {
    /// Standard output and standard error.
    pub text: String,
    /// The exit status, unless the command succeeded.
    pub failure: Option<String>,
}

/// Runs `command` in `/`, without input.
pub fn run(command: &str) -> Result<ShellOutput> {
    let program = Program {
        path: Path::new("/bin/sh"),
        arguments: &["-c", command],
        variables: &[],
        input: "",
        limit: COMMAND_TIMEOUT,
        output_bytes_max: BYTES_MAX as u64,
    };

    let output = program.run().map_err(|error| error.to_string())?;
    let failure = (!output.status.success()).then(|| output.status.to_string());
    Ok(ShellOutput { text: output.first(BYTES_MAX), failure })
}

/// A regular file with its owner and permissions.
#[derive(Clone, Serialize, Deserialize)]
pub struct CopiedFile {
    path: PathBuf,
    bytes: Vec<u8>,
    mode: u32,
    uid: u32,
    gid: u32,
}

impl CopiedFile {
    pub fn read(path: &Path) -> Result<CopiedFile> {
        let failed = |error: io::Error| format!("cannot read {}: {error}", path.display());
        let metadata = fs::metadata(path).map_err(failed)?;
        if !metadata.is_file() {
            return refuse(format!(
                "cannot copy {}: expected a regular file; use rsync instead",
                path.display()
            ));
        }

        let mut bytes = Vec::new();
        File::open(path)
            .and_then(|file| file.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes))
            .map_err(failed)?;

        if bytes.len() > BYTES_MAX {
            return refuse(format!(
                "cannot copy {}: it has more than {BYTES_MAX} bytes; use rsync instead",
                path.display()
            ));
        }

        let path = std::path::absolute(path).map_err(failed)?;
        Ok(CopiedFile {
            path,
            bytes,
            mode: metadata.mode() & 0o7777,
            uid: metadata.uid(),
            gid: metadata.gid(),
        })
    }

    /// A hash of the content, the permissions and the owner.
    pub fn digest(&self) -> Vec<u8> {
        let attributes = [self.mode, self.uid, self.gid].map(u32::to_le_bytes).concat();
        Sha256::new().chain_update(attributes).chain_update(&self.bytes).finalize().to_vec()
    }

    /// The same file with another destination.
    pub fn with_path(self, path: PathBuf) -> CopiedFile {
        CopiedFile { path, ..self }
    }

    /// Replaces the file on this host atomically. Its directory must exist. If the path is a link, the link's target is replaced.
    pub fn write(&self) -> Result {
        let path = fs::canonicalize(&self.path).unwrap_or_else(|_| self.path.clone());
        if fs::metadata(&path).is_ok_and(|existing| !existing.is_file()) {
            return refuse(format!("cannot replace {}: expected a regular file", path.display()));
        }

        let mut temporary = path.clone().into_os_string();
        temporary.push(TEMPORARY_SUFFIX);

        let temporary = PathBuf::from(temporary);
        files::remove(&temporary)?;

        let written = self
            .create(&temporary)
            .and_then(|()| fs::rename(&temporary, &path))
            .and_then(|()| files::sync_parent(&path));
        if let Err(error) = written {
            files::remove(&temporary)?;
            return refuse(format!("cannot write {}: {error}", path.display()));
        }

        Ok(())
    }

    fn create(&self, path: &Path) -> io::Result<()> {
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        file.write_all(&self.bytes)?;

        // The mode comes last, because a change of the owner clears the setuid and setgid bits.
        fchown(&file, Some(self.uid), Some(self.gid))?;
        file.set_permissions(Permissions::from_mode(self.mode))?;
        file.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_reports_its_output_and_failure() {
        let output = run("echo out; echo err >&2; exit 3").unwrap();
        assert_eq!((output.text.trim(), output.failure.as_deref()), ("out\nerr", Some("exit status: 3")));
        assert_eq!(run("true").unwrap().failure, None);
    }

    #[test]
    fn copy_restores_content_and_permissions() {
        let dir = world::TestDir::new();
        let path = dir.write_file("a.conf", "new");
        fs::set_permissions(&path, Permissions::from_mode(0o2670)).unwrap();

        let file = CopiedFile::read(&path).unwrap();
        fs::remove_file(&path).unwrap();
        dir.write_file("a.conf", "the old content");
        dir.write_file("a.conf.new", "unrelated");
        file.write().unwrap();
        assert_eq!(dir.text("a.conf.new"), "unrelated");
        assert_eq!(
            (dir.text("a.conf").as_str(), fs::metadata(&path).unwrap().mode() & 0o7777),
            ("new", 0o2670)
        );
    }

    #[test]
    fn directories_and_large_files_are_refused() {
        let dir = world::TestDir::new();
        let large = dir.write_file("large", "x".repeat(BYTES_MAX + 1));
        for (path, expected) in [(dir.dir(), "expected a regular file"), (&large, "more than 2097152 bytes")]
        {
            assert!(CopiedFile::read(path).err().unwrap().to_string().contains(expected));
        }
    }
}
