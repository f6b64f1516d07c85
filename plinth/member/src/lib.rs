//! A daemon's membership in its cluster: the parts that combine the cluster engine with the node's iSCSI sessions.
//!
//! - [`ClusterMember`] starts and stops the engine, and serves its control operations.
//! - [`Membership`] tracks the incarnation that sessions present to the storage, and [`release_evicted`] releases it after an eviction.
//! - [`fence_scsi`] fences other nodes through the node's own sessions, and [`fence_ceph`] through Ceph.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod eviction;
pub mod fence_ceph;
pub mod fence_scsi;
mod member;
mod membership;
mod metrics;
mod requests;

pub use eviction::release_evicted;
pub use member::{ClusterMember, JoinGroupError, MemberHost, MembershipStatus};
pub use membership::{Eviction, EvictionAction, Membership, SessionOwner, is_configured};
pub use metrics::ClusterMetrics;
