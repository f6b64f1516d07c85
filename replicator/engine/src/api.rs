//! The operations and types of [`replicator_api`], and the one operation whose reply is the engine's own state.

pub use replicator_api::*;

/// The replicator's control socket operations.
pub mod op {
    pub use replicator_api::op::*;

    use crate::PersistedConfig;

    runtime::control::operations! {
        /// Returns the configuration, including shared secrets.
        Configuration = "replicator.configuration": () => PersistedConfig;
    }
}
