//! The integration tests of ha/lvs/engine, with one module for each part.

mod checks;
mod sync_daemon;
mod vrrp;
