//! The replication engine. It runs resources, with their connections and disks, on an io_uring, and registers their volumes as
//! block devices.
//!
//! A [`Replicator`] is a handle that any thread may hold. It accepts the drbdsetup requests ([`replicator_conf::request`]).
//! Connections, disks and the state machines between them run on one [`reactor::Home`].
//!
//! | module | contents |
//! |---|---|
//! | `engine` | the state on the reactor thread, and the loop iteration |
//! | `resource` | a resource with its state machine, volumes and connection; executes the state machine's outputs |
//! | `connection` | the handshake that establishes both sockets, and pings |
//! | `sockets` | socket I/O on the ring |
//! | `sealed` | encrypted connections between cluster nodes |
//! | `stream` | packet framing |
//! | [`cluster`] | cluster verdicts for a resource whose peer is a cluster node |
//! | `door` | a volume's I/O gate |
//! | `backing` | opening and recovering a backing disk |
//! | [`local_disk`] | opening a block device or an image file |
//! | `small_sectors` | 512-byte sectors on a disk with larger ones |
//! | `disk_watch` | disks that hang or are replaced |
//! | `revisions` | disks that were rolled back to a snapshot |
//! | `calls` | the drbdsetup requests |
//! | `options` | translation of drbd.conf options for the state machine, and changes at run time |
//! | `wishes` | administrative actions on a device, and their waiting callers |
//! | `suspensions` | `suspend-io` callers and timeouts |
//! | `loans` | temporary allowances for two primaries, for a migration |
//! | `leaving` | disconnecting, detaching, and deleting devices and resources |
//! | `resize` | online growth |
//! | `happened` | dispatch of state machine events to the log, handlers and waiting callers |
//! | `handlers` | the programs in drbd.conf's `handlers` section |
//! | `questions` | read-only requests |
//! | `given_up` | divergence snapshots |
//! | `kept` | the persisted configuration, for the next process |
//! | `journal` | incremental saving of that configuration |
//! | [`api`] | status and events as data, produced by `view`, `pace` and `news` |
//! | [`show`] | status and events in the formats of DRBD's tools |

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod alarms;
pub mod api;
mod backing;
mod bulk;
mod calls;
pub mod cluster;
mod connection;
mod disk_watch;
mod door;
mod engine;
mod given_up;
mod handlers;
mod happened;
mod journal;
mod kept;
mod leaving;
mod loans;
pub mod local_disk;
mod news;
mod options;
mod order;
mod pace;
mod questions;
mod replicator;
mod resize;
mod resource;
mod revisions;
mod sealed;
mod shortcut;
pub mod show;
mod small_sectors;
mod sockets;
mod stream;
mod suspensions;
mod view;
mod wishes;

pub use journal::{Change, Journal};
pub use kept::{Kept, KeptConnection, KeptVolume};
pub use news::Log;
pub use replicator::{Handler, Replicator};
pub use suspensions::Caller;
