//! Stores this process's [write journals](write_journal) as mapped files in the runtime directory.
//!
//! Only the node daemon enables them, because only its block devices outlive it. Like the table of remote disks, the directory belongs
//! to the whole process.
//!
//! If the file system is full, a journal's file stays too short, and the journal is only in memory. The next daemon then cannot check the
//! unflushed writes, so it takes such a file for a loss.

mod sys;

use std::collections::BTreeSet;
use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, OnceLock};

use base::{Root, lock};
use block::write_journal::{HeapMemory, JournalMemory, WriteJournal};
use sha2::{Digest, Sha256};
use sys::MappedFile;

const DIR: &str = "/run/plinth/write-journals";
const INITIAL_BYTES: usize = 16 << 10;
/// Enough for 1 GiB of large writes, which is far more than a disk retains and has in flight.
const JOURNAL_BYTES_MAX: usize = 16 << 20;

static DIRECTORY: OnceLock<Arc<JournalDirectory>> = OnceLock::new();

/// Enables the journals under `root`. The earlier daemon's journals are deleted unless `has_surviving_writers` is set.
pub fn enable(root: &Root, has_surviving_writers: bool) -> io::Result<()> {
    if DIRECTORY.get().is_none() {
        let directory = JournalDirectory::open(root.join(DIR), has_surviving_writers)?;
        DIRECTORY.get_or_init(|| directory);
    }

    Ok(())
}

/// Opens the journal of the disk with the unique name `disk`. Unless journals are enabled, it records nothing.
pub fn open(disk: &str) -> WriteJournal {
    let Some(directory) = DIRECTORY.get() else { return WriteJournal::default() };

    directory.open_journal(disk).unwrap_or_else(|error| {
        tracing::error!(
            ?disk,
            %error,
            "cannot open the write journal; if this daemon is killed, the next one cannot check the unflushed writes"
        );
        WriteJournal::default()
    })
}

/// Deletes the journal that a closed disk has left, because none of its writers remains.
pub fn forget(disk: &str) {
    let Some(directory) = DIRECTORY.get() else { return };
    let path = directory.path_of(disk);

    let mut leftovers = lock(&directory.leftovers);
    if leftovers.remove(&path) {
        remove_journal(&path);
    }
}

fn remove_journal(path: &Path) {
    if let Err(error) = std::fs::remove_file(path) {
        tracing::warn!(path = %path.display(), %error, "cannot remove the write journal");
    }
}

struct JournalDirectory {
    path: PathBuf,
    /// The files that have content for the next opener, and are not open.
    leftovers: Mutex<BTreeSet<PathBuf>>,
}

impl JournalDirectory {
    fn open(path: PathBuf, keeps_leftovers: bool) -> io::Result<Arc<JournalDirectory>> {
        DirBuilder::new().recursive(true).mode(0o755).create(&path)?;

        let mut leftovers = BTreeSet::new();
        for entry in std::fs::read_dir(&path)? {
            let file = entry?.path();
            if keeps_leftovers {
                leftovers.insert(file);
            } else {
                std::fs::remove_file(file)?;
            }
        }

        Ok(Arc::new(JournalDirectory { path, leftovers: Mutex::new(leftovers) }))
    }

    fn path_of(&self, disk: &str) -> PathBuf {
        self.path.join(base::hex::encode(&Sha256::digest(disk)[..16]))
    }

    fn open_journal(self: &Arc<Self>, disk: &str) -> io::Result<WriteJournal> {
        let path = self.path_of(disk);

        // A disk that is still being removed may have the file open, and two journals must not share it.
        let mut leftovers = lock(&self.leftovers);
        let is_inherited = leftovers.remove(&path);
        if !is_inherited && path.try_exists()? {
            std::fs::remove_file(&path)?;
        }

        let file =
            File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(&path)?;
        let bytes = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
        let content = match MappedFile::new(&file, bytes.clamp(INITIAL_BYTES, JOURNAL_BYTES_MAX)) {
            Ok(mapping) => Content::Mapped(mapping),
            Err(error) => {
                tracing::error!(
                    ?disk,
                    %error,
                    "cannot store the write journal; if this daemon is killed, the disk's next flush fails"
                );

                file.set_len(0)?;
                Content::Unstored(HeapMemory::new(INITIAL_BYTES / size_of::<AtomicU64>()))
            }
        };
        drop(leftovers);

        let is_unknown = is_inherited && (bytes < INITIAL_BYTES || matches!(content, Content::Unstored(_)));
        let memory = JournalFile { directory: Arc::clone(self), path, file, content, is_needed: true };
        let mut journal = WriteJournal::open(Box::new(memory));
        if is_unknown {
            journal.record_unknown_loss();
        }

        Ok(journal)
    }
}

