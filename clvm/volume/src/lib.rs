//! Volume group operations as pure functions. Each takes a VG and a request, and returns the changed VG or a refusal with lvm2's
//! message.
//!
//! ```text
//!   &VolumeGroup, request, Occasion ─▶ next VolumeGroup (seqno + 1)   ─▶ clvm_metadata::commit
//!                                   └▶ Refusal
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | [`group`] | creating, extending, reducing, renaming and tagging VGs; missing PVs |
//! | [`create`], [`snapshot`], [`thin`] | creating LVs |
//! | [`resize`], [`remove`], [`rename`] | changing and removing LVs |
//! | [`convert`] | adding and removing mirror images, merging snapshots |
//! | [`relocate`] | moving extents while they are in use |
//! | [`space`], [`choice`], [`allocate`] | free extents, those that a command may use, and the allocator |
//! | [`unsupported`] | segment types that are read but not operated on |
//! | [`mapping`] | the mapping table of an active LV |
//! | [`attributes`] | the attribute strings of `lvs`, `vgs` and `pvs` |
//!
//! No function here reads a device or knows whether an LV is active. The caller checks that, and supplies randomness and the time
//! as an [`Occasion`]. Extents are allocated where lvm2 would put them, so that users get familiar layouts and a test can compare
//! the two.

pub mod allocate;
pub mod attributes;
pub mod choice;
pub mod convert;
pub mod create;
pub mod group;
pub mod mapping;
mod names;
mod occasion;
pub mod policy;
mod refusal;
pub mod relocate;
pub mod remove;
pub mod rename;
pub mod resize;
mod sizes;
pub mod snapshot;
pub mod space;
#[cfg(test)]
mod tests;
pub mod thin;
pub mod unsupported;

pub use names::{check_lv_name, is_reserved};
pub use occasion::Occasion;
pub use refusal::Refusal;
pub use sizes::{Amount, display_size};

/// The result of an operation: the changed VG, or a refusal.
pub type Change = Result<clvm_metadata::VolumeGroup, Refusal>;
