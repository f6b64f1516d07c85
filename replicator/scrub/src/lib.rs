//! Keeps a disk's checksums in a file, and runs the thread that stores them, scrubs the disk and starts repairs. Replicas and
//! single-machine pools both use it.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod archive;
mod files;
mod scrubber;
mod status;

pub use files::{ChecksumFiles, ChecksumStore, DIRECTORY, Settings, StoreError};
pub use scrubber::{RepairFn, Scrubber};
pub use status::{DiskStatus, IntegrityAction, IntegrityStatus};
