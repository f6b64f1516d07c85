//! The volume groups of a machine: which devices are looked at, what they say, and how a change reaches all of them.
//!
//! ```text
//!   lvm.conf ─▶ places ─▶ open ─▶ look ─▶ Looked: devices, PVs, groups
//!                                            │  a change, made with clvm/volume under the group's lock
//!                                            ▼
//!                          backup ─▶ commit ─▶ all devices ─▶ backup
//! ```
//!
//! | part | what it is |
//! |---|---|
//! | [`Device`] | what is read and written: a file, a kernel device, or what the caller has |
//! | [`conf`], [`filter`], [`places`] | lvm.conf, and the devices that it has looked at |
//! | [`identity`], [`devices_file`] | which disk a path leads to, and whether it may be used |
//! | [`mapper`] | volumes that the kernel's device-mapper has active |
//! | [`zeroing`] | the start of new metadata volumes |
//! | [`mod@look`] | what they say, each within a time limit |
//! | [`owner`] | which machine a group belongs to |
//! | [`lock`] | locks of groups that one machine has for itself |
//! | [`commit`] | the writes of a change, also of one that the node daemon makes |
//! | [`backup`] | copies of the texts as files |
//! | [`pv`], [`signatures`] | labels, and what else a device may look like |
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod backup;
pub mod commit;
pub mod conf;
mod device;
pub mod devices_file;
pub mod filter;
pub mod identity;
pub mod lists;
pub mod lock;
pub mod look;
pub mod mapper;
pub mod owner;
pub mod places;
pub mod pv;
pub mod signatures;
#[cfg(test)]
mod tests;
pub mod zeroing;

pub use conf::Conf;
pub use device::{Device, FileDevice, is_used, open};
pub use identity::Identity;
pub use look::{Looked, look};
