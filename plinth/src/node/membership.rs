//! The node's current incarnation, which the subsystems share through the context.

pub use member::{Membership, is_configured};
