//! Segment types. Each has a row in descriptor.rs. A type with its own fields also has a file here and a variant in kind.rs.

mod area;
mod descriptor;
pub(super) mod fields;
mod kind;
mod mirror;
mod raid;
mod role;
mod snapshot;
mod striped;
mod thin;
mod thin_pool;

pub use area::SegmentArea;
pub use descriptor::{SegmentSupport, SegmentType};
pub use kind::SegmentKind;
pub use mirror::Mirror;
pub use raid::{Raid, RaidLeg};
pub use role::LvRole;
pub use snapshot::Snapshot;
pub use striped::Striped;
pub use thin::Thin;
pub use thin_pool::{Discards, ThinMessage, ThinPool};
