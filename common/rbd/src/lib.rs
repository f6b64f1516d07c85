//! An image of a Ceph cluster as a block device, by the cluster's own librados and librbd, which are found at run time.
//!
//! ```text
//!   users ══relay══▶ driver (a home of its own) ── rbd_aio_* ──▶ librbd's threads ── mail ──▶ driver
//!   keeper (a thread that may wait for ever): opens, asks for the size, closes
//! ```
//!
//! librbd's cache is off: a write that is answered is on the OSDs, for all nodes to see. librbd cannot call a request back, so once
//! one has failed for its time, all fail until librbd has ended the old ones: none of these lands over a newer one.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod address;
mod device;
mod driver;
mod sys;

pub use address::Address;
pub use device::Device;
