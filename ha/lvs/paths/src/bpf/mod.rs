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
//! If the programs cannot forward a packet immediately, they pass it to the kernel, unchanged and uncounted. This applies to
//! fragments, packets with options, ICMP, VLAN tags, oversized packets, an expiring TTL, tunnels with a checksum, an unknown next
//! hop, a server on this host, and the first packet of each connection. With [`lvs_core::model::Scheduling::BeforeFirewall`], they
//! schedule the first packet themselves, unless its address family has a firewall mark service.
//!
//! Programs and maps stay in the kernel when the daemon exits, and the next daemon takes them over. Requires Linux 6.1.
//!
//! # Why the programs are assembled by hand
//!
//! The usual way is to compile C or Rust to an ELF object and load it with libbpf or aya. This module emits the instructions at
//! run time instead:
//!
//! - **No BPF toolchain.** Plinth builds with its pinned stable Rust and the host's C compiler. It needs no compiler for the BPF
//!   target, no prebuilt object and no ELF loader. Instructions refer to maps by file descriptor, so nothing is relocated.
//! - **One source for all variants.** The same Rust functions emit the XDP, tc and control programs, specialized for each address
//!   family and for the scheduling mode. The daemon and the packet path therefore change entries and counters with the same code.
//! - **One definition of the data.** Each map layout is declared once, as a Rust struct that also provides the program's memory
//!   operands. Limits and connection states come from `lvs_model`, so there is no C header to keep in sync.
//!
//! The cost is that the author allocates registers and stack slots, and that only the kernel's verifier checks the result. To
//! compensate, `tests/lvs_bpf/differential.rs` compares the loaded programs with `lvs_table`, packet by packet.

mod accelerator;
pub mod asm;
mod attach_error;
mod attachments;
mod bytecode;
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
    pub capacity: u32,
    /// Whether the programs schedule new connections, or pass their first packets to the kernel.
    pub scheduling: lvs_core::model::Scheduling,
}
