//! File systems in user space: the kernel's FUSE protocol, and a server loop that runs on a reactor ([`reactor::ReactorThread`]).
//!
//! ```text
//!   a file on the mount ── kernel ── /dev/fuse ──▶ FuseServer ── wire::parse ──▶ FileSystem::handle_request(request, reply)
//!                                        ▲                                              │ immediately, or on completion
//!                                        └──────────── Connection ◀── Reply ◀───────────┘
//! ```
//!
//! [`wire`] contains only the wire format. A [`FileSystem`] receives requests as [`wire::Operation`]s, and rejects those that it
//! does not implement. To support another kernel request, add a variant to [`wire::Operation`].

mod connection;
pub mod device_node;
mod mount;
pub mod notify;
mod server;
mod sync_listener;
mod sys;
pub mod wire;

pub use connection::{Connection, Reply};
pub use mount::{DetachedMount, MountError, abort, has_ended, mount, mount_again, mount_as, open};
pub use server::{FileSystem, FuseServer, IN_FLIGHT_MAX};
pub use sync_listener::{SyncListener, SyncListenerError};
