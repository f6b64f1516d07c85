//! LVM2's metadata, and the rules for changing a volume group.

pub mod metadata;
pub mod volume;