enum Content {
    Mapped(MappedFile),
    /// The file is empty.
    Unstored(HeapMemory),
}

struct JournalFile {
    directory: Arc<JournalDirectory>,
    path: PathBuf,
    file: File,
    content: Content,
    is_needed: bool,
}

impl JournalMemory for JournalFile {
    fn words(&self) -> &[AtomicU64] {
        match &self.content {
            Content::Mapped(mapping) => mapping.words(),
            Content::Unstored(memory) => memory.words(),
        }
    }

    fn grow(&mut self) -> bool {
        let bytes = 2 * size_of_val(self.words());

        match &mut self.content {
            Content::Mapped(mapping) => bytes <= JOURNAL_BYTES_MAX && mapping.grow(&self.file, bytes).is_ok(),
            Content::Unstored(_) => false,
        }
    }

    fn remove(&mut self) {
        self.is_needed = false;
    }
}

impl Drop for JournalFile {
    fn drop(&mut self) {
        let mut leftovers = lock(&self.directory.leftovers);
        let is_replaced = self.file.metadata().is_ok_and(|metadata| metadata.nlink() == 0);
        if is_replaced {
            return;
        }

        if self.is_needed {
            leftovers.insert(self.path.clone());
        } else {
            remove_journal(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use base::Mono;
    use rustix::mount::{
        FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_string, fsmount, fsopen,
    };

    use super::*;

    /// Returns the journal of `disk`, and the number of bytes in its inherited writes.
    fn open(directory: &Arc<JournalDirectory>, disk: &str) -> (WriteJournal, u64) {
        let mut journal = directory.open_journal(disk).unwrap();
        let mut bytes = 0;
        journal.inherit(|write| {
            bytes += write.range().end - write.range().start;
            1
        });

        (journal, bytes)
    }

    fn write(journal: &mut WriteJournal, len: usize) {
        let ticket = journal.begin_write(Mono::ZERO, 0, &[vec![1; len]]);
        journal.acknowledge(ticket, 1);
    }

    #[test]
    fn journal_grows_and_is_inherited_only_if_a_writer_survives() {
        let dir = tempfile::tempdir().unwrap();
        let start = |has_writers| JournalDirectory::open(dir.path().to_owned(), has_writers).unwrap();
        write(&mut open(&start(false), "a").0, 4 << 20);

        let (journal, bytes) = open(&start(true), "a");
        assert_eq!((bytes, journal.loss()), (4 << 20, None));
        assert_eq!(open(&start(true), "b").1, 0);
        assert_eq!(open(&start(false), "a").1, 0);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn journal_that_did_not_fit_is_inherited_as_a_loss_needs_root() {
        let context = fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC).unwrap();
        fsconfig_set_string(&context, "size", "4k").unwrap();
        fsconfig_create(&context).unwrap();
        let mount = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty()).unwrap();
        let path = PathBuf::from(format!("/proc/self/fd/{}", mount.as_raw_fd()));
        let start = || JournalDirectory::open(path.clone(), true).unwrap();

        let first = start();
        write(&mut open(&first, "unflushed").0, 512);
        let (mut flushed, _) = open(&first, "flushed");
        write(&mut flushed, 512);
        flushed.discard_flushed(1);
        drop(flushed);

        let second = start();
        assert_eq!(
            ["unflushed", "flushed"].map(|disk| open(&second, disk).0.loss().is_some()),
            [true, false]
        );
    }

    #[test]
    fn closing_a_replaced_journal_keeps_its_successor() {
        let dir = tempfile::tempdir().unwrap();
        let directory = JournalDirectory::open(dir.path().to_owned(), true).unwrap();
        let (old, _) = open(&directory, "a");
        let (mut new, _) = open(&directory, "a");

        write(&mut new, 512);
        drop((old, new));
        assert_eq!(open(&directory, "a").1, 512);
    }
}
