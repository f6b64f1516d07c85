//! The initiator engine: runs iSCSI sessions on a reactor, and registers their LUNs as block devices.
//!
//! An [`Initiator`] is a handle that any thread may use. The sessions, their sockets and the disks run on one reactor
//! ([`reactor::ReactorThread`]), on which a request goes from its submitter to the socket without a thread switch.
//!
//! | module | content |
//! |---|---|
//! | [`api`] | requests and replies, as plain data |
//! | `event_loop` | the event loop, and the table of commands in flight |
//! | `sockets` | name lookups, sockets, sending and receiving |
//! | `sessions` | logins, connection losses, logouts, scans, and their waiters |
//! | `disks` | the grouping of LUNs into disks, with their names and paths |
//! | `imported_device` | a disk as a block device, which reports lost writes to every user |
//! | `incarnation` | the end of a cluster node's incarnation |
//! | [`kernel`] | sessions whose commands the kernel sends |
//! | `login_markers` | markers for the sessions that a killed process left behind |
//! | `raw_commands` | individual SCSI commands for managing LUNs |

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod bench;
mod change_feed;
mod config;
mod event_loop;
mod handle;
pub mod kernel;
pub mod local;
mod login_markers;
pub mod manager;
mod probe;
mod resolve;
mod stale_luns;

pub use change_feed::DiskChange;
pub use event_loop::held_paths::HeldPath;
pub use event_loop::raw_commands::{RawCommand, RawResponse};
pub use handle::Initiator;
pub use initiator_api as api;
pub use login_markers::has_ever_logged_in;
pub use probe::probe_login;
