//! Keeps a disk's checksums in a file, and runs the thread that stores them, scrubs the disk and starts repairs. Replicas and
//! single-machine pools both use it.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod archive;
mod files;
mod scrubber;

pub use files::{ChecksumFiles, ChecksumStore, DIRECTORY, StoreError, unix_time};
pub use integrity::{DiskStatus, IntegrityAction, IntegrityStatus, Settings};
pub use scrubber::{RepairFn, Scrubber};
