//! The fast path for files: reads and writes that complete synchronously without waiting for a disk.

use std::io::IoSliceMut;
use std::os::fd::AsFd;

use block::FastRead;
use rustix::io::{ReadWriteFlags, preadv2};

use super::residency::ResidencyWindow;
use crate::Ring;
use crate::open_file::{FileShared, IoPath};
use crate::zero_copy::LOAN_BYTES_MIN;

/// The largest read that the fast path copies. For larger reads, the slow path is 10% faster with libiscsi, whose commands arrive one
/// at a time.
const COPY_BYTES_MAX: usize = 64 << 10;

/// Reads from the page cache. With a `window`, the result may be a zero-copy loan of the pages.
pub(super) fn read(
    ring: &Ring,
    file: &FileShared,
    offset: u64,
    len: usize,
    window: Option<&ResidencyWindow>,
) -> Option<FastRead> {
    if file.options.direct
        || file.io_paths.reads == IoPath::Workers
        || !file.geometry().has(offset, len as u64)
    {
        return None;
    }

    let fd = file.fd.as_fd();
    if let Some(window) = window.filter(|_| len >= LOAN_BYTES_MIN && file.is_zero_copy()) {
        // A splice would block on missing pages.
        let is_cached = if file.is_memory() { Some(true) } else { window.has_all(fd, offset, len) };
        if is_cached == Some(false) {
            return None;
        }
        if let Some(loan) = is_cached.and_then(|_| ring.pipes.lend(fd, offset, len)) {
            return Some(FastRead::ZeroCopy(loan));
        }
    }

    if len > COPY_BYTES_MAX {
        return None;
    }

    let mut buf = ring.pool().get(len);
    let read = if file.is_memory() {
        rustix::io::pread(fd, &mut *buf, offset)
    } else {
        preadv2(fd, &mut [IoSliceMut::new(&mut buf)], offset, ReadWriteFlags::NOWAIT)
    };

    (read == Ok(len)).then_some(FastRead::Bytes(buf))
}

/// Writes to an in-memory file. No other file is certain to accept a whole write without blocking.
pub(super) fn write(file: &FileShared, offset: u64, data: &[u8]) -> bool {
    file.is_memory()
        && !file.options.read_only
        && file.geometry().has(offset, data.len() as u64)
        && rustix::io::pwrite(&*file.fd, data, offset) == Ok(data.len())
}
