//! The highly available iSCSI target: a replicated disk, a target and its addresses, which fail over together. ha/setup creates one.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod agents;
