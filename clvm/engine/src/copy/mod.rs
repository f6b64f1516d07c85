//! Volumes that are copied out as they are at one moment, on whichever nodes they are in use, and copied back in.
//!
//! ```text
//!   the node that copies: Backup          all nodes: Snapshot
//!   makes the room, an LV ─ Prepare ────▶ activate the room, or watch that the volume stays inactive
//!   the volume waits everywhere ─ Begin ▶ a change waits until its chunks are kept (clvm_snapshot::shared); the volume goes on
//!   reads ─ Check, now and then and last ▶ was everything kept? what is read needs no keeping
//!   End, and removes the room
//! ```
//!
//! Whatever disturbs a snapshot spoils it: a node comes or goes, the room is full, the volume is activated or reduced. Its users go on at
//! once, and the next check fails the backup. So nothing is recovered after a crash, and the group's text has only a plain LV more.

mod backup;
mod restore;
mod snapshot;
mod steps;
mod turn;

pub use backup::{Backup, Mounted};
pub use clvm_snapshot::shared::is_zero;
pub use restore::Restore;
pub(crate) use steps::Copies;
pub use turn::Lvm;
pub(crate) use turn::room_of;
