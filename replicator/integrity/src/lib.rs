//! The settings, requests and status of a disk's checksums, for replicas and pools. replicator/scrub acts on them.

mod settings;
mod status;

pub use settings::Settings;
pub use status::{DiskStatus, IntegrityAction, IntegrityStatus};
