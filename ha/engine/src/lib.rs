//! Runs the cluster, the lock manager and the service manager on sockets, files and threads.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod agents;
pub mod cluster;
pub mod lock_service;
pub mod locks;
pub mod services;
pub mod state;
