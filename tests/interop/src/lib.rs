//! Tests against real tools and peers: `iscsi-test-cu`, libiscsi's tools, `qemu-img`, a stock kernel in QEMU, and stock tgt.
//!
//! All tests run processes and check their output. [`target::Target`] starts either stock tgtd or Plinth's on loopback ports with
//! its own control socket, so that each group of cases (a round) can run against both.
//!
//! Each round has a `register` function, which `tests/interop.rs` calls. The end-to-end suite and the benchmarks also use the
//! fixtures.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod apt;
pub mod backends;
mod cache;
mod case_group;
pub mod conformance;
pub mod drbd;
pub mod drbd_kernel;
pub mod gfs2;
pub mod ha_pair;
pub mod import;
pub mod initiator;
pub mod iscsiadm;
pub mod kernel;
pub mod libiscsi;
pub mod log;
pub mod lvm;
pub mod lvm_kernel;
pub mod lvs;
pub mod node;
pub mod package;
pub mod pattern;
pub mod pcs;
pub mod qemu_img;
pub mod release;
pub mod services;
pub mod star_network;
pub mod target;
pub mod tgt_tools;
