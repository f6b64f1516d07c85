//! Shares: GFS2 on a clustered volume group on a pool's volume, set up on all of its hosts from a storage node.
//!
//! ```text
//!   storage node: Shares ─ root's ssh, or a granted key ─▶ host: ClientRequest ─▶ the typed functions of each subsystem
//! ```
//!
//! Invariants:
//! 1. Requests go only from the storage to the hosts. A host gets its CHAP secret, and no key with which it could command the storage.
//!    Its cluster may fence only its own hosts, unless an administrator has installed that cluster's key.
//! 2. Only a volume that a share's creation has made, and that was still unwritten when its fencing worked, is formatted.
//! 3. One cluster uses a share's volume. Its name is recorded before the first write.
//! 4. Each step depends only on what the pool and the hosts report, so repeating a procedure resumes it.
//! 5. A host's mount point comes from the request that creates the share, and later from its cluster.conf, never from a label.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod checks;
mod client;
mod cluster;
mod conf;
mod creation;
mod deletion;
mod fence_scope;
mod growth;
mod host_keys;
mod hosts;
mod layout;
mod membership;
mod shares;
mod snapshots;
mod status;

pub use client::ClientRequest;
pub use hosts::UnreachableHosts;
pub use shares::{Operator, Shares};
