//! File systems in user space: the kernel's FUSE protocol, and the loop that answers it on a [`reactor::Home`].
//!
//! ```text
//!   a file of the mount ── kernel ── /dev/fuse ──▶ Server ── wire::parse ──▶ FileSystem::call(request, reply)
//!                                        ▲                                          │ now, or when it is done
//!                                        └──────────── Connection ◀── Reply ◀───────┘
//! ```
//!
//! [`wire`] has the bytes alone; a [`FileSystem`] sees them as [`wire::Operation`]s, and refuses those that it does not have. What
//! the kernel asks for and [`wire::Operation`] does not know yet is one more variant there.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod connection;
mod mount;
pub mod notify;
mod server;
mod sys;
pub mod wire;

pub use connection::{Connection, Reply};
pub use mount::{MountError, Mounted, abort, mount, mount_as, open};
pub use server::{FileSystem, Server};
