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
//!
//! The engine consists of parts that own their state:
//!
//! | part | what it owns |
//! |---|---|
//! | `ActiveGroups` | the VGs with active volumes, and their invariants |
//! | `WaitingVolumes` | the volumes that wait to be reactivated, and the state file |
//! | `PvDevices`, `VgScanner` | open PVs; which devices are scanned, and who owns a VG |
//! | `VolumeUsers`, `RetainedNames` | who uses a volume, and under which name |
//! | `ClusterLocks`, `RemoteSuspensions` | the locks of clustered VGs; volumes that another node has suspended |
//! | `Reservations` | the protection of VGs that are not clustered, but on shared disks |
//! | `BackupTable` | the snapshots of running backups |
//!
//! # Special cases
//!
//! A change that spans two groups or a PV's label (`vgsplit`, `vgmerge`, a new UUID) needs several commits. The first commit stores
//! a marker as a tag, and every scan applies the marker, so the change still takes effect with one write
//! (`clvm_formats::metadata::transfer`). Tags keep the metadata readable for lvm2. Whether a snapshot merge is deferred is part of the
//! origin's saved activation state, because lvm2's metadata cannot express it. The daemon cancels a deferred merge if the origin
//! gets users that could outlive a failover.
//!
//! LVM2's format has no snapshot of a volume with several writers, so a backup creates its own kind of temporary snapshot
//! (backup_restore). Each node saves old chunks in a plain LV. A membership change or a full snapshot LV makes the backup fail, but
//! never makes a write fail, so there is nothing to recover.
//!
//! - If another host may have changed a group that is not shared, its volumes are fenced and their block devices are removed. That
//!   happens when its system ID changes, and when a replicated PV is demoted. The volumes are later reactivated from the disks, and
//!   only LUNs reopen them.
//! - An LV that has snapshots or underlies other LVs is a separate device, so a table change does not affect the layers above.
//! - raid1 images are identical except in regions that the log marks. Reads of marked regions wait for the resync, so data read
//!   after a crash survives the loss of an image. Overlapping writes are serialized.
//! - The images of a `mirror` volume have no metadata of their own, so the VG metadata lists only images that have every
//!   acknowledged write. Writes wait until the daemon has removed a failed image or log. This is the only change that writes the
//!   metadata before it suspends the volume (mirror_faults.rs).
//! - The first write to a thin chunk completes only after the pool commits, because a mounted file system survives a daemon
//!   restart, and an uncommitted mapping does not. An intent log would be faster, but neither device-mapper nor the previous
//!   release could replay it after a failover.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod active_groups;
mod autoextend_policies;
pub mod backup_restore;
mod backup_snapshots;
mod boot_activation;
mod change_effects;
mod cluster_file_system;
mod cluster_locks;
mod clustered;
mod components;
pub mod daemon;
mod decided_groups;
mod devices;
mod engine;
mod error;
mod group;
pub mod hex_encoding;
mod host;
mod maintenance;
mod merges;
mod mirror_faults;
mod mirror_segments;
mod mirrors_and_snapshots;
mod open_pv;
mod remote_suspensions;
mod users;
mod volume_status;
mod waiting_volumes;

mod persisted;
mod probes;
mod raid_changes;
mod reservations;
mod resync_thread;
mod retained_names;
mod scanning;
mod spec;
mod table_builder;
mod table_swap;
mod thin_pools;

pub use boot_activation::BootActivation;
pub use change_effects::{alters_locks_or_export, destructively_changed_lvs, remapped_lvs};
pub use cluster_locks::PeerNodes;
pub use clustered::{can_be_shared, is_clustered};
pub use clvm_api as api;
pub use engine::VolumeEngine;
pub use error::{HostError, JoinError, VolumeError};
pub use host::{ReplicatedDevice, VolumeHost};
pub use maintenance::MaintenanceWorker;
pub use persisted::{STATE_FILE, persisted_active_lvs, record_offline_commit};
pub use retained_names::deactivate_persisted;
