//! The node's cluster membership.

mod eviction;
mod fence_agents;
mod host;
mod path_monitor;
mod rejoin;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Error;
use ha_engine::cluster::operations::{GetClusterStatus, JoinCluster, RotateKey, SetExpectedVotes};
use ha_engine::cluster::{CONF_PATH, KEY_PATH};
use ha_engine::state::Consent;
use host::DaemonHost;
use member::ClusterMember;
use member::SessionOwner;
use prometheus_client::encoding::DescriptorEncoder;
use runtime::control::{ControlRequest, Failure, Operation};
use serde_json::Value;

use super::cluster_key;
use super::context::NodeContext;
use super::membership::Membership;
pub use super::membership::is_configured;
use super::running::{attachments, restart, state};
use super::status::{DaemonStatus, EvictionRecord, Problems};
use super::subsystem::{EnablingConfig, Subsystem};

/// The subsystem that runs the cluster engine.
pub struct Cluster;

/// The quorum disk subsystem. On shutdown, this node resigns as the quorum disk's master before its iSCSI sessions end, because the
/// quorum disk may be an iSCSI LUN.
pub struct QuorumDisk;

impl Subsystem for QuorumDisk {
    fn name(&self) -> &'static str {
        "quorum disk"
    }

    fn start(&self, _: &Arc<NodeContext>) -> anyhow::Result<()> {
        Ok(())
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        Cluster.is_running(context)
    }

    fn stop(&self, context: &NodeContext, limit: Duration) {
        context.state::<ClusterMember>().hand_over_quorum_disk(limit);
    }
}

impl Subsystem for Cluster {
    fn name(&self) -> &'static str {
        "cluster"
    }

    fn configuration(&self) -> Option<EnablingConfig> {
        Some(EnablingConfig {
            description: "Cluster membership",
            // The key is not checked here. Without one, the engine fails to start and reports why.
            is_enabled_by: is_configured,
            advice: format!("create {CONF_PATH}, and generate {KEY_PATH} with `plinth keygen`"),
        })
    }

    fn start(&self, context: &Arc<NodeContext>) -> anyhow::Result<()> {
        let member = context.state::<ClusterMember>();
        if !member.is_running()
            && restart::resumption(context).is_none()
            && let Some(manager) = attachments::manager(context)
        {
            manager.detach_waiting().map_err(Error::msg)?;
        }

        eviction::start(context)?;
        path_monitor::start(context)?;

        // The message of a `SetupError` includes its cause.
        member.start(&DaemonHost(context)).map_err(Error::msg)
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        context.state::<ClusterMember>().is_running()
    }

    fn operations(&self) -> &'static [&'static str] {
        &["cluster.", "fence."]
    }

    fn views(&self) -> &'static [&'static str] {
        &[GetClusterStatus::NAME]
    }

    fn serve_request(
        &self,
        context: &Arc<NodeContext>,
        request: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        if request.op == RotateKey::NAME {
            return request.serve::<RotateKey>(|body, _| cluster_key::rotate(context, &body));
        }

        if request.op == JoinCluster::NAME {
            eviction::start(context)
                .and_then(|()| path_monitor::start(context))
                .map_err(|e| Failure::new(Failure::SYSTEM, e))?;

            let member = context.state::<ClusterMember>();
            if !member.is_running() {
                return rejoin::with_renewed_sessions(context, || {
                    member.serve(&DaemonHost(context), request)
                });
            }
        }

        let reply = context.state::<ClusterMember>().serve(&DaemonHost(context), request)?;

        // An operator who lowers the votes has declared the missing nodes lost.
        if request.op == SetExpectedVotes::NAME {
            state::handle(context).accept(Consent::Stale);
        }
        Ok(reply)
    }

    fn status(&self, context: &NodeContext, status: &mut DaemonStatus, problems: &mut Problems) {
        let membership = context.state::<Membership>();
        status.evicted = membership.evicted().map(|eviction| EvictionRecord {
            incarnation: eviction.incarnation.to_string(),
            unix: eviction.unix_time,
            reason: eviction.reason,
            has_rejoined: eviction.has_rejoined,
        });

        let owners = status.sessions.iter().map(|session| SessionOwner {
            sid: session.sid,
            target: &session.target,
            incarnation: session.incarnation.as_ref().and_then(|text| text.parse().ok()),
        });

        problems.failures.extend(membership.unfenceable(&owners.collect::<Vec<_>>()));
        problems.failures.extend(status.evicted.iter().filter(|e| !e.has_rejoined).map(|e| {
            format!("this node was evicted from its cluster and has not rejoined yet: {}", e.reason)
        }));
        problems.failures.extend(context.state::<ClusterMember>().problems());
        problems.failures.extend(path_monitor::problems(context));
        problems.missing.extend(cluster_key::problem(context));

        if context.state::<ClusterMember>().has_left() {
            let line = "this node has left its cluster, and serves none of its pools until you run `pcs cluster start`";
            status.sections.entry("Maintenance".into()).or_default().push(line.into());
        }

        for (device, problem) in context.state::<ClusterMember>().outages() {
            problems.subjects.add_all(device, &problem);
            problems.missing.push(problem);
        }
    }

    fn metrics(&self, context: &NodeContext, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        // If the cluster thread does not respond, report no metrics.
        let metrics = context.state::<ClusterMember>().metrics();
        metrics.map_or(Ok(()), |metrics| metrics.encode(&mut encoder))
    }

    fn quiesce(&self, context: &NodeContext) {
        context.state::<Membership>().stop();
    }

    /// Leaves the cluster. The subsystems that use it have already stopped.
    fn stop(&self, context: &NodeContext, limit: Duration) {
        context.state::<ClusterMember>().stop(limit);
    }
}
