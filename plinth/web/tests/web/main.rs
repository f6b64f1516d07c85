//! The server on a node that is only a control socket. With real daemons: plinth/tests/node/web.rs.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

mod browser;
mod door;
mod looking;
mod rig;
