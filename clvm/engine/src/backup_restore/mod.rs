//! Point-in-time backups of volumes that may be in use on any node, and restores.
//!
//! ```text
//!   copying node: BackupCoordinator          all nodes: BackupSnapshot
//!   create the store (an LV) ─ Prepare ────▶ activate the store, or ensure that the volume stays inactive
//!   suspend the volume everywhere ─ Begin ─▶ resume I/O; a write waits until its chunks are copied (clvm_core::snapshot::clustered)
//!   read ─ Check (periodic, and last) ─────▶ was all old data preserved? Data that has been read is no longer saved
//!   End, then remove the store
//! ```
//!
//! The snapshot store (`--snapshot-size` sets its size) holds the old contents of overwritten chunks. The snapshot becomes
//! invalid if a node joins or leaves, the store fills up, or the volume is activated or reduced. The volume's I/O then continues
//! immediately, and the next check fails the backup. Nothing needs recovery after a crash, and the only addition to the VG's
//! metadata is a plain LV.

mod admin;
mod backup;
mod lock;
mod restore;

pub use admin::{VolumeAdmin, VolumeChange};
pub use backup::{BackupCoordinator, MountScope};
pub use restore::RestoreCoordinator;
