//! Serves the cluster's control operations.

use std::fmt::Display;
use std::time::Duration;

use base::NodeId;
use ha_cluster::node::api::{
    ClusterQuery, ConfigureReply, ConfigureRequest, ExpectedVotesRequest, NodeRequest, NodeVotesRequest,
};
use ha_cluster::node::{ConfRejection, Cx, Node, explain};
use ha_engine::cluster::operations::{
    AcknowledgeFence, ConfigureCluster, ExplainCluster, FenceNode, GetClusterStatus, GetFenceLog,
    GetFenceStatus, JoinCluster, KillNode, LeaveCluster, REFUSED, RunFenceDrill, SetExpectedVotes,
    SetNodeVotes, UNKNOWN_NODE, rejection_failure,
};
use runtime::control::{ControlRequest, Done, Failure, Operation};
use serde_json::Value;

use crate::{ClusterMember, MemberHost};

/// The timeout for all members to agree on a cluster.conf and write it.
const CONFIGURE_TIMEOUT: Duration = Duration::from_secs(45);
/// The timeout for a fence drill, which may have to test the devices one at a time, each for up to a minute.
const DRILL_TIMEOUT: Duration = Duration::from_secs(600);

impl ClusterMember {
    /// Handles `cluster.*` and `fence.*` requests.
    pub fn serve(&self, host: &impl MemberHost, request: &mut ControlRequest<'_>) -> Result<Value, Failure> {
        match request.op {
            JoinCluster::NAME => request.serve::<JoinCluster>(|(), _| self.join(host).map(|()| Done {})),
            LeaveCluster::NAME => {
                request.serve::<LeaveCluster>(|options, _| self.leave(host, options).map(|()| Done {}))
            }
            GetClusterStatus::NAME => {
                request.serve::<GetClusterStatus>(|(), _| self.query(|node, report, _| report.cluster(node)))
            }
            SetExpectedVotes::NAME => {
                request.serve::<SetExpectedVotes>(|ExpectedVotesRequest { votes }, _| {
                    self.query(move |node, _, cx| {
                        node.set_expected(cx, votes).map(|()| Done {}).map_err(refused)
                    })?
                })
            }
            ExplainCluster::NAME => request.serve::<ExplainCluster>(|query, _| self.explain(query)),
            KillNode::NAME => request.serve::<KillNode>(|victim, _| self.for_node(victim, Node::fence)),
            FenceNode::NAME => {
                request.serve::<FenceNode>(|victim, _| self.for_node(victim, Node::fence_by_operator))
            }
            AcknowledgeFence::NAME => {
                request.serve::<AcknowledgeFence>(|victim, _| self.for_node(victim, Node::acknowledge))
            }
            ConfigureCluster::NAME => request.serve::<ConfigureCluster>(|ConfigureRequest { text }, _| {
                let remark = host.check_configuration(&text)?;
                let mut reply = self.configure(|_| Ok(text))?;
                reply.deferred.extend(remark);
                Ok(reply)
            }),
            SetNodeVotes::NAME => {
                request.serve::<SetNodeVotes>(|NodeVotesRequest { node: name, votes }, _| {
                    self.configure(move |node| node.with_votes(name.as_deref(), votes))
                })
            }
            GetFenceStatus::NAME => request
                .serve::<GetFenceStatus>(|(), _| self.query(|node, report, cx| report.fencing(cx, node))),
            GetFenceLog::NAME => {
                request.serve::<GetFenceLog>(|(), _| self.query(|_, report, _| report.fence_log()))
            }
            RunFenceDrill::NAME => request.serve::<RunFenceDrill>(|(), request| {
                self.engine()?
                    .drill(DRILL_TIMEOUT, |progress| request.report_progress(progress))?
                    .map_err(refused)
            }),
            _ => Err(request.unknown()),
        }
    }

    /// Looks up the named node, and runs `action` for it on the cluster thread.
    fn for_node<E: Display>(
        &self,
        request: NodeRequest,
        action: impl FnOnce(&mut Node, &mut Cx<'_>, NodeId) -> Result<(), E> + Send + 'static,
    ) -> Result<Done, Failure> {
        self.query(move |node, _, cx| {
            let id = find_node(node, &request.node)?;
            action(node, cx, id).map(|()| Done {}).map_err(refused)
        })?
    }

    /// Switches all members to a new cluster.conf.
    fn configure(
        &self,
        change: impl FnOnce(&Node) -> Result<String, ConfRejection> + Send + 'static,
    ) -> Result<ConfigureReply, Failure> {
        let result = self.engine()?.configure(CONFIGURE_TIMEOUT, change)?;
        result.map_err(|rejection| rejection_failure(&rejection))
    }

    fn explain(&self, ClusterQuery { node: name }: ClusterQuery) -> Result<Vec<String>, Failure> {
        self.query(move |node, report, cx| {
            let subject = name.map(|name| find_node(node, &name)).transpose()?;
            let mut sentences = explain(cx, node, subject);
            sentences.extend(report.explain_device().filter(|_| subject.is_none()));
            Ok(sentences)
        })?
    }
}

fn refused(error: impl Display) -> Failure {
    Failure::new(REFUSED, error)
}

fn find_node(node: &Node, name: &str) -> Result<NodeId, Failure> {
    let id = node.conf().node_by_name(name).map(|n| n.id);
    id.ok_or_else(|| Failure::new(UNKNOWN_NODE, format!("cluster.conf has no node {name}")))
}
