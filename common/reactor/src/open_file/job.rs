//! A file operation as plain system calls, which block for as long as the disk takes. It runs outside the reactor threads.

use std::io::{IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use block::{Buf, Extent, ExtentState, IoError, IoErrorKind, Op};
use rustix::fs::FallocateFlags;
use rustix::io::{Errno, ReadWriteFlags};
use smallvec::SmallVec;

use super::FileShared;
use crate::offload::{DetachedBufs, OffloadResult};

/// The size of each write if a range can only be zeroed by writing.
const ZEROES_BYTES: usize = 256 * 1024;
/// A block of zeroes against which a discarded range is compared. Its size is the smallest chunk size of a thin pool.
static ZERO_BLOCK: [u8; 64 << 10] = [0; 64 << 10];
/// The maximum number of extents that one [`Op::Map`] reports. The rest of the range is reported as mapped.
const EXTENTS_MAX: usize = 4096;
/// The maximum number of iovecs per system call.
const VECTORS_MAX: usize = 1024;

/// A blocking file operation. Its request stays parked in the submitting ring.
pub(crate) struct FileJob {
    pub key: u64,
    pub file: Arc<FileShared>,
    pub op: Op,
    pub offset: u64,
    pub len: u64,
    /// The number of bytes already transferred.
    pub done: u64,
    pub bufs: DetachedBufs,
}

impl FileJob {
    pub fn run(mut self) -> OffloadResult {
        let mut extents = Vec::new();
        let is_flush_or_fua = matches!(self.op, Op::Flush | Op::Write { fua: true })
            || (self.file.options.sync && matches!(self.op, Op::Write { .. }));
        let needs_sync = self.needs_sync();

        // Read the count first, so that the writeback errors that occur during the operation can be told apart.
        let errors_before =
            if is_flush_or_fua || needs_sync { self.file.disk.writeback_monitor.error_count() } else { 0 };

        let result = match self.op {
            Op::Read | Op::Write { .. } => self.transfer(),
            Op::Flush => self.flush(),
            Op::Discard => self.discard(),
            Op::WriteZeroes { unmap } => self.zero(unmap),
            Op::Map => query_extents(self.fd(), self.offset, self.len).map(|found| extents = found),
            Op::Share { .. } => unreachable!("`check` refuses it"),
        };

        if is_flush_or_fua && let Err(error) = &result {
            // A write that runs out of space is simply rejected. No other data is lost.
            let is_rejected_write = error.kind == IoErrorKind::NoSpace && self.op != Op::Flush;
            if !is_rejected_write {
                self.file.disk.writeback_monitor.record_failure(errors_before, *error);
            }
        }

        let result = if needs_sync { result.and_then(|()| self.sync_zeroes(errors_before)) } else { result };
        self.file.record_result(self.op, result.is_ok());

        OffloadResult { key: self.key, bufs: self.bufs, extents, result }
    }

    fn flush(&self) -> Result<(), IoError> {
        let started = self.file.changes.as_ref().map(|changes| (changes, changes.begin_flush()));
        self.fdatasync().map_err(|e| self.error(e))?;

        if let Some((changes, coverage)) = started {
            changes.end_flush(coverage);
        }
        Ok(())
    }

    /// Whether the operation needs an explicit sync. It does if it zeroes a range of a device that has no volatile cache, because
    /// O_DSYNC is not guaranteed to cover `fallocate`. A discard that may leave the old data needs no sync.
    fn needs_sync(&self) -> bool {
        self.file.options.sync
            && match self.op {
                Op::WriteZeroes { .. } => true,
                Op::Discard => self.file.features.discard_zeroes,
                Op::Read | Op::Write { .. } | Op::Flush | Op::Map | Op::Share { .. } => false,
            }
    }

    /// Puts the zeroed range on stable storage. `errors_before` is the writeback error count from before the range was zeroed.
    fn sync_zeroes(&self, errors_before: u64) -> Result<(), IoError> {
        let monitor = &self.file.disk.writeback_monitor;
        if let Err(errno) = self.fdatasync() {
            let error = io_error(errno.raw_os_error(), Some(self.offset));
            monitor.record_failure(errors_before, error);
            return Err(error);
        }

        // The kernel may have reported the writeback error to a concurrent call instead.
        if monitor.error_count() != errors_before {
            return Err(IoError::at(IoErrorKind::Medium, self.offset));
        }

        Ok(())
    }

    fn fdatasync(&self) -> Result<(), Errno> {
        #[cfg(test)]
        self.file.fdatasync_calls.fetch_add(1, Ordering::Relaxed);
        retry_on_eintr(|| rustix::fs::fdatasync(self.fd()))
    }

    fn fd(&self) -> BorrowedFd<'_> {
        self.file.fd.as_fd()
    }

    fn error(&self, errno: Errno) -> IoError {
        io_error(errno.raw_os_error(), Some(self.offset + self.done))
    }

    fn transfer(&mut self) -> Result<(), IoError> {
        let alignment = self.file.alignment as usize;
        let is_aligned =
            |b: &[u8]| (b.as_ptr() as usize).is_multiple_of(alignment) && b.len().is_multiple_of(alignment);
        let needs_bounce = alignment > 1 && !self.bufs.iter().all(|b| is_aligned(b));
        if needs_bounce {
            return self.transfer_via_bounce();
        }

        while self.done < self.len {
            let transferred = if self.op == Op::Read { self.read() } else { self.write() };
            match transferred.map_err(|e| self.error(e))? {
                // The file was truncated.
                0 => return Err(IoError::at(IoErrorKind::Medium, self.offset + self.done)),
                n => self.done += n as u64,
            }
        }

        Ok(())
    }

    /// Transfers through a bounce buffer that is aligned for O_DIRECT.
    fn transfer_via_bounce(&mut self) -> Result<(), IoError> {
        let mut bounce = Buf::zeroed(self.len as usize);
        if self.op != Op::Read {
            let bytes = self.bufs.iter().flat_map(|b| b.iter());
            for (to, from) in bounce.iter_mut().zip(bytes) {
                *to = *from;
            }
        }

        let original = std::mem::replace(&mut self.bufs, std::iter::once(bounce.detach()).collect());
        let already_done = self.done as usize;
        let result = self.transfer();
        let bounce = std::mem::replace(&mut self.bufs, original);

        if self.op == Op::Read {
            let bytes = bounce.iter().flat_map(|b| b.iter());
            let pairs = self.bufs.iter_mut().flat_map(|b| b.iter_mut()).zip(bytes);
            for (to, from) in pairs.skip(already_done) {
                *to = *from;
            }
        }

        result
    }

    fn read(&mut self) -> Result<usize, Errno> {
        let fd = Arc::clone(&self.file.fd);
        let offset = self.offset + self.done;
        let mut skip = self.done as usize;
        let mut slices = SmallVec::<[IoSliceMut<'_>; 4]>::new();

        for b in self.bufs.iter_mut() {
            let from = skip.min(b.len());
            skip -= from;

            if from < b.len() && slices.len() < VECTORS_MAX {
                slices.push(IoSliceMut::new(&mut b[from..]));
            }
        }

        retry_on_eintr(|| rustix::io::preadv(&*fd, &mut slices, offset))
    }

    fn write(&self) -> Result<usize, Errno> {
        let mut skip = self.done as usize;
        let mut slices = SmallVec::<[IoSlice<'_>; 4]>::new();

        for b in &self.bufs {
            let from = skip.min(b.len());
            skip -= from;
            if from < b.len() && slices.len() < VECTORS_MAX {
                slices.push(IoSlice::new(&b[from..]));
            }
        }

        let offset = self.offset + self.done;
        let is_fua = self.op == Op::Write { fua: true };

        // On a block device, a blocking direct write with RWF_DSYNC is sent with FUA, and then followed by a flush as well.
        let flushes_instead = is_fua && self.file.is_block_device && self.file.options.direct;
        if is_fua && !flushes_instead {
            return retry_on_eintr(|| {
                rustix::io::pwritev2(self.fd(), &slices, offset, ReadWriteFlags::DSYNC)
            });
        }

        let written = retry_on_eintr(|| match &slices[..] {
            [only] => rustix::io::pwrite(self.fd(), only, offset),
            many => rustix::io::pwritev(self.fd(), many, offset),
        })?;

        if flushes_instead && !self.file.options.sync {
            self.fdatasync()?;
        }
        Ok(written)
    }

    /// Discards the range. If that is unsupported, the old data stays, unless the device promises that discarded ranges read as
    /// zeroes. Mirrors rely on that promise to keep their images equal.
    fn discard(&mut self) -> Result<(), IoError> {
        let done = if self.file.is_block_device {
            let range = [self.offset, self.len];

            // SAFETY: BLKDISCARD reads two integers, which outlive the call.
            let done = unsafe { libc::ioctl(self.file.fd.as_raw_fd(), BLKDISCARD, range.as_ptr()) };
            if done == 0 {
                Ok(())
            } else {
                Err(Errno::from_io_error(&std::io::Error::last_os_error()).unwrap_or(Errno::IO))
            }
        } else {
            self.allocate(FallocateFlags::PUNCH_HOLE)
        };

        match done {
            Err(Errno::OPNOTSUPP | Errno::NOSYS) if self.file.features.discard_zeroes => {
                self.zero_remaining_data()
            }
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
            done => done.map_err(|e| self.error(e)),
        }
    }

    fn allocate(&self, mode: FallocateFlags) -> Result<(), Errno> {
        #[cfg(test)]
        if self.file.lacks_fallocate.load(Ordering::Relaxed) {
            return Err(Errno::OPNOTSUPP);
        }

        let mode = mode | FallocateFlags::KEEP_SIZE;
        retry_on_eintr(|| rustix::fs::fallocate(self.fd(), mode, self.offset, self.len))
    }

    fn zero(&mut self, unmap: bool) -> Result<(), IoError> {
        if unmap {
            match self.allocate(FallocateFlags::PUNCH_HOLE) {
                Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => {}
                done => return done.map_err(|e| self.error(e)),
            }

            if self.file.zeroes_by_discard.load(Ordering::Relaxed) {
                return self.zero_by_discard();
            }
        }

        match self.allocate(FallocateFlags::ZERO_RANGE) {
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => self.zero_by_writing(),
            done => done.map_err(|e| self.error(e)),
        }
    }

    /// Discards the range, then writes zeroes to the blocks that still hold data. A device ignores the discard of a partial
    /// chunk, and may ignore the whole discard.
    fn zero_by_discard(&mut self) -> Result<(), IoError> {
        self.discard()?;
        self.zero_remaining_data()
    }

    /// Writes zeroes only to the blocks that do not read as zeroes, so that holes stay unallocated.
    fn zero_remaining_data(&mut self) -> Result<(), IoError> {
        let mut buffer = Buf::zeroed(ZEROES_BYTES.min(self.len as usize));
        while self.done < self.len {
            let at = self.offset + self.done;
            let len = buffer.len().min((self.len - self.done) as usize);
            let read = retry_on_eintr(|| rustix::io::pread(self.fd(), &mut buffer[..len], at))
                .map_err(|e| self.error(e))?;
            if read == 0 {
                return Err(IoError::at(IoErrorKind::Medium, at));
            }

            for (start, block) in
                (at..).step_by(ZERO_BLOCK.len()).zip(buffer[..read].chunks_mut(ZERO_BLOCK.len()))
            {
                if *block != ZERO_BLOCK[..block.len()] {
                    block.fill(0);
                    let written = retry_on_eintr(|| rustix::io::pwrite(self.fd(), block, start));
                    if written.map_err(|e| self.error(e))? < block.len() {
                        return Err(IoError::at(IoErrorKind::Medium, start));
                    }
                }
            }

            self.done += read as u64;
        }

        Ok(())
    }

    fn zero_by_writing(&mut self) -> Result<(), IoError> {
        let zeroes = Buf::zeroed(ZEROES_BYTES.min(self.len as usize));
        while self.done < self.len {
            let n = zeroes.len().min((self.len - self.done) as usize);
            let at = self.offset + self.done;
            let transferred = retry_on_eintr(|| rustix::io::pwrite(self.fd(), &zeroes[..n], at));
            match transferred.map_err(|e| self.error(e))? {
                0 => return Err(IoError::at(IoErrorKind::Medium, at)),
                written => self.done += written as u64,
            }
        }

        Ok(())
    }
}

/// _IO(0x12, 119)
const BLKDISCARD: libc::Ioctl = 0x1277;

fn retry_on_eintr<T>(mut call: impl FnMut() -> Result<T, Errno>) -> Result<T, Errno> {
    loop {
        match call() {
            Err(Errno::INTR) => {}
            done => return done,
        }
    }
}

/// Converts an errno and an offset to an `IoError`.
pub(crate) fn io_error(errno: i32, offset: Option<u64>) -> IoError {
    let kind = match errno {
        libc::EIO | libc::EREMOTEIO | libc::EILSEQ | libc::ENODATA => IoErrorKind::Medium,
        libc::ENOSPC | libc::EDQUOT | libc::EFBIG => IoErrorKind::NoSpace,
        libc::EROFS | libc::EPERM => IoErrorKind::ReadOnly,
        libc::EOPNOTSUPP | libc::ENOSYS => IoErrorKind::Unsupported,
        libc::ENXIO | libc::ENODEV | libc::EBADF | libc::ESTALE => IoErrorKind::Gone,
        libc::ETIMEDOUT => IoErrorKind::TimedOut,
        libc::EBADE => IoErrorKind::ReservationConflict,
        libc::EINVAL => IoErrorKind::Misaligned,
        _ => IoErrorKind::Other,
    };
    IoError { kind, offset, errno: Some(errno) }
}

/// Queries the file system for the data and holes in a range.
fn query_extents(fd: BorrowedFd<'_>, offset: u64, len: u64) -> Result<Vec<Extent>, IoError> {
    use rustix::fs::{SeekFrom, seek};

    let end = offset + len;
    let mut found: Vec<Extent> = Vec::new();
    let mut at = offset;
    while at < end {
        if found.len() >= EXTENTS_MAX {
            found.push(Extent { offset: at, len: end - at, state: ExtentState::Mapped });
            break;
        }

        let data = match seek(fd, SeekFrom::Data(at)) {
            Ok(d) => d.min(end),
            // No data from here to the end of the file.
            Err(Errno::NXIO) => end,
            Err(e) => return Err(io_error(e.raw_os_error(), Some(at))),
        };
        if data > at {
            found.push(Extent { offset: at, len: data - at, state: ExtentState::Hole });
            at = data;
            continue;
        }

        let hole = seek(fd, SeekFrom::Hole(at)).map_or(end, |h| h.clamp(at + 1, end));
        found.push(Extent { offset: at, len: hole - at, state: ExtentState::Mapped });
        at = hole;
    }

    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::Ordering;

    use block::Op;

    use crate::{BlockingDevice, FileDevice, FileOptions};

    #[test]
    fn discard_zeroes_the_range_without_hole_punching() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(1 << 20).unwrap();

        let device = Arc::new(FileDevice::open(file.path(), FileOptions::default()).unwrap());
        device.0.lacks_fallocate.store(true, Ordering::Relaxed);

        let user = BlockingDevice::open(device as _).unwrap();
        user.write(0, &[1; 3 * 4096], false).unwrap();
        user.apply(Op::Discard, 4096, 4096).unwrap();
        assert_eq!(user.read(0, 3 * 4096).unwrap()[..], [[1_u8; 4096], [0; 4096], [1; 4096]].concat());
    }

    #[test]
    fn sole_writer_skips_only_flushes_that_cover_no_change() {
        for sole_writer in [false, true] {
            let file = tempfile::NamedTempFile::new().unwrap();
            file.as_file().set_len(1 << 20).unwrap();

            let options = FileOptions { sole_writer, ..FileOptions::default() };
            let device = Arc::new(FileDevice::open(file.path(), options).unwrap());
            let user = BlockingDevice::open(device.clone() as _).unwrap();
            let flush_syncs = || {
                device.0.fdatasync_calls.store(0, Ordering::Relaxed);
                user.flush().unwrap();
                device.0.fdatasync_calls.load(Ordering::Relaxed) == 1
            };

            assert!(flush_syncs(), "the previous user may have written");
            assert_eq!(flush_syncs(), !sole_writer);

            user.write(0, &[1; 4096], true).unwrap();
            user.read(0, 4096).unwrap();
            assert_eq!(flush_syncs(), !sole_writer);

            user.write(0, &[1; 4096], false).unwrap();
            assert!(flush_syncs());

            for op in [Op::WriteZeroes { unmap: false }, Op::Discard] {
                user.apply(op, 0, 4096).unwrap();
                assert!(flush_syncs(), "{op:?}");
            }
        }
    }

    #[test]
    fn zeroes_are_synced_only_without_volatile_cache() {
        for sync in [false, true] {
            let file = tempfile::NamedTempFile::new().unwrap();
            file.as_file().set_len(1 << 20).unwrap();

            let options = FileOptions { sync, ..FileOptions::default() };
            let device = Arc::new(FileDevice::open(file.path(), options).unwrap());
            let user = BlockingDevice::open(device.clone() as _).unwrap();

            for op in [Op::WriteZeroes { unmap: false }, Op::WriteZeroes { unmap: true }, Op::Discard] {
                user.write(4096, &[1; 4096], false).unwrap();
                user.apply(op, 4096, 4096).unwrap();
                let calls = device.0.fdatasync_calls.swap(0, Ordering::Relaxed);
                assert_eq!(calls, u64::from(sync), "{op:?}, sync: {sync}");
            }
        }
    }
}
