//! Keeps a disk's checksums in a file or on that disk, and runs the thread that stores them, scrubs the disk and starts repairs. Replicas and
//! single-machine pools both use it.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod archive;
mod comparison;
mod files;
mod on_disk;
mod owner;
mod scrubber;
mod store;
mod thread;

pub use checksums::integrity::{DiskContents, DiskStatus, IntegrityAction, IntegrityStatus, Settings};
pub use comparison::read_sums;
pub use files::{ChecksumFiles, DIRECTORY};
pub use on_disk::{DiskStore, read_label_generations};
pub use owner::{Allocation, DiskOwner, Replica};
pub use scrubber::Scrubber;
pub use store::{CheckedDisk, ChecksumStore, StoreError, is_same_series};
pub use thread::start;

/// The seconds since the Unix epoch.
pub fn unix_time() -> u64 {
    reactor::clock::unix_time().as_secs()
}
