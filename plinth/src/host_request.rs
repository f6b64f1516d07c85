//! `plinth host-request`: serves a request from another host.
use std::ffi::OsString;

use base::Root;
use ha_admin::node::NodeRequest;
use ha_admin::protocol::{self, HostRequest};
use ha_pcs::ToolRequest;
use pool_cli::AlertRequest;
use pool_setup::cluster::hosts::SetupRequest;
use serde::{Deserialize, Serialize};
use tool::Terminal;

#[derive(Clone, Serialize, Deserialize)]
#[serde(untagged)]
enum AnyRequest {
    Node(NodeRequest),
    Tool(ToolRequest),
    Setup(SetupRequest),
    Alert(AlertRequest),
    Site(pool_setup::site::SiteRequest),
    Share(pool_share::ClientRequest),
}

impl HostRequest for AnyRequest {
    fn perform(self, root: &Root) -> ha_admin::error::Result<serde_json::Value> {
        match self {
            AnyRequest::Node(request) => request.perform(root),
            AnyRequest::Tool(request) => request.perform(root),
            AnyRequest::Site(request) => request.perform(root),
            AnyRequest::Setup(request) => request.perform(root),
            AnyRequest::Alert(request) => request.perform(root),
            AnyRequest::Share(request) => request.perform(root),
        }
    }

    fn perform_for_served(
        self,
        root: &Root,
        cluster: &str,
    ) -> Option<ha_admin::error::Result<serde_json::Value>> {
        match self {
            AnyRequest::Node(request) => request.perform_for_served(root, cluster),
            AnyRequest::Setup(request) => request.perform_for_served(root, cluster),
            _ => None,
        }
    }
}

/// Runs the command and returns its exit code.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth host-request", args, |args, t| {
        protocol::serve::<AnyRequest>(args, t, ha_pcs::admit)
    })
}
