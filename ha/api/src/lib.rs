//! The control operations of the cluster, its locks and its services, and this host's cluster files.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod cluster;
pub mod local;
pub mod locks;
pub mod services;
pub mod state;
