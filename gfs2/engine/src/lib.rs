//! The GFS2 mounts of this host. Connects gfs2/core/src/node to a thread, FUSE, a device and the lock manager.
//!
//! ```text
//!   kernel ─ /dev/fuse ─▶ ┌─ one ReactorThread per mount: linux::fuse::FuseServer ─▶ dispatch ─▶ gfs2_core::node::Node ─▶ block::Channel ─┐
//!      ▲                  └──────────── dlm_locks ◀─▶ ha_engine::locks::Session ──── jobs: one thread each ──────────────────────────┘
//!      └─ a helper process, which may block on the daemon, invalidates cached pages, guards directories and arms the sentinel
//! ```
//!
//! mount.gfs2 creates the kernel mount in its own namespace, and hands the FUSE connection to the daemon. The file system is
//! closed when the kernel ends that connection.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod admin;
pub mod api;
mod attributes;
mod caller;
mod claim;
mod convert;
mod dentries;
mod device;
mod directory_guards;
mod dispatch;
mod dlm_locks;
mod end_locks;
pub mod handover;
mod helper_client;
mod helper_protocol;
mod host;
mod host_sync;
mod in_flight;
pub mod invalidator;
mod keeper;
mod killed_helpers;
mod lifecycle;
mod lockspace;
mod mount_error;
mod mount_host;
mod mounts;
mod node_runner;
mod open_files;
mod probes;
mod read_buffer;
mod read_write;
mod resize;
mod restart;
mod sync_sentinel;
mod sys;
mod syscall_inspect;
mod writeback;

pub use device::autoclear_backing_file;
pub use killed_helpers::release_killed_helpers;
pub use mount_host::MountHost;
pub use mounts::MountManager;
pub use restart::{InheritedMounts, MountRestartError};
