//! The replication engine. It runs resources, with their connections and disks, on an io_uring, and registers their volumes as
//! block devices.
//!
//! A [`Replicator`] is a handle that any thread may hold. It accepts the drbdsetup requests ([`replicator_conf::request`]).
//! A resource's connection, disks and state machines run on one [`reactor::ReactorThread`].
//!
//! | module | contents |
//! |---|---|
//! | `engines` | which thread runs which resource |
//! | `engine` | the state on the reactor thread, and the loop iteration |
//! | `resource` | a resource with its state machine, volumes and connection; executes the state machine's outputs |
//! | `connection` | the handshake that establishes both sockets, and pings |
//! | `sockets` | socket I/O on the ring |
//! | `encryption` | encrypted connections between cluster nodes |
//! | `framing` | packet framing |
//! | [`cluster`] | cluster verdicts for a resource whose peer is a cluster node |
//! | `io_gate` | a volume's I/O gate |
//! | [`auto_promote`] | the devices whose writes promote a resource |
//! | `backing` | opening and recovering a backing disk |
//! | [`local_disk`] | opening a block device or an image file |
//! | `integrity` | checksums and scrubs |
//! | `disk_watch` | disks that hang or are replaced |
//! | `truncation` | disks that are made smaller while they are attached |
//! | `rollback_detection` | disks that were rolled back to a snapshot |
//! | `requests` | the drbdsetup requests |
//! | `options` | translation of drbd.conf options for the state machine, and changes at run time |
//! | `admin_actions` | administrative actions on a device, and their waiting callers |
//! | `suspensions` | `suspend-io` callers and timeouts |
//! | `dual_primary_grant` | temporary allowances for two primaries, for a migration |
//! | `teardown` | disconnecting, detaching, and deleting devices and resources |
//! | `revocation` | taking a device from the users of a former primary |
//! | `resize` | online growth |
//! | `event_dispatch` | dispatch of state machine events to the log, handlers and waiting callers |
//! | `handlers` | the programs in drbd.conf's `handlers` section |
//! | `queries` | read-only requests |
//! | `divergence` | divergence snapshots |
//! | `persisted_config` | the persisted configuration, for the next process |
//! | `config_journal` | incremental saving of that configuration |
//! | [`api`] | status and events as data, produced by `status`, `sync_progress` and `event_log` |
//! | [`show`] | status and events in the formats of DRBD's tools |
//!
//! # Automatic promotion
//!
//! With `auto-promote`, the kernel's block device uses a separate device whose first write waits for an ordinary promotion, because
//! loop devices do not report opens (auto_promote). Once that device has served data, the engine fences it permanently before the
//! peer or a resync can change the data. A demotion therefore need not remove the block device. The device in the registry never
//! promotes, so LUNs and PVs are unaffected.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod admin_actions;
pub mod api;
pub mod auto_promote;
mod backing;
mod bulk_reads;
pub mod cluster;
mod config_journal;
mod connection;
mod continuity;
mod disconnect_cause;
mod disk_watch;
mod divergence;
mod dual_primary_grant;
mod encryption;
mod engine;
mod engines;
mod error_code;
mod event_dispatch;
mod event_log;
mod forced_stop;
mod framing;
mod handlers;
mod integrity;
mod io_gate;
pub mod local_disk;
mod notify_handlers;
mod options;
mod paths;
mod persisted_config;
mod queries;
mod read_fast_path;
mod reattach;
mod replicator;
mod requests;
mod resize;
mod resource;
mod resync_after;
mod revocation;
mod rollback_detection;
mod sealing;
pub mod show;
mod sockets;
mod stale_peer_markers;
mod status;
mod suspensions;
mod sync_progress;
mod teardown;
mod truncation;

pub use config_journal::{ConfigDelta, ConfigJournal};
pub use divergence::DivergenceError;
pub use event_log::EventLog;
pub use integrity::{IntegrityError, PoolUser};
pub use persisted_config::{PersistedConfig, PersistedConnection, PersistedVolume};
pub use replicator::{HandlerFn, Replicator, RestoreFailure};
pub use replicator_peer::RoleRecovery;
pub use revocation::RevocationError;
pub use rollback_detection::{REVISIONS_DIRECTORY, recorded_revision};
pub use suspensions::CallingProcess;
