//! The protocol between commands and the node daemon: one JSON object per line on a Unix socket.
//!
//! ```text
//!   command                                   plinthd
//!   {"version":1,"op":"status","body":{}} ──▶ ControlHandler::handle(op, body, progress)
//!                                         ◀── {"progress":{..}}   any number, for a progress bar
//!                                         ◀── {"ok":{..}}  or  {"error":{"kind":"..","message":".."}}
//! ```
//!
//! A connection carries one request at a time. Both ends limit what they read. A client waits for each line with a timeout, and
//! reports which request timed out.
//!
//! [`SOCKET`] serves only root and the daemon's own user. A group can be given read-only access through a separate socket,
//! [`VIEW_SOCKET`], whose handler serves only requests that change nothing.

mod client;
mod daemon;
mod data_socket;
mod failure;
mod operation;
mod request;
mod server;
/// The wire format, exposed for tests that supply their own lines.
#[doc(hidden)]
pub mod wire;

pub use client::{CallError, ControlClient};
pub use daemon::{GetStatus, LogLevel, Reload, ReloadReport, SetLogLevel};
pub use data_socket::DataSocket;
pub use failure::{Failure, FailureKind};
pub use operation::{Done, Operation};
pub use request::ControlRequest;
/// For [`operations!`].
#[doc(hidden)]
pub use serde_json as json;
pub use server::{ControlHandler, ControlServer, PeerCredentials};
pub use wire::{LINE_BYTES_MAX, VERSION};

pub use crate::operations;

/// The path of the control socket, below the configuration root.
pub const SOCKET: &str = "/run/plinth/control";
/// The path of the read-only socket, below the configuration root.
pub const VIEW_SOCKET: &str = "/run/plinth/view";
