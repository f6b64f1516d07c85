//! The replication engine. It runs resources, with their connections and disks, on an io_uring, and registers their volumes as
//! block devices.
//!
//! A [`Replicator`] is a handle that any thread may hold. It accepts the drbdsetup requests ([`replicator_formats::conf::request`]).
//! A resource's connection, disks and state machines run on one [`reactor::ReactorThread`].
//!
//! The modules form layers, and each layer uses only those below it:
//!
//! | layer | modules |
//! |---|---|
//! | other threads | `replicator` (the handle), `checksum_control` (checksum files), `engines` (which thread runs which resource) |
//! | the loop | `engine` finds an event's resource once, and its `router` carries the event through the parts |
//! | parts of a resource | `connection`, `fencing`, `admin`, [`auto_promote`] |
//! | what they share | `resource`, with `net_config`, `waiters` and the guard of the [`cluster`] |
//! | parts of a volume | `integrity` (checksums and scrubs), `divergence` (snapshots after a split brain) |
//! | what they share | `volume`, `state_machine`, and the engine's `environment` |
//! | I/O | `sockets`, `disk`, `io_gate`, `read_fast_path`, `handlers` |
//! | records | `persisted_config`, `config_journal`, `revocation`, `stale_peer_markers`, `rollback_detection` |
//! | output | [`api`] (status and events as data), [`show`] (in the formats of DRBD's tools), `status_log`, `event_log` |
//!
//! Each part keeps its state private. A broken invariant abandons the event and is logged (`violations`).
//!
//! # Automatic promotion
//!
//! With `auto-promote`, the kernel's block device uses a separate device whose first write waits for an ordinary promotion, because
//! loop devices do not report opens (auto_promote). Once that device has served data, the engine fences it permanently before the
//! peer or a resync can change the data. A demotion therefore need not remove the block device. The device in the registry never
//! promotes, so LUNs and PVs are unaffected.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod admin;
pub mod api;
pub mod auto_promote;
mod checksum_control;
mod checksum_threads;
pub mod cluster;
mod config_journal;
mod connection;
mod continuity;
pub mod daemon;
mod device_index;
mod disk;
mod divergence;
mod dual_primary_grant;
mod engine;
mod engines;
mod environment;
mod error_code;
mod event_log;
mod fencing;
mod handlers;
mod integrity;
mod io_gate;
pub mod local;
pub mod local_disk;
mod net_config;
mod options;
mod persisted_config;
mod read_fast_path;
mod replicator;
mod reply;
mod resource;
mod resync_after;
mod revocation;
mod rollback_detection;
pub mod show;
mod sockets;
mod stale_peer_markers;
mod state_machine;
mod status_log;
mod suspensions;
mod sync_progress;
mod timeouts;
mod violations;
mod volume;
mod waiters;

pub use config_journal::{ConfigDelta, ConfigJournal};
pub use divergence::DivergenceError;
pub use event_log::EventLog;
pub use handlers::HandlerFn;
pub use integrity::{IntegrityError, PoolUser};
pub use persisted_config::{PersistedConfig, PersistedConnection, PersistedVolume};
pub use replicator::{Replicator, RestartObstacle, RestoreFailure};
pub use replicator_core::peer::RoleRecovery;
pub use revocation::RevocationError;
pub use rollback_detection::{REVISIONS_DIRECTORY, recorded_revision};
pub use suspensions::CallingProcess;
