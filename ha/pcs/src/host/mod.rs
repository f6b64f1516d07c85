//! The requests that only the compatible commands send to a host.
pub mod membership_change;
pub mod shell;
pub mod sync_config;
pub mod sync_store;

use base::Root;
pub use ha_admin::names::{cluster_name, host_name, resolve};
pub use ha_admin::node::{NodeFacts, NodeRequest};
use ha_admin::protocol::HostRequest;
pub use ha_admin::protocol::Hosts;
pub use ha_admin::{daemon, files, units};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::membership_change::MembershipChange;
use self::sync_store::SyncRequest;
use crate::error::Result;

/// A request of `pcs`, `crm` or `csync2`.
#[derive(Clone, Serialize, Deserialize)]
pub enum ToolRequest {
    /// Changes the voters of the running cluster. Replies with a [`membership_change::ChangeReply`].
    Change(MembershipChange),
    /// Runs a shell command. Replies with a [`shell::ShellOutput`].
    RunShell(String),
    /// Stores a file.
    WriteFile(shell::CopiedFile),
    /// A step of `csync2`.
    SyncFiles(Box<SyncRequest>),
}

impl HostRequest for ToolRequest {
    fn perform(self, root: &Root) -> Result<Value> {
        match self {
            ToolRequest::Change(change) => change.commit(root).map(|reply| json!(reply)),
            ToolRequest::RunShell(command) => shell::run(&command).map(|output| json!(output)),
            ToolRequest::WriteFile(file) => file.write().map(|()| Value::Null),
            ToolRequest::SyncFiles(request) => request.perform(root),
        }
    }
}
