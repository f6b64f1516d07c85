//! The state machine of a replicated device: the protocol between two nodes, and its effects on their disks.

mod api;
mod bytes;
pub mod decide;
pub mod epochs;
pub mod generation;
pub mod handshake;
mod line;
mod parting;
mod ranges;
mod resource;
mod sequence;
pub mod state;
mod volume;

pub use api::*;
pub use resource::Resource;
pub use volume::{Differing, Wish};
