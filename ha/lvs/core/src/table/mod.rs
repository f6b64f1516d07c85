//! The table of services and connections, and its schedulers.
//!
//! [`Table`] is the plane that needs no kernel support. The decisions that other planes must make identically are exported as
//! functions: the TCP state transitions, the order of wrr, and the hashes and buckets of sh, dh and mh. All of this follows ip_vs
//! in Linux 6.1.

mod connection_table;
mod entries;
mod flows;
mod hashing;
mod locality;
mod real_server;
mod scheduler;
mod siphash;
mod tcp_state;
mod wrr;

pub use connection_table::Table;
pub use connection_table::sync_changes::{CHANGES_MAX, local_entry_wins};
pub use flows::FULL_NAT_PORTS;
pub use hashing::{
    BUCKETS, GOLDEN_RATIO_32, HashMember, MH_BUCKETS, MH_KEY, dh_bucket, dh_order, fold, hash_order,
    mh_bucket, mh_order, sh_bucket, sh_order,
};
pub use real_server::is_overloaded;
pub use scheduler::overhead;
pub use tcp_state::{is_active, next_state};
pub use wrr::Wrr;
