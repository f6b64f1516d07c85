//! Runs operations synchronously on one disk, for tools and tests. gfs2/core/src/node performs the same steps concurrently.

use block::IoError;
use gfs2_formats::ondisk::{Disk, FieldFault};

use crate::fs::change::{DataWrite, FsChange, WriteSource};
use crate::fs::error::{OpError, OpResult, UserError};
use crate::fs::file_data::{self, DataLocation};
use crate::fs::glock::Glock;
use crate::fs::mount::journal_log::{BlockWrite, CommitReason, JournalCommit};
use crate::fs::mount::{FileSystem, FsOptions, MountError, Replays};
use crate::fs::timestamp::Timestamp;
use crate::fs::view::BlockView;
use crate::fs::{grow, quota};

/// The number of zero bytes written per request.
const ZERO_WRITE_BYTES: usize = 1 << 20;

/// Why an operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BlockingOpError {
    /// An I/O error.
    #[error(transparent)]
    Io(#[from] IoError),
    /// The file system refused the operation.
    #[error(transparent)]
    Refused(#[from] UserError),
    /// The file system is corrupt.
    #[error("{0}; run fsck.gfs2")]
    Corrupt(FieldFault),
}

/// A file system mounted on a synchronous disk.
#[derive(Debug)]
pub struct BlockingMount<D> {
    pub(crate) fs: FileSystem,
    pub(crate) disk: D,
    /// The current time, for timestamps.
    pub now: Timestamp,
    /// The caller is exempt from quota limits.
    pub is_privileged: bool,
}

impl<D: Disk> BlockingMount<D> {
    /// Mounts the file system on `disk`.
    pub fn open(
        mut disk: D,
        options: FsOptions,
        now: Timestamp,
    ) -> Result<(BlockingMount<D>, Replays), MountError> {
        let (fs, replayed) = FileSystem::open(&mut disk, options, now)?;
        let mut mount = BlockingMount { fs, disk, now, is_privileged: false };

        for (jid, _) in replayed.iter().filter(|(jid, _)| *jid != options.jid && !options.is_read_only) {
            match mount.until_done(|change| quota::merge_departed_node(change, *jid)) {
                Err(BlockingOpError::Io(e)) => return Err(MountError::Read(e.into())),
                Err(BlockingOpError::Corrupt(fault)) => return Err(MountError::Read(fault.into())),
                // If there is no space to merge the changes, they stay in that node's files.
                Ok(()) | Err(BlockingOpError::Refused(_)) => {}
            }
        }

        Ok((mount, replayed))
    }

    /// The underlying file system state.
    pub fn file_system(&self) -> &FileSystem {
        &self.fs
    }

    /// Returns the disk without writing anything more, as after a power failure.
    pub fn abandon(self) -> D {
        self.disk
    }

    fn load(&mut self, blocks: &[(Glock, u64)]) -> Result<(), BlockingOpError> {
        let geometry = self.fs.system().geometry;
        for (owner, at) in blocks {
            let mut bytes = vec![0; geometry.block_bytes];
            self.disk.read(at * geometry.bytes(), &mut bytes)?;
            self.fs.expect(*owner, *at);
            self.fs.load(*at, Some(bytes.into()));
        }

        Ok(())
    }

    /// Runs a read-only operation.
    pub fn run_read_only<T>(
        &mut self,
        operation: impl Fn(&dyn BlockView) -> OpResult<T>,
    ) -> Result<T, BlockingOpError> {
        loop {
            match self.fs.with_view(&operation) {
                Ok(value) => {
                    self.fs.shrink_cache();
                    return Ok(value);
                }
                Err(error) => self.resolve_error(error)?,
            }
        }
    }

    /// Runs a modifying operation. `buffer` is the buffer that its data writes refer to.
    pub fn change<T>(
        &mut self,
        buffer: &[u8],
        operation: impl Fn(&mut FsChange<'_>) -> OpResult<T>,
    ) -> Result<T, BlockingOpError> {
        let mut has_committed = false;
        loop {
            let is_privileged = self.is_privileged;
            let result = self.fs.change(self.now, |change| {
                change.is_privileged = is_privileged;
                operation(change)
            });

            match result {
                Ok((value, writes)) => {
                    writes.into_iter().try_for_each(|write| self.write_data(write, buffer))?;
                    self.fs.shrink_cache();

                    if self.fs.is_commit_due() {
                        self.sync()?;
                    }

                    if self.fs.is_checkpoint_due() {
                        self.free_journal_space()?;
                    }

                    return Ok(value);
                }
                // Another commit cannot free any more space.
                Err(OpError::Commit) if has_committed => return Err(UserError::NoSpace.into()),
                Err(error) => {
                    has_committed |= error == OpError::Commit;
                    self.resolve_error(error)?;
                }
            }
        }
    }

    fn resolve_error(&mut self, error: OpError) -> Result<(), BlockingOpError> {
        match error {
            OpError::Missing(blocks) => self.load(&blocks),
            // There is no lock manager.
            OpError::Lock(..) => Err(UserError::Unsupported.into()),
            OpError::Commit => self.free_journal_space(),
            OpError::Truncating(at) => self.until_done(|change| file_data::continue_truncate(change, at)),
            OpError::ZeroGap(at, until) => self.until_done(|change| file_data::zero_gap(change, at, until)),
            OpError::Quotas => self.until_done(quota::merge_changes),
            OpError::Refused(user_error) => Err(user_error.into()),
            OpError::Corrupt(fault) => Err(BlockingOpError::Corrupt(fault)),
        }
    }

    /// Repeats an operation until it returns true.
    pub fn until_done(
        &mut self,
        operation: impl Fn(&mut FsChange<'_>) -> OpResult<bool>,
    ) -> Result<(), BlockingOpError> {
        while !self.change(&[], &operation)? {}
        Ok(())
    }

    fn write_data(&mut self, write: DataWrite, buffer: &[u8]) -> Result<(), BlockingOpError> {
        match write.source {
            WriteSource::CallerBuffer(range) => self.disk.write(write.at, &buffer[range])?,
            WriteSource::Bytes(bytes) => self.disk.write(write.at, &bytes)?,
            // `Disk` has no discard operation.
            WriteSource::Discard(_) => {}
            WriteSource::Zeroes(len) => {
                let zeroes = vec![0; ZERO_WRITE_BYTES.min(len as usize)];
                let mut done = 0;
                while done < len {
                    let chunk_len = (len - done).min(ZERO_WRITE_BYTES as u64);
                    self.disk.write(write.at + done, &zeroes[..chunk_len as usize])?;
                    done += chunk_len;
                }
            }
        }
        Ok(())
    }

    fn write_all(&mut self, writes: &[BlockWrite]) -> Result<(), BlockingOpError> {
        let bytes = self.fs.system().geometry.bytes();
        writes.iter().try_for_each(|write| self.disk.write(write.block * bytes, &write.bytes))?;
        Ok(())
    }

    fn commit(&mut self, reason: CommitReason) -> Result<(), BlockingOpError> {
        let Some(JournalCommit { blocks, header, .. }) = self.fs.commit(self.now, reason) else {
            return Ok(());
        };

        let result = self.write_all(&blocks).and_then(|()| {
            self.disk.flush()?;
            self.write_all(std::slice::from_ref(&header))?;
            Ok(self.disk.flush()?)
        });

        match result {
            Ok(()) => self.fs.committed(),
            // The state of the journal is now unknown.
            Err(_) => self.fs.withdraw(),
        }
        result
    }

    fn checkpoint(&mut self) -> Result<(), BlockingOpError> {
        let writes = self.fs.checkpoint();
        if writes.is_empty() {
            return Ok(());
        }

        let result = self.write_all(&writes).and_then(|()| Ok(self.disk.flush()?));
        match result {
            Ok(()) => self.fs.checkpointed(),
            Err(_) => self.fs.withdraw(),
        }
        result
    }

    fn free_journal_space(&mut self) -> Result<(), BlockingOpError> {
        self.commit(CommitReason::Changes)?;
        self.checkpoint()?;
        self.commit(CommitReason::FreeSpace)
    }

    /// Returns once all changes are on stable storage.
    pub fn sync(&mut self) -> Result<(), BlockingOpError> {
        self.commit(CommitReason::Changes)?;
        Ok(self.disk.flush()?)
    }

    /// Frees all unlinked inodes. None of them may be open, which is the case right after mounting.
    pub fn reap(&mut self) -> Result<u64, BlockingOpError> {
        let mut freed = 0;
        for number in 0..self.fs.system().groups.len() {
            for at in self.run_read_only(|view| crate::fs::orphans::unlinked(view, number))? {
                self.until_done(|change| crate::fs::orphans::reap(change, at))?;
                freed += 1;
            }
        }

        Ok(freed)
    }

    /// Frees an inode that has lost its last link. The inode must not be open.
    pub fn release(&mut self, unlinked: Option<u64>) -> Result<(), BlockingOpError> {
        unlinked.map_or(Ok(()), |at| self.until_done(|change| crate::fs::orphans::reap(change, at)))
    }

    /// Reads up to `len` bytes of a file.
    pub fn read(&mut self, at: u64, offset: u64, len: usize) -> Result<Vec<u8>, BlockingOpError> {
        let pieces = self.run_read_only(|view| file_data::read(view, at, offset, len as u64))?;
        let mut out = Vec::new();

        for piece in pieces {
            let start = out.len();
            out.resize(start + piece.len as usize, 0);

            match piece.from {
                DataLocation::Zeroes => {}
                DataLocation::Disk(at) => self.disk.read(at, &mut out[start..])?,
                DataLocation::Memory(block, from) => {
                    out[start..].copy_from_slice(&block[from..from + piece.len as usize]);
                }
            }
        }

        Ok(out)
    }

    /// Writes all of `bytes` into a file.
    pub fn write(&mut self, at: u64, offset: u64, bytes: &[u8]) -> Result<(), BlockingOpError> {
        let mut done = 0;
        while done < bytes.len() {
            let rest = &bytes[done..];
            done += self.change(rest, |change| file_data::write(change, at, offset + done as u64, rest))?;
        }
        Ok(())
    }

    /// Checkpoints everything and marks the journal as clean.
    fn checkpoint_and_mark_clean(&mut self) -> Result<(), BlockingOpError> {
        self.until_done(quota::merge_changes)?;
        self.change(&[], quota::merge_statfs_changes)?;

        // The two merges have modified blocks, which must be checkpointed too.
        self.free_journal_space()?;
        self.commit(CommitReason::Unmount)
    }

    /// Refuses changes until `thaw` is called. Until then, the disk is in the same state as after an unmount, and can be copied.
    pub fn freeze(&mut self) -> Result<(), BlockingOpError> {
        self.checkpoint_and_mark_clean()?;
        self.fs.freeze(true);
        Ok(())
    }

    /// Accepts changes again.
    pub fn thaw(&mut self) {
        self.fs.freeze(false);
    }

    /// Extends the file system to the size of its disk. Returns the number of new resource groups.
    pub fn grow(&mut self) -> Result<usize, BlockingOpError> {
        let blocks = self.disk.size_bytes() / self.fs.system().geometry.bytes();
        let before = self.fs.system().groups.len();

        loop {
            match self.fs.grow(self.now, blocks) {
                Ok(true) => return Ok(self.fs.system().groups.len() - before),
                Ok(false) => {}
                Err(error) => self.resolve_error(error)?,
            }
        }
    }

    /// Adds a journal of `mib` MiB for one more node, and returns its ID.
    pub fn add_journal(&mut self, mib: u64) -> Result<usize, BlockingOpError> {
        self.until_done(grow::free_partial_journal)?;
        self.change(&[], grow::begin_journal)?;
        self.until_done(|change| grow::fill_journal(change, mib << 20))?;

        let jid = self.change(&[], grow::finish_journal)?;

        // Checkpoint, because other nodes find the journal by reading the disk.
        self.free_journal_space()?;
        Ok(jid)
    }

    /// Unmounts the file system cleanly, so that the next mount has nothing to replay.
    pub fn close(mut self) -> Result<D, BlockingOpError> {
        self.thaw();
        if !self.fs.options().is_read_only {
            self.checkpoint_and_mark_clean()?;
        }

        Ok(self.disk)
    }
}
