//! The node's cluster membership.

mod agents;
mod eviction;
mod fence_scsi;
mod figures;
mod member;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Error;
use base::NodeId;
use control::Failure;
use ha_engine::{CONFIGURATION, Group, KEY};
use prometheus_client::encoding::DescriptorEncoder;
use serde_json::Value;

use super::attachments;
use super::context::Context;
use super::membership::Membership;
pub use super::membership::is_configured;
use super::part::{Configuration, Part};
use super::question::Question;
use super::status::{Problems, Status};
use member::Member;
pub use member::Seat;

/// The subsystem that runs the cluster engine.
pub struct Cluster;

/// The quorum disk subsystem. The disk may be a LUN, so its master resigns before the node's sessions end.
pub struct QuorumDisk;

impl Part for QuorumDisk {
    fn name(&self) -> &'static str {
        "quorum disk"
    }

    fn start(&self, _: &Arc<Context>) -> anyhow::Result<()> {
        Ok(())
    }

    fn is_running(&self, context: &Context) -> bool {
        Cluster.is_running(context)
    }

    fn stop(&self, context: &Context, limit: Duration) {
        context.state::<Member>().give_way(limit);
    }
}

/// Joins a cluster group. Fails if this node is not in a cluster.
pub fn join(context: &Context, group: &str) -> Result<Group, String> {
    context.state::<Member>().join_group(group)
}

/// Returns the cluster engine, or an error if this node is not in a cluster.
pub fn engine(context: &Context) -> Result<Arc<ha_engine::Engine>, Failure> {
    context.state::<Member>().engine()
}

/// This node's current membership status.
pub fn seat(context: &Context) -> Seat {
    context.state::<Member>().seat()
}

/// The current members, including this node. Empty if it is not in a cluster.
pub fn members(context: &Context) -> Vec<NodeId> {
    context.state::<Member>().members()
}

/// The text of the cluster.conf that this node uses, or will use when it joins.
pub fn configuration(context: &Context) -> Option<String> {
    let of_file = || ha_conf::text(&std::fs::read(context.root.join(CONFIGURATION)).ok()?).ok();
    context.state::<Member>().configuration().or_else(of_file)
}

impl Part for Cluster {
    fn name(&self) -> &'static str {
        "cluster"
    }

    fn configuration(&self) -> Option<Configuration> {
        Some(Configuration {
            about: "The node's part in a cluster",
            // The key is not checked here. Without one, the engine fails to start and reports why.
            is_there: is_configured,
            advice: format!("write {CONFIGURATION}, and make {KEY} (`plinth keygen`)"),
        })
    }

    fn start(&self, context: &Arc<Context>) -> anyhow::Result<()> {
        let member = context.state::<Member>();
        if !member.is_running()
            && let Some(attached) = attachments::attached(context)
        {
            attached.detach_waiting().map_err(Error::msg)?;
        }
        eviction::start(context)?;
        member.start(context).map_err(Error::msg)
    }

    fn is_running(&self, context: &Context) -> bool {
        context.state::<Member>().is_running()
    }

    fn operations(&self) -> &'static [&'static str] {
        &["cluster.", "fence."]
    }

    fn views(&self) -> &'static [&'static str] {
        &["cluster.status"]
    }

    fn answer(&self, context: &Arc<Context>, question: &mut Question<'_>) -> Result<Value, Failure> {
        if question.op == "cluster.join" {
            eviction::start(context).map_err(|e| Failure::new("system", e.to_string()))?;
        }
        context.state::<Member>().answer(context, question)
    }

    fn status(&self, context: &Context, status: &mut Status, problems: &mut Problems) {
        let membership = context.state::<Membership>();
        status.evicted = membership.evicted();
        problems.lost.extend(membership.unfenceable(&status.sessions));
        problems.lost.extend(
            status
                .evicted
                .iter()
                .filter(|e| !e.back)
                .map(|e| format!("this node was evicted from its cluster, and is not back yet: {}", e.why)),
        );
        problems.lost.extend(context.state::<Member>().problems());
        problems.missing.extend(context.state::<Member>().outages());
    }

    fn metrics(&self, context: &Context, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        // If the cluster thread does not respond, report no metrics.
        let figures = context.state::<Member>().figures();
        figures.map_or(Ok(()), |figures| figures::encode(&figures, &mut encoder))
    }

    fn quiesce(&self, context: &Context) {
        context.state::<Membership>().stop();
    }

    /// Leaves the cluster. The subsystems that use it have already stopped.
    fn stop(&self, context: &Context, limit: Duration) {
        context.state::<Member>().stop(limit);
    }
}
