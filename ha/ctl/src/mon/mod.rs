//! The state of services as `crm_mon` shows it, for all commands that do.

mod entries;
mod seen;
mod text;
mod xml;

pub use self::seen::{NOT_CONNECTED, Seen};
pub(crate) use self::text::failure;
pub use self::text::{resources, summary, text};
pub use self::xml::xml;
pub(crate) use self::xml::{failed_xml, legacy_xml, result_xml};

/// What `crm_mon` names as the stack.
const STACK: &str = "plinth";
const VERSION: &str = env!("CARGO_PKG_VERSION");
/// A `migration-threshold` that is never reached.
const INFINITY: usize = 1_000_000;

/// What is shown beside the usual.
#[derive(Clone, Copy, Debug, Default)]
pub struct Show {
    /// `-r`: resources that do not run.
    pub inactive: bool,
    /// `-f`: how often each has failed on each node.
    pub failcounts: bool,
    /// `-n`: resources below their nodes.
    pub by_node: bool,
}

/// The status, with all of [`Seen::notices`].
pub fn json(seen: &Seen) -> serde_json::Value {
    let mut all = serde_json::json!(seen.status);
    all["notices"] = seen.notices().into();
    all
}
