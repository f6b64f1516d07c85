//! Files that can be replaced even on a full disk. A node needs this because it must write its state before it can take over from
//! another node.
//!
//! Two spare files, `<name>.spare` and `<name>.spare2`, reserve blocks for each file. If no new file can be created, the new content
//! is written to the first spare, which is then exchanged with the file. The old file is now the first spare, but may be too small for
//! the next write, so the second spare replaces it. Spare files do not help on a copy-on-write file system.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rustix::fs::{CWD, RenameFlags, renameat_with};

use crate::state::durable::{sync_parent_dir, with_suffix, write_durably};

const SPARES: [&str; 2] = [".spare", ".spare2"];
/// A file can grow by at least this many bytes on a full disk.
const GROWTH_BYTES: usize = 16 << 10;

/// Like [`write_durably`], but falls back to a spare file on a full disk. Trailing spaces must not change the meaning of `text`.
pub fn write_with_reserve(path: &Path, text: &[u8], mode: u32) -> io::Result<()> {
    match write_durably(path, text, mode) {
        Ok(()) => {
            // Ignore a failure: the text is already durable, and the next write tries again to allocate the spares.
            let _ = SPARES
                .iter()
                .try_for_each(|suffix| preallocate_spare(&with_suffix(path, suffix), text.len(), mode));
            Ok(())
        }
        Err(e) if matches!(e.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
            write_via_spare(path, text).map_err(|_| e)
        }
        Err(e) => Err(e),
    }
}

fn preallocate_spare(spare: &Path, bytes: usize, mode: u32) -> io::Result<()> {
    if fs::metadata(spare).is_ok_and(|metadata| metadata.len() >= (bytes + GROWTH_BYTES) as u64) {
        return Ok(());
    }

    let file = OpenOptions::new().write(true).create(true).truncate(false).mode(mode).open(spare)?;
    overwrite(&file, b"", bytes + 2 * GROWTH_BYTES)
}

/// Overwrites `file` and pads it with spaces. It is never truncated, because that would free its blocks.
fn overwrite(mut file: &File, text: &[u8], bytes: usize) -> io::Result<()> {
    let mut all = text.to_vec();
    all.resize(bytes.max(text.len()), b' ');
    file.write_all(&all).and_then(|()| file.sync_all())
}

fn write_via_spare(path: &Path, text: &[u8]) -> io::Result<()> {
    let [spare, second] = SPARES.map(|suffix| with_suffix(path, suffix));

    // Until the previous exchange is durable, a crash would make the spare the current file again.
    sync_parent_dir(path)?;
    let file = OpenOptions::new().write(true).open(&spare)?;
    overwrite(&file, text, usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?)?;

    match renameat_with(CWD, &spare, CWD, path, RenameFlags::EXCHANGE) {
        Err(rustix::io::Errno::NOENT) => fs::rename(&spare, path)?,
        exchanged => exchanged?,
    }

    sync_parent_dir(path)?;

    // This rename uses up the second spare, so it fails on later exchanges. By then, the file and the first spare are both large
    // enough.
    let _ = fs::rename(second, spare);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn file_grows_and_shrinks_within_reserved_space() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        assert!(write_via_spare(&path, b"nothing was set aside").is_err() && !path.exists());

        write_with_reserve(&path, b"first", 0o600).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"first");

        let stat = |suffix| {
            fs::metadata(with_suffix(&path, suffix))
                .map(|metadata| (metadata.ino(), metadata.len(), metadata.mode() & 0o777))
        };

        let spares = SPARES.map(|suffix| stat(suffix).unwrap());
        assert!(spares.iter().all(|&(_, bytes, mode)| bytes > GROWTH_BYTES as u64 && mode == 0o600));

        for (round, bytes) in [GROWTH_BYTES, GROWTH_BYTES + 5, 1, 9000, 2].into_iter().enumerate() {
            let text = vec![b'a' + round as u8; bytes];
            write_via_spare(&path, &text).unwrap();
            assert_eq!(fs::read(&path).unwrap().trim_ascii_end(), text);
            assert_eq!(
                [stat("").unwrap(), stat(SPARES[0]).unwrap()],
                [spares[round % 2], spares[1 - round % 2]]
            );
        }

        write_with_reserve(&path, b"there is room again", 0o600).unwrap();
        assert!(SPARES.iter().all(|suffix| stat(suffix).is_ok()));

        fs::remove_file(&path).unwrap();
        write_via_spare(&path, b"anew").unwrap();
        assert_eq!(fs::read(&path).unwrap().trim_ascii_end(), b"anew");
    }
}
