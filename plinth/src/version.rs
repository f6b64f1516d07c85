//! The identity of this build. Only this crate knows the commit, so that a new commit rebuilds no other.

/// The abbreviated commit, from build.rs.
pub const COMMIT: &str = env!("PLINTH_COMMIT");

/// What `--version` prints after the program's name.
pub const WITH_COMMIT: &str = concat!(env!("CARGO_PKG_VERSION"), " (commit ", env!("PLINTH_COMMIT"), ")");
