//! Keeps a disk's checksums in a file or on that disk, and runs the thread that stores them, scrubs the disk and starts repairs. Replicas and
//! single-machine pools both use it.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod archive;
mod comparison;
mod files;
mod on_disk;
mod owner;
mod scrubber;
mod settings;
mod status;
mod store;
mod thread;

pub use comparison::read_digests;
pub use files::{ChecksumFiles, DIRECTORY};
pub use on_disk::DiskStore;
pub use owner::{Allocation, DiskOwner, Replica};
pub use scrubber::Scrubber;
pub use settings::{DiskContents, Settings};
pub use status::{DiskStatus, IntegrityAction, IntegrityStatus};
pub use store::{CheckedDisk, ChecksumStore, StoreError, is_same_series};
pub use thread::start;
