//! Waits for a cluster's members, and tests its fencing.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base::Root;
use ha_api::cluster::{FenceNode, GetClusterStatus, GetFenceStatus, RunFenceDrill};
use ha_cluster::node::api::{ClusterStatus, FenceProof, NodeRequest, NodeStanding, NodeStatus};

const MEMBER_TIMEOUT: Duration = Duration::from_secs(90);
const FENCE_TIMEOUT: Duration = Duration::from_secs(120);

fn member<'a>(cluster: &'a ClusterStatus, name: &str) -> Result<&'a NodeStatus> {
    let found = cluster.nodes.iter().find(|node| node.name == name && node.standing == NodeStanding::Member);

    found.with_context(|| {
        format!("{name} has not become a member; allow plinth-node in the firewalls of all hosts, and see `plinth status` there")
    })
}

pub fn await_members(root: &Root, names: &[String]) -> Result<ClusterStatus> {
    tool::retry(Some(MEMBER_TIMEOUT), || {
        let cluster = tool::query::<GetClusterStatus>(root)?;
        let members = names.iter().map(|name| member(&cluster, name)).collect::<Result<Vec<_>>>()?;

        ensure!(cluster.quorum.quorate, "the cluster has no quorum: {}", cluster.quorum.reason);
        if let Some(node) = members.iter().find(|node| !node.usable) {
            bail!("{} is a member, but is not usable yet; see `plinth cluster status`", node.name);
        }
        Ok(cluster)
    })
}

/// Asks every fence device for its status.
pub fn drill(root: &Root) -> Result<()> {
    for check in tool::request::<RunFenceDrill>(root, &(), FENCE_TIMEOUT)? {
        if let Some(problem) = check.problem {
            bail!(
                "fence device {} does not work: {problem}; if it is the pool, allow plinth-witness in the firewalls of the storage nodes",
                check.device
            );
        }
    }
    Ok(())
}

/// Fences a running node. The pool confirms that only after it has ended the node's sessions.
pub fn test(root: &Root, victim: &str) -> Result<()> {
    let before = member(&tool::query::<GetClusterStatus>(root)?, victim)?.clone();
    let last_record = || {
        let history = tool::query::<GetFenceStatus>(root)?.history;
        anyhow::Ok(history.into_iter().rfind(|record| record.node == before.id))
    };

    let earlier = last_record()?;
    tool::request::<FenceNode>(root, &NodeRequest { node: victim.to_owned() }, tool::LONG_REQUEST_TIMEOUT)?;

    let new_record = || anyhow::Ok(last_record()?.filter(|record| Some(record) != earlier.as_ref()));
    let record = tool::wait_for(Some(FENCE_TIMEOUT), new_record)?
        .with_context(|| format!("{victim} was not fenced in time; see `plinth cluster status`"))?;
    ensure!(
        record.success && record.proof == FenceProof::Devices,
        "the pool has not fenced {victim}: {}",
        record.error.unwrap_or(record.by)
    );

    tool::retry(Some(MEMBER_TIMEOUT), || {
        let cluster = tool::query::<GetClusterStatus>(root)?;
        let node = member(&cluster, victim)?;

        ensure!(
            node.joined_at > before.joined_at && node.usable,
            "{victim} has not rejoined after the test of its fence"
        );
        Ok(())
    })
}
