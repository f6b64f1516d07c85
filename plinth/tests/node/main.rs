//! The node daemon as a process: its start and end, its devices, and a disk from a target's file to a mounted file system.
//!
//! Needs root, /dev/fuse and loop devices for what is attached, and fails where they are missing.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

mod callers;
mod cluster;
mod disks;
mod fenced;
mod health;
mod life;
mod names;
mod restart;
mod rig;
mod split;
mod volumes;
mod web;
