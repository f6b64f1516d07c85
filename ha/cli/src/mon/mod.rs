//! Formats the service status like `crm_mon`, for all commands that show it.

mod entries;
pub mod fencing_warning;
mod side_effects;
mod snapshot;
mod text;
mod xml;

pub use self::snapshot::{EXIT_NOT_CONNECTED, ServiceSnapshot};
pub(crate) use self::text::failure;
pub use self::text::{resources, summary, text};
pub use self::xml::xml;
pub(crate) use self::xml::{failed_xml, legacy_xml, result_xml};

/// The stack name that `crm_mon` shows.
const STACK_NAME: &str = "plinth";
const VERSION: &str = env!("CARGO_PKG_VERSION");
/// A `migration-threshold` that is never reached.
const INFINITY: usize = 1_000_000;

/// Optional sections and layouts.
#[derive(Clone, Copy, Debug, Default)]
pub struct MonitorLayout {
    /// `-r`: also show inactive resources.
    pub inactive: bool,
    /// `-f`: show each resource's fail count per node.
    pub failcounts: bool,
    /// `-n`: group resources by node.
    pub by_node: bool,
    /// `-A`: show the node attributes.
    pub attributes: bool,
    /// `-D`: omit the cluster summary.
    pub hides_summary: bool,
}

/// The status as JSON, including all of [`ServiceSnapshot::notices`].
pub fn json(snapshot: &ServiceSnapshot) -> serde_json::Value {
    let mut all = serde_json::json!(snapshot.status);
    all["notices"] = snapshot.notices().into();

    if let Some(warning) = &snapshot.fencing_warning {
        all["fencing_warning"] = warning.as_str().into();
    }

    all
}
