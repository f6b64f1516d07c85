//! Copies disks and images into volumes, and volumes into images.
//!
//! ```text
//!   import:  command: examine the source ─▶ the pool's record ─▶ the serving node's worker: Source ─▶ Units ─▶ stream ─▶ volume
//!   export:  snapshot ─▶ stream ─▶ a sparse file, or standard output
//! ```

pub mod export;
mod format;
pub mod import;
mod live;
mod qemu;
mod source;
mod units;
pub mod worker;
