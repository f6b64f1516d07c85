//! The desired state of a storage pool, and the rules for changing it.
//!
//! ```text
//!   Edit ─▶ plan ─▶ Transaction: new thin devices, and Changes ─▶ the journal ─▶ Catalog::apply
//! ```
//!
//! An edit that is already in effect gives an empty transaction, so every request can be repeated.

mod access;
mod access_set;
mod access_views;
pub mod api;
mod authorization;
mod backups;
mod catalog;
pub mod directory;
mod error;
mod extensions;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod groups;
mod import_edits;
pub mod imports;
mod labels;
mod locks;
mod luns;
mod mapping_index;
mod mappings;
mod mirror_edits;
mod mirror_role;
pub mod mirrors;
mod move_edits;
mod move_queries;
pub mod moves;
pub mod names;
mod records;
mod rename;
mod retention;
mod revisions;
mod rotation;
mod schedules;
mod sectors;
mod snapshots;
pub mod stream;
mod stream_edits;
#[cfg(test)]
mod tests;
mod token_terms;
mod transaction;
mod transport;
mod trash;
mod trash_edits;
mod volumes;

pub use access_set::{AccessSet, HostRecord, TokenRecord};
pub use authorization::Grant;
pub use backups::BACKUP_SNAPSHOT_PREFIX;
pub use catalog::{Catalog, Change};
pub use error::{ErrorKind, PoolError, PoolResult};
pub use extensions::{Extension, Handover, Stamp};
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use locks::LOCK_SECONDS_MAX;
pub use mappings::LunAccess;
pub use records::{
    AuditEntry, DiskRemoval, Group, Host, Limits, LunBinding, Role, Schedule, ScsiIdentity, Secret,
    SectorSizes, Snapshot, Token, TokenScope, Volume, VolumeExtras,
};
pub use retention::Retention;
pub use token_terms::{Creator, TokenTerms};
pub use transaction::{NewDevice, PlanContext, Transaction, plan};
pub use transport::Transport;
pub use trash::{TRASH_ITEMS_MAX, TRASH_SECONDS, TrashItem};

/// The maximum number of volumes in a pool.
pub const VOLUMES_MAX: usize = 2000;
/// The maximum number of snapshots in a pool.
pub const SNAPSHOTS_MAX: usize = 20_000;
/// The maximum number of hosts in a pool.
pub const HOSTS_MAX: usize = 1000;
/// The maximum number of schedules in a pool, and also of protection groups and of API tokens.
pub const SCHEDULES_MAX: usize = 256;
/// The maximum number of initiators of a host, and also of its groups.
pub const HOST_NAMES_MAX: usize = 16;
/// The maximum number of volumes in one snapshot request or schedule.
pub const SNAPSHOT_GROUP_MAX: usize = 64;
/// The maximum number of initiators that see one volume.
pub const VOLUME_INITIATORS_MAX: usize = 256;
/// The number of audit entries that a pool retains.
pub const AUDIT_ENTRIES_MAX: usize = 1000;
/// Volume sizes are rounded up to a multiple of this.
pub const SIZE_STEP_BYTES: u64 = 1 << 20;
/// The maximum size of a volume.
pub const VOLUME_BYTES_MAX: u64 = 1 << 50;
/// The longest interval of a schedule or mirror.
pub const INTERVAL_SECONDS_MAX: u64 = 366 * 86_400;
/// Starts a tag that the volume group of every pool has.
pub const BLOCK_SIZE_TAG: &str = "plinth.block_size=";
/// The highest LUN that Windows can use.
pub const PORTABLE_LUN_MAX: u16 = 254;
