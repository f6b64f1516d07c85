//! This host's network interfaces and addresses, and address announcements to neighbours.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod announcer;
mod kernel;
mod route;
mod sys;

pub use announcer::Announcer;
pub use kernel::{Address, FOREVER, Kernel, Link, bits, ip_of, octets, u32_at};
pub use route::{Neighbour, Route};
