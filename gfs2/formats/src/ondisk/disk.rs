//! The synchronous disk interface of the tools, and an in-memory overlay.

use std::collections::BTreeMap;
use std::ops::Range;

use block::{IoError, IoErrorKind, SparseBytes};

/// A device, a file or memory that holds a file system. All calls block until they complete.
pub trait Disk {
    /// The size in bytes.
    fn size_bytes(&self) -> u64;
    /// Fills `bytes` from byte offset `at`.
    fn read(&mut self, at: u64, bytes: &mut [u8]) -> Result<(), IoError>;
    /// Writes `bytes` at byte offset `at`.
    fn write(&mut self, at: u64, bytes: &[u8]) -> Result<(), IoError>;
    /// Returns when all earlier writes are on stable storage.
    fn flush(&mut self) -> Result<(), IoError>;
    /// Announces that these bytes will be read soon. A disk without a cache ignores the hint.
    fn prefetch(&mut self, _bytes: Range<u64>) {}
}

impl<D: Disk + ?Sized> Disk for &mut D {
    fn size_bytes(&self) -> u64 {
        (**self).size_bytes()
    }

    fn read(&mut self, at: u64, bytes: &mut [u8]) -> Result<(), IoError> {
        (**self).read(at, bytes)
    }

    fn write(&mut self, at: u64, bytes: &[u8]) -> Result<(), IoError> {
        (**self).write(at, bytes)
    }

    fn flush(&mut self) -> Result<(), IoError> {
        (**self).flush()
    }

    fn prefetch(&mut self, bytes: Range<u64>) {
        (**self).prefetch(bytes);
    }
}

const PAGE: usize = 512;

/// A disk that keeps its writes in memory, to preview the effect of a change.
#[derive(Debug)]
pub struct Overlay<D> {
    inner: D,
    pages: BTreeMap<u64, Box<[u8; PAGE]>>,
}

impl<D: Disk> Overlay<D> {
    /// Creates an overlay on `inner`, which is never modified.
    pub fn new(inner: D) -> Self {
        Overlay { inner, pages: BTreeMap::new() }
    }

    /// The underlying disk, without the overlay's writes.
    pub fn inner_mut(&mut self) -> &mut D {
        &mut self.inner
    }

    /// The number of bytes held in memory.
    pub fn buffered_bytes(&self) -> u64 {
        (self.pages.len() * PAGE) as u64
    }
}

impl<D: Disk> Disk for Overlay<D> {
    fn size_bytes(&self) -> u64 {
        self.inner.size_bytes()
    }

    fn read(&mut self, at: u64, bytes: &mut [u8]) -> Result<(), IoError> {
        self.inner.read(at, bytes)?;
        let end = at + bytes.len() as u64;
        for (page, content) in self.pages.range(at / PAGE as u64..end.div_ceil(PAGE as u64)) {
            let start = page * PAGE as u64;
            let from = start.max(at);
            let to = (start + PAGE as u64).min(end);
            bytes[(from - at) as usize..(to - at) as usize]
                .copy_from_slice(&content[(from - start) as usize..(to - start) as usize]);
        }

        Ok(())
    }

    fn write(&mut self, at: u64, bytes: &[u8]) -> Result<(), IoError> {
        let mut at = at;
        let mut bytes = bytes;
        while !bytes.is_empty() {
            let page = at / PAGE as u64;
            let within = (at % PAGE as u64) as usize;
            let (head, rest) = bytes.split_at(bytes.len().min(PAGE - within));

            if !self.pages.contains_key(&page) {
                let mut content = Box::new([0; PAGE]);
                self.inner.read(page * PAGE as u64, &mut content[..])?;
                self.pages.insert(page, content);
            }

            if let Some(content) = self.pages.get_mut(&page) {
                content[within..within + head.len()].copy_from_slice(head);
            }

            at += head.len() as u64;
            bytes = rest;
        }

        Ok(())
    }

    fn flush(&mut self) -> Result<(), IoError> {
        Ok(())
    }
}

/// An in-memory disk: its size in bytes and its content.
impl Disk for (u64, SparseBytes) {
    fn size_bytes(&self) -> u64 {
        self.0
    }

    fn read(&mut self, at: u64, bytes: &mut [u8]) -> Result<(), IoError> {
        check_bounds(self.0, at, bytes.len())?;
        self.1.read(at, bytes);
        Ok(())
    }

    fn write(&mut self, at: u64, bytes: &[u8]) -> Result<(), IoError> {
        check_bounds(self.0, at, bytes.len())?;
        self.1.write(at, bytes);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), IoError> {
        Ok(())
    }
}

fn check_bounds(size: u64, at: u64, len: usize) -> Result<(), IoError> {
    match at.checked_add(len as u64) {
        Some(end) if end <= size => Ok(()),
        _ => Err(IoError::at(IoErrorKind::OutOfRange, at)),
    }
}
