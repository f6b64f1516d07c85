//! A simulated host whose disks record what the volume commands write, and the states that a power failure could leave. For tests
//! only.
//!
//! ```text
//!   Machine::run(disks, "lvcreate ...") ─▶ resulting disks, and every write and flush ─▶ power_cuts ─▶ possible disk states
//! ```
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod disks;
mod lines;
mod machine;
mod power;

pub use disks::{Disk, Event, Image, SECTOR};
pub use lines::{Case, FIRST, LINES, READERS};
pub use machine::{Machine, Ran, groups};
pub use power::{Left, power_cuts};
