//! Changes the voters in the cluster.conf of a running cluster.
//!
//! The members agree on each change of voters, so an absent node with the old file cannot gain quorum by counting votes. With
//! `two_node`, it could gain quorum by fencing its peer. A change that involves `two_node` therefore needs every node as a member.

use base::Root;
use base::text::same_name;
use ha_admin::new_cluster::{TIEBREAKER_DEVICE, has_cman_option, push_node, update_two_node};
use ha_cluster::node::api::{ClusterStatus, NodeStanding};
use ha_conf::draft::{Draft, Element};
use serde::{Deserialize, Serialize};
use tool::Terminal;

use crate::attempt::{CommandAttempt, ReportMessage};
use crate::error::{NOT_RUNNING, Result, quoted, refuse};
use crate::session::{CommonOptions, MessagePrefixes, Session};

/// A change of the voters.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and the variants describe the fields")]
pub enum MembershipChange {
    /// Adds a node unless it exists. The second node of a cluster gets no vote, because the first would lose quorum until the second
    /// has joined.
    AddNode {
        name: String,
        alternatives: Vec<String>,
        skip_offline: bool,
    },
    /// Gives the second node its vote.
    GrantVote(String),
    RemoveNode {
        name: String,
        skip_offline: bool,
    },
    AddWitness {
        address: String,
        votes: Option<u32>,
    },
    RemoveWitness,
    /// Makes this host the witness, and the fence device unless there is another. A cluster of one node uses its vote once
    /// the second node has a vote too.
    SetWitness {
        host: String,
        votes: Option<u32>,
    },
    /// Removes the witness's vote without turning `two_node` on, so that no minority can continue until the next `SetWitness`.
    /// If the nodes switched witnesses in one change, a partition at that moment could leave each side with the vote of its own.
    SuspendWitness,
}

/// The result of a [`MembershipChange`].
#[derive(Serialize, Deserialize)]
pub struct ChangeReply {
    /// The cluster.conf that the cluster uses now.
    pub text: String,
    /// What has not taken effect yet.
    pub warnings: Vec<String>,
}

/// Removes the elements below `parent` that refer to the node `name`.
fn remove_references(parent: &mut Element, name: &str) {
    parent.remove_children(|child| match child.tag() {
        "node" | "failoverdomainnode" => same_name(child.text("name"), name),
        "location" => same_name(child.text("node"), name),
        _ => false,
    });

    let containers = parent.children_mut().filter(|child| child.tag().starts_with("failoverdomain"));
    for child in containers {
        remove_references(child, name);
    }
}

/// The host in the fence device that a witness provides.
fn fencing_witness(conf: &Draft) -> Option<String> {
    let device =
        conf.device(TIEBREAKER_DEVICE).filter(|device| device.text("agent") == ha_conf::STORAGE_AGENT)?;
    Some(device.text("ipaddr").to_owned())
}

fn add_fence_method(node: &mut Element, device: &str) {
    let device = Element::new("device").with("name", device);
    node.section("fence").push(Element::new("method").with("name", "1").with_child(device));
}

/// Keeps the replicas that setup commands have created off a further node, where they would fail for want of a disk.
fn ban_replicas(conf: &mut Draft, node: &str) {
    let is_replica = |primitive: &Element| {
        primitive.text("agent") == "ocf:plinth:drbd"
            && primitive.children_named("params").any(|params| params.text("attach_devices") == "false")
    };
    let clones = conf.rm().children_named("clone").filter(|clone| clone.children().any(is_replica));

    for id in Vec::from_iter(clones.map(|clone| clone.id().to_owned())) {
        conf.rm_mut()
            .push(Element::new("location").with("rsc", &id).with("node", node).with("score", "-INFINITY"));
    }
}

fn is_witness(element: &Element) -> bool {
    element.tag() == "quorumd" && element.get("witness").is_some()
}

fn set_witness(conf: &mut Draft, host: &str, votes: Option<u32>) {
    let has_vote = |node: &&Element| node.text("votes").trim() != "0";
    if conf.nodes().filter(has_vote).count() > 1 {
        let mut device = Element::new("quorumd").with("witness", host);
        device.assign("votes", &votes.map(|votes| votes.to_string()).unwrap_or_default());
        conf.cluster_mut().insert(0, device);
    }

    if fencing_witness(conf).is_some() {
        conf.device_mut(TIEBREAKER_DEVICE).set("ipaddr", host);
    } else if conf.devices().next().is_none() {
        let device = Element::new("fencedevice").with("name", TIEBREAKER_DEVICE);
        let device = device.with("agent", ha_conf::STORAGE_AGENT).with("ipaddr", host);
        conf.cluster_mut().section("fencedevices").push(device);

        for node in conf.cluster_mut().section("clusternodes").children_mut() {
            add_fence_method(node, TIEBREAKER_DEVICE);
        }
    }
}

