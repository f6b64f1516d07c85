//! The highly available iSCSI target: a replicated disk, a target and its addresses, which fail over together. pool/setup/src/cluster creates one.

pub mod agents;
