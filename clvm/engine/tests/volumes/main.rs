//! Volumes on real files, with io_uring: what commands ask for, and what users see meanwhile.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

mod disks;
mod exchange;
mod node;
mod owners;
mod pools;
mod raids;
mod together;
mod writer;
