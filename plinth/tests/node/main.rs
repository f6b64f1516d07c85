//! Tests of the node daemon as a process: startup, shutdown, devices, and the path from a target's backing file to a mounted file
//! system.
//!
//! Tests that attach a device need root, /dev/fuse and loop devices, and fail if these are missing.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

mod administration;
#[path = "../../web/tests/web/browser.rs"]
mod browser;
mod callers;
mod cluster;
mod config;
mod csi;
mod csync2;
mod devices;
mod diagnostics;
mod disks;
mod email;
mod fence_coverage;
mod fenced;
mod health;
mod imported_disks;
mod lifecycle;
mod multicall;
mod multipath_names;
mod pools;
mod replica_resize;
mod restart;
mod rig;
mod split_brain;
mod stale_users;
mod stock_services;
mod targetcli;
mod volumes;
mod waiting;
mod web;
