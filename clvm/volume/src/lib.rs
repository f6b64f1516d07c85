//! Volume groups as pure functions: from a group and a wish to the next group, or a refusal in the words of lvm2.
//!
//! ```text
//!   &VolumeGroup, wish, Occasion ─▶ next VolumeGroup (seqno + 1)   ─▶ clvm_metadata::commit
//!                                └▶ Refusal
//! ```
//!
//! | part | what it is |
//! |---|---|
//! | [`group`] | groups and their PVs: made, extended, reduced, renamed, tagged; PVs that are missing |
//! | [`create`], [`snapshot`], [`thin`] | new LVs |
//! | [`resize`], [`remove`], [`rename`] | what happens to them |
//! | [`convert`] | mirrors that come and go, snapshots that are merged |
//! | [`relocate`] | extents that move while they are in use |
//! | [`space`], [`choice`], [`allocate`] | free extents, those that a command may take, and which of them it takes |
//! | [`unsupported`] | segment types that are read but not operated on |
//! | [`mapping`] | what an active LV is made of |
//! | [`attributes`] | the letters of `lvs`, `vgs` and `pvs` |
//!
//! No function here knows whether an LV is active, or reads a device: who calls checks that, and gives what is random and what time it
//! is as an [`Occasion`]. Extents go where lvm2 puts them, so that people find what they know, and a test can compare.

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

/// What comes of a wish.
pub type Change = Result<clvm_metadata::VolumeGroup, Refusal>;
