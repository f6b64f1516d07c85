//! Volume group operations as pure functions. Each takes a VG and a request, and returns the changed VG or a refusal with lvm2's
//! message.
//!
//! ```text
//!   &VolumeGroup, request, ChangeContext ─▶ next VolumeGroup (seqno + 1)   ─▶ crate::metadata::commit
//!                                        └▶ VgChangeError
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | [`group`] | creating, extending, reducing, renaming and tagging VGs; missing PVs |
//! | [`create`], [`snapshot`], [`thin`] | creating LVs |
//! | [`resize`], [`remove`], [`rename`] | changing and removing LVs |
//! | [`convert`] | adding and removing raid1 images, merging snapshots |
//! | [`mirror`] | volumes of the `mirror` segment type |
//! | [`merge_cancel`] | cancelling a merge that has not started |
//! | [`pool_convert`] | turning LVs into thin pools, and replacing their metadata |
//! | [`external_origin`] | thin volumes on a read-only LV outside their pool |
//! | [`component`] | the sub-LVs that can be activated on their own |
//! | [`transfer`] | moving PVs and their LVs between VGs |
//! | [`pvmove`] | moving extents while they are in use |
//! | [`extent_map`], [`pv_selection`], [`allocate`] | free extents, those that a command may use, and the allocator |
//! | [`unsupported`] | segment types that are read but not operated on |
//! | [`mapping`] | the mapping table of an active LV |
//! | [`attributes`] | the attribute strings of `lvs`, `vgs` and `pvs` |
//!
//! No function here reads a device or knows whether an LV is active. The caller checks that, and supplies randomness and the time
//! as a [`ChangeContext`]. Extents are allocated where lvm2 would put them, so that users get familiar layouts and a test can compare
//! the two.

pub mod allocate;
pub mod attributes;
pub mod autoextend;
mod change_context;
pub mod component;
pub mod convert;
pub mod create;
mod error;
pub mod extent_map;
pub mod external_origin;
pub mod group;
mod growth;
pub mod mapping;
pub mod merge_cancel;
pub mod mirror;
mod mirror_parts;
mod names;
pub mod pool_convert;
pub mod pv_selection;
pub mod pvmove;
pub mod remove;
pub mod rename;
pub mod resize;
mod segment_limits;
mod sizes;
pub mod snapshot;
#[cfg(test)]
mod tests;
pub mod thin;
mod thin_relations;
pub mod transfer;
pub mod unsupported;

pub use change_context::ChangeContext;
pub use error::VgChangeError;
pub use names::{check_lv_name, is_reserved};
pub use sizes::{SizeSpec, display_size};

/// The result of an operation: the changed VG, or a refusal.
pub type ChangeResult = Result<crate::metadata::VolumeGroup, VgChangeError>;
