//! An image of a Ceph cluster as a block device.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]
