//! Procedures on all hosts of a site: a node's maintenance, a rolling upgrade, and a shutdown.
//!
//! Each gathers a report from every node, lets the pure functions of `checks` decide, and then acts.

mod checks;
mod command;
mod hosts;
mod maintenance;
mod record;
mod report;
mod shutdown;
mod upgrade;

pub use hosts::{Site, SiteRequest};
pub use record::UpgradeRecord;
pub use shutdown::ShutdownPlan;