impl MembershipChange {
    /// Applies the change to the configuration. `cluster` is the state of the cluster that uses it.
    pub(crate) fn apply(&self, attempt: &mut CommandAttempt, cluster: &ClusterStatus) -> Result {
        if !cluster.quorum.quorate {
            return refuse(format!("the cluster has no quorum: {}", cluster.quorum.reason));
        }

        let conf = &mut attempt.conf;
        let (subject, skip_offline) = match self {
            MembershipChange::AddNode { name, .. } if conf.node(name).is_some() => return Ok(()),
            MembershipChange::AddNode { name, alternatives, skip_offline } => {
                let is_second = conf.nodes().count() == 1;
                let ceph = conf.devices().find(|device| device.text("agent") == ha_conf::CEPH_AGENT);
                let device = ceph.map(|device| device.text("name").to_owned());
                let device = device.or_else(|| fencing_witness(conf).map(|_| TIEBREAKER_DEVICE.to_owned()));

                if !is_second {
                    ban_replicas(conf, name);
                }

                let node = push_node(conf, name, alternatives);
                node.assign("votes", if is_second { "0" } else { "" });
                // These devices need nothing to be known about a node.
                if let Some(device) = device {
                    add_fence_method(node, &device);
                }
                (Some(name), *skip_offline)
            }
            MembershipChange::GrantVote(name) => {
                let nodes = conf.cluster_mut().section("clusternodes").children_mut();
                for node in nodes.filter(|node| node.text("name") == name) {
                    node.assign("votes", "");
                }

                let has_tiebreaker = conf.cluster().children_named("quorumd").next().is_some();
                if let Some(witness) = fencing_witness(conf).filter(|_| !has_tiebreaker) {
                    set_witness(conf, &witness, None);
                }
                (None, false)
            }
            MembershipChange::RemoveNode { name, skip_offline } => {
                conf.cluster_mut().section("clusternodes").remove_children(|node| node.text("name") == name);
                let sections = conf.cluster_mut().children_mut().filter(|child| child.tag() == "rm");
                for rm in sections {
                    remove_references(rm, name);
                }

                (Some(name), *skip_offline)
            }
            MembershipChange::AddWitness { address, votes } => {
                if conf.cluster().children_named("quorumd").next().is_some() {
                    return refuse("quorum device is already defined");
                }
                if conf.nodes().count() < 2 {
                    return refuse("a quorum device requires a cluster of at least two nodes");
                }

                let mut device = Element::new("quorumd").with("witness", address);
                device.assign("votes", &votes.map(|votes| votes.to_string()).unwrap_or_default());
                conf.cluster_mut().insert(0, device);

                (None, false)
            }
            MembershipChange::SuspendWitness => {
                conf.cluster_mut().remove_children(is_witness);
                (None, false)
            }
            MembershipChange::SetWitness { host, votes } => {
                if conf.cluster().children_named("quorumd").next().is_some() {
                    return refuse("quorum device is already defined");
                }

                set_witness(conf, host, *votes);
                if fencing_witness(conf).is_none()
                    && conf.cluster().children_named("quorumd").next().is_none()
                {
                    return refuse(
                        "a quorum device requires a cluster of at least two nodes; join the second node first",
                    );
                }

                (None, false)
            }
            MembershipChange::RemoveWitness => {
                if conf.cluster_mut().remove_children(is_witness).is_empty() {
                    return refuse("no quorum device is defined in this cluster");
                }

                (None, false)
            }
        };

        if !matches!(self, MembershipChange::SuspendWitness) {
            update_two_node(conf);
        }

        let may_skip = subject.is_some() && !cluster.two_node && !has_cman_option(conf, "two_node");
        let is_absent = |node: &&ha_cluster::node::api::NodeStatus| {
            node.standing != NodeStanding::Member && Some(&node.name) != subject
        };
        let absent: Vec<&str> =
            cluster.nodes.iter().filter(is_absent).map(|node| node.name.as_str()).collect();
        if absent.is_empty() || may_skip && skip_offline {
            return Ok(());
        }

        let advice = if may_skip { ", or use --skip-offline" } else { "" };
        refuse(format!(
            "this change requires all nodes to be members; start {} first{advice}",
            quoted(absent)
        ))
    }

    /// Commits the change through the daemon of `root`.
    pub fn commit(&self, root: &Root) -> Result<ChangeReply> {
        let commit = |t: &mut Terminal<'_>| {
            let prefixes = MessagePrefixes { error: "", warning: "", plain: "" };
            let mut session = Session::new(t, CommonOptions::default(), prefixes);
            session.run_command(&|attempt| {
                self.apply(attempt, &super::daemon::cluster(root)?.ok_or_else(|| NOT_RUNNING.to_owned())?)
            })?;

            let text = session.text()?;
            let message = |message| match message {
                ReportMessage::Plain(text) | ReportMessage::Warning(text) | ReportMessage::Omitted(text) => {
                    text
                }
            };

            Ok(ChangeReply { text, warnings: session.report.messages.into_iter().map(message).collect() })
        };

        let mut result = refuse(NOT_RUNNING);
        Terminal::capture(root, "", |t| {
            result = commit(t);
            0
        });
        result
    }
}
