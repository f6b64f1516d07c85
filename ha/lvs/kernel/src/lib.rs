//! The connection table, implemented by the kernel's ip_vs if the kernel has it.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod connections;
mod plane;
mod wire;

pub use connections::Owners;
pub use plane::Ipvs;
