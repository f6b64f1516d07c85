//! The GFS2 mounts of this host. Connects gfs2/node to a thread, FUSE, a device and the lock manager.
//!
//! ```text
//!   kernel ─ /dev/fuse ─▶ ┌─ one Home per mount: fuse::Server ─▶ calls ─▶ gfs2_node::Node ─▶ block::Channel ─┐
//!      ▲                  └──────────────── locks ◀─▶ ha_locks::Session ──── jobs: one thread each ──────────┘
//!      └─ a helper process, which may block on this one, invalidates cached pages
//! ```
//!
//! mount.gfs2 creates the kernel mount in its own namespace, and hands the FUSE connection to the daemon. The file system is
//! closed when the kernel ends that connection.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod api;
mod attributes;
mod calls;
mod content;
mod convert;
mod device;
mod files;
pub mod forgetter;
pub mod handover;
mod host;
mod in_flight;
mod inspect;
mod locks;
mod mounted;
mod mounts;
mod orders;
mod places;
mod process;
mod read_buffer;
mod resize;
mod writeback;

pub use device::lent_file;
pub use mounts::{Mounts, Surroundings};
