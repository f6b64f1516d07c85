//! The node daemon's volume engine. It creates devices for active logical volumes, and changes their VGs while they are in use.
//!
//! ```text
//!   Activate, Commit ─▶ VolumeEngine ─▶ ActiveGroup: current metadata, open PVs, LVs in use
//!                          │              │ specs: what each LV consists of
//!                          │              ▼
//!                          │            GroupBuilder: tables, images, stores ─▶ suspend, write the metadata, swap, resume
//!                          ▼
//!                       ResyncThread: resyncs and merges   MaintenanceWorker: completes moves, handles PVs that appear late
//! ```
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod autoextend;
pub mod backup_restore;
mod boot_activation;
mod change_effects;
mod clustered;
mod commit;
mod components;
mod devices;
mod error;
mod group;
pub mod hex_encoding;
mod legacy_mirrors;
mod maintenance;
mod merges;
mod mirror_faults;
mod mirrors_and_snapshots;
mod mixed_releases;
mod ownership_loss;
mod persisted;
mod probes;
mod raid_changes;
mod reactivation;
mod replicated_pvs;
mod reservations;
mod resync_thread;
mod retained_names;
mod scanning;
mod scrub;
mod spec;
mod table_builder;
mod table_swap;
mod thin_pools;
mod volumes;

pub use boot_activation::BootActivation;
pub use change_effects::{alters_locks_or_export, destructively_changed_lvs, remapped_lvs};
pub use clustered::{PeerNodes, can_be_shared, is_clustered};
pub use clvm_api as api;
pub use error::{HostError, JoinError, VolumeError};
pub use maintenance::MaintenanceWorker;
pub use persisted::{STATE_FILE, persisted_active_lvs, record_offline_commit};
pub use retained_names::deactivate_persisted;
pub use volumes::{ReplicatedDevice, VolumeEngine, VolumeHost};
