//! The replies to `show` and `stat` requests, as tgt's text and as JSON.

mod json;
mod show;
mod stat;

use super::ControlConfig;
use super::backend::Backend;

/// A read-only view of the configuration and the engine.
pub(super) struct Report<'a> {
    conf: &'a ControlConfig,
    /// Verbose logging is on.
    debug: bool,
    backend: &'a dyn Backend,
}

impl<'a> Report<'a> {
    pub fn new(conf: &'a ControlConfig, debug: bool, backend: &'a dyn Backend) -> Self {
        Report { conf, debug, backend }
    }
}
