//! The connection table, implemented as BPF programs and maps in the kernel.
//!
//! ```text
//!   frames ─▶ XDP ─▶ tc ─▶ the kernel's stack ─▶ trap ─▶ daemon ─▶ control program
//!              └──────┴── maps: connections, services, servers, next hops ──┘
//! ```
//!
//! The daemon assembles the programs itself ([`asm`]) and loads them with bpf(2) ([`sys`]). They make the same decisions as
//! `lvs_table` and rewrite packets in the same way as `lvs_packet`.
//!
//! The programs pass any packet that they cannot forward immediately to the kernel, unchanged and uncounted: fragments, packets
//! with options, ICMP, VLAN tags, oversized packets, an expiring TTL, tunnels with a checksum, an unknown next hop, a server on
//! this host, and the first packet of each connection. With [`lvs_model::Scheduling::BeforeFirewall`], they schedule the first
//! packet themselves, unless its address family has a firewall mark service.
//!
//! Programs and maps stay in the kernel when the daemon exits, and the next daemon takes them over. Requires Linux 6.1.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod accelerator;
pub mod asm;
mod attachments;
mod connections;
mod conversions;
pub mod hooks;
mod layout;
mod maps;
mod next_hops;
mod program;
mod reclaim;
mod routes;
mod services;
pub mod sys;

pub use accelerator::Accelerator;
pub use attachments::withdraw;

/// Where the program runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hook {
    /// XDP on physical NICs whose driver supports it, otherwise tc.
    Auto,
    /// XDP on any interface whose driver accepts it, otherwise tc.
    Xdp,
    /// Always tc.
    Tc,
}

/// Options for [`Accelerator::open`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcceleratorOptions {
    /// Where the program runs.
    pub hook: Hook,
    /// The interfaces to attach to. If empty, every Ethernet interface that has an address and is not a port of another
    /// interface.
    pub interfaces: Vec<String>,
    /// The table's capacity for connections and templates.
    pub room: u32,
    /// Whether the programs schedule new connections, or pass their first packets to the kernel.
    pub scheduling: lvs_model::Scheduling,
}
