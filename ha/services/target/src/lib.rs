//! The highly available iSCSI target: a replicated disk, a target and its addresses, which fail over together.
//!
//! | module | contents |
//! |---|---|
//! | [`agents`] | the resource agents, which run inside the node daemon |
//! | [`init`] | `plinth ha init`, which sets up such a target on two hosts |
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod agents;
pub mod init;
