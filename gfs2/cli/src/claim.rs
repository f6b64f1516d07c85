//! Asks the node daemon to keep all other nodes off a device while a tool writes to it.

use anyhow::{Context, bail};
use base::Root;
use gfs2_engine::api::{self, ClaimRequest, MountProgress, ToolClaim};
use gfs2_formats::ondisk::{Superblock, text};
use runtime::control::{CallError, ControlClient};

const CLUSTER_CONF: &str = "/etc/cluster/cluster.conf";

/// Claims `device`, whose superblock is `superblock`. Returns `None` if no claim is taken, for example because this node is not in
/// a cluster or its daemon is not running.
pub fn acquire(root: &Root, device: String, superblock: &Superblock) -> anyhow::Result<Option<ToolClaim>> {
    let request = ClaimRequest { device };
    let mut claim = None;
    let progress = |step| {
        if let Ok(MountProgress::Claimed(socket)) = serde_json::from_value(step) {
            claim = Some(ToolClaim::connect(&socket));
        }
    };

    let was_checked = match ControlClient::connect(root)
        .and_then(|mut c| c.request_with::<api::ClaimDevice>(&request, tool::LONG_REQUEST_TIMEOUT, progress))
    {
        Ok(was_checked) => was_checked,
        Err(CallError::NoDaemon { .. }) => false,
        Err(e) => bail!("{e}"),
    };

    if !was_checked && text(&superblock.lock_protocol).ends_with("_dlm") && root.join(CLUSTER_CONF).exists() {
        tool::output::print_stderr(format_args!(
            "Warning: cannot check whether other nodes have {} mounted: this node has not joined its cluster\n",
            base::text::escape_unprintable(&request.device)
        ));
    }

    claim.transpose().context("cannot take over the claim from the node daemon")
}
