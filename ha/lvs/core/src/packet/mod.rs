//! Parses packets and rewrites them for forwarding.
//!
//! ```text
//!   packet ─▶ reassemble fragments ─▶ Flows ─▶ NAT, client's address ─▶ TTL, MTU ─▶ fragment ─▶ tunnel ─▶ OutputPackets
//!               └─ ICMP error: the quoted packet's connection ─┘          └─ ICMP error to the sender
//! ```
//!
//! As with ip_vs, the director counts as one hop for every forwarding method, and a datagram leaves in fragments no larger than
//! those it arrived in.

mod api;
pub mod build;
pub mod checksum;
mod forwarder;
mod fragments;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod icmp;
mod nat;
mod parse;
mod tunnel;

pub use api::{
    ForwarderContext, ForwarderCounters, OutputPackets, PacketEgress, PacketOrigin, RouteInfo, RouteLookup,
};
pub use forwarder::Forwarder;
pub use fragments::{FRAGMENT_BYTES_MAX, REASSEMBLY_TIMEOUT};
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use icmp::ERROR_BURST_MAX;
pub use nat::CLIENT_OPTION;
pub use parse::{Fragment, Headers, Ip, number};
pub use tunnel::tunnel_bytes;
