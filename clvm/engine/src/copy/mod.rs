//! Point-in-time backups of volumes that may be in use on any node, and restores.
//!
//! ```text
//!   the node that copies: Backup          all nodes: Snapshot
//!   makes the room, an LV ─ Prepare ────▶ activate the room, or watch that the volume stays inactive
//!   the volume waits everywhere ─ Begin ▶ a change waits until its chunks are kept (clvm_snapshot::shared); the volume goes on
//!   reads ─ Check, now and then and last ▶ was everything kept? what is read needs no keeping
//!   End, and removes the room
//! ```
//!
//! The "room" is the snapshot store, which holds the old contents of overwritten chunks. Any disturbance invalidates the
//! snapshot: a node joins or leaves, the store fills up, or the volume is activated or reduced. The volume's I/O then continues
//! immediately, and the next check fails the backup. Nothing needs recovery after a crash, and the only addition to the VG's
//! metadata is a plain LV.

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
