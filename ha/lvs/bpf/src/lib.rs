//! The table as a program and maps of the kernel.
//!
//! ```text
//!   frames ─▶ XDP ─▶ tc ─▶ the kernel's stack ─▶ trap ─▶ daemon ─▶ control program
//!              └──────┴── maps: connections, services, servers, next hops ──┘
//! ```
//!
//! The daemon assembles the programs itself ([`asm`]) and loads them by bpf(2) ([`sys`]); they decide as `lvs_table` does and rewrite as
//! `lvs_packet` does. What they cannot send on at once they pass, unchanged and uncounted: fragments, options, ICMP, VLAN tags, packets
//! that are too large or too old, tunnels with a checksum, an unknown next hop, a server on this machine, and the first packet of each
//! connection. With [`lvs_model::Scheduling::BeforeFirewall`] they schedule that packet themselves, unless its family has a service by mark.
//!
//! Programs and maps stay when the daemon ends, and the next one takes them over. It needs Linux 6.1.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod accelerator;
pub mod asm;
mod connections;
pub mod hooks;
mod layout;
mod maps;
mod places;
mod program;
mod reclaim;
mod routes;
mod services;
pub mod sys;
mod values;
mod ways;

pub use accelerator::Accelerator;
pub use places::withdraw;

/// Where the program runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hook {
    /// At XDP on cards whose driver has it, else at tc.
    Auto,
    /// At XDP wherever the driver takes it, else at tc.
    Xdp,
    /// At tc.
    Tc,
}

/// See [`Accelerator::open`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Where the program runs.
    pub hook: Hook,
    /// Those that get it; none: each one of Ethernet that has an address and is no port of another.
    pub interfaces: Vec<String>,
    /// For connections and templates.
    pub room: u32,
    /// Whether the programs schedule new connections, or pass their first packets to the kernel.
    pub scheduling: lvs_model::Scheduling,
}
