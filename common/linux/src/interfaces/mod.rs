//! This host's network interfaces and addresses, and address announcements to neighbours.

mod announcer;
mod route;
mod rtnetlink;
mod sys;

pub use announcer::Announcer;
pub use route::{Neighbour, Route};
pub use rtnetlink::{Address, INFINITE_LIFETIME, Link, RtnetlinkSocket, bits, ip_of, octets};
