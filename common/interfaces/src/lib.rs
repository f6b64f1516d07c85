//! This host's network interfaces and addresses, and address announcements to neighbours.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod announcer;
mod route;
mod rtnetlink;
mod sys;

pub use announcer::Announcer;
pub use route::{Neighbour, Route};
pub use rtnetlink::{Address, INFINITE_LIFETIME, Link, RtnetlinkSocket, bits, ip_of, octets};
