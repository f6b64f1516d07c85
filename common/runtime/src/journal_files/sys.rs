//! A shared mapping of a file.

#![allow(unsafe_code)]

use std::ffi::c_void;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::AtomicU64;

use rustix::mm::{MapFlags, MremapFlags, ProtFlags, mmap, mremap, munmap};

pub(crate) struct MappedFile {
    address: *mut c_void,
    bytes: usize,
}

/// Extends `file` to `bytes` by writing zeroes. A store into a hole would raise SIGBUS if the file system is full.
fn extend(file: &File, bytes: usize) -> io::Result<()> {
    let old_bytes = file.metadata()?.len();
    let missing = (bytes as u64).saturating_sub(old_bytes);

    file.write_all_at(&vec![0; missing as usize], old_bytes)
}

impl MappedFile {
    /// Maps the first `bytes` of `file`, which is extended if necessary.
    pub fn new(file: &File, bytes: usize) -> io::Result<MappedFile> {
        extend(file, bytes)?;

        let protection = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the kernel chooses the address, so no existing mapping is replaced.
        let address = unsafe { mmap(std::ptr::null_mut(), bytes, protection, MapFlags::SHARED, file, 0) }?;
        Ok(MappedFile { address, bytes })
    }

    /// `file` must be the mapped one.
    pub fn grow(&mut self, file: &File, bytes: usize) -> io::Result<()> {
        extend(file, bytes)?;

        // SAFETY: this is the whole mapping, and `&mut self` excludes references into it.
        self.address = unsafe { mremap(self.address, self.bytes, bytes, MremapFlags::MAYMOVE) }?;
        self.bytes = bytes;
        Ok(())
    }

    pub fn words(&self) -> &[AtomicU64] {
        // SAFETY: the mapping is page-aligned, backed by the file, and lives as long as `self`. Every bit pattern is a valid word.
        unsafe { std::slice::from_raw_parts(self.address.cast(), self.bytes / size_of::<AtomicU64>()) }
    }
}

impl Drop for MappedFile {
    fn drop(&mut self) {
        // SAFETY: this is the whole mapping, and no reference points into it.
        let unmapped = unsafe { munmap(self.address, self.bytes) };
        debug_assert!(unmapped.is_ok());
    }
}
