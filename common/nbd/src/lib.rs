//! An NBD export as a block device.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]
