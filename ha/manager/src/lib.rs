//! The machine that runs services on a cluster.

pub mod agent;
pub mod api;
