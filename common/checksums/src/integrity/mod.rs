//! The settings, requests and status of a disk's checksums, for replicas and pools. common/scrub acts on them.

mod combined;
mod settings;
mod status;

pub use settings::{DiskContents, Settings};
pub use status::{DiskStatus, IntegrityAction, IntegrityStatus};
