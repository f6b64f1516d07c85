//! The replicator's engine: resources with their connections and disks on a ring, and their volumes as block devices in the registry.
//!
//! A [`Replicator`] is a handle that any thread may hold; what it is asked for are the calls of drbdsetup
//! ([`replicator_conf::request`]). Connections, disks and the machines between them live on one [`reactor::Home`].
//!
//! | module | what it holds |
//! |---|---|
//! | `engine` | the turn, and what lives on the home's thread |
//! | `resource` | a resource: its machine, volumes, connection, and what the machine wants done |
//! | `connection` | from nothing to two sockets that both sides mean the same by, and pings |
//! | `sockets` | sockets on the ring |
//! | `sealed` | those between two nodes of a cluster: encrypted |
//! | `stream` | bytes into packets and back |
//! | [`cluster`] | what a cluster says to a resource whose peer is one of its nodes |
//! | `door` | what users open of a volume |
//! | `backing` | a volume's disk, recovered and opened |
//! | [`local_disk`] | how a block device or an image file is opened |
//! | `small_sectors` | sectors of 512 bytes on a disk with larger ones |
//! | `disk_watch` | disks that hang or are replaced |
//! | `revisions` | disks that were rolled back to a snapshot |
//! | `calls` | the calls of drbdsetup |
//! | `options` | what drbd.conf's options mean for the machine, also while it runs |
//! | `wishes` | what an admin wants of a device, and who waits for the answer |
//! | `suspensions` | for whom requests wait, and for how long |
//! | `loans` | two primaries, allowed for a migration |
//! | `leaving` | ends: of a connection, a disk's use, a device, a resource |
//! | `resize` | disks that grow while the device is in use |
//! | `happened` | what a machine tells of, for logs, handlers and those who wait |
//! | `handlers` | the programs of drbd.conf's section `handlers` |
//! | `questions` | those of them that change nothing |
//! | `given_up` | data that go after a split brain, and where they are kept |
//! | `kept` | what makes the resources what they are, for the next process |
//! | `journal` | how that is saved |
//! | [`api`] | resources and changes of them as data; `view`, `pace` and `news` make them |
//! | [`show`] | the same as DRBD's tools print it |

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
