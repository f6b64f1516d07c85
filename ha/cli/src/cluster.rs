//! `plinth cluster`: creates an initial configuration, summarizes the cluster's state, and explains that state.

use std::fmt::Write;
use std::path::PathBuf;

use clap::{Parser, Subcommand};
use ha_cluster::node::api::{ClusterQuery, ClusterStatus, FenceDomain, MembershipState, NodeStanding};
use ha_engine::cluster::operations::ExplainCluster;
use runtime::control::CallError;
use tool::{ExitError, SHORT_REQUEST_TIMEOUT, Terminal, arguments, time};

use crate::cluster_join::JoinCommand;
use crate::conf_file::{self, CONFIG_PATH};
use crate::daemon_client::{cluster, fencing, is_not_in_cluster};
use crate::{config_validate, keygen};
use ha_admin::new_cluster::{ClusterSpec, INITIAL_TOKEN_MS, NodeSpec, Tiebreaker};

/// The exit code if the cluster responds but has a problem.
pub const EXIT_DEGRADED: i32 = 3;
/// The exit code if no cluster responds.
const EXIT_NO_CLUSTER: i32 = 20;

/// Create a cluster, or show and explain its state
#[derive(Debug, Parser)]
#[command(name = "plinth cluster", version)]
#[command(after_help = "Commands for all hosts:
  upgrade   Run a command, such as a package upgrade or a reboot, on each host in turn
  shutdown  Stop all pools and services, and make all nodes leave")]
struct ClusterArgs {
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    #[command(flatten)]
    Join(JoinCommand),
    /// Create an initial /etc/cluster/cluster.conf, and the cluster key if there is none
    Init {
        /// Cluster name (at most 15 characters)
        name: String,
        /// Resolvable host names or addresses of the nodes, in node ID order
        #[arg(required = true, num_args = 1..)]
        nodes: Vec<String>,
        /// Host outside the cluster that breaks the tie if the nodes lose contact: HOST or HOST:PORT
        #[arg(long, value_name = "HOST")]
        witness: Option<String>,
    },
    /// Validate a cluster.conf, and check it against this host's fence agents. Exit code 3: a fencing setting can never work
    Check {
        /// File to check (default: /etc/cluster/cluster.conf)
        file: Option<PathBuf>,
    },
    /// Show members, votes and fencing. Exit code 3: the cluster has a problem
    Status,
    /// Explain why the cluster has or lacks quorum, and why a node was or was not fenced
    Explain {
        /// Node to explain
        node: Option<String>,
    },
}

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let arguments: ClusterArgs = match arguments(args, t) {
        Ok(arguments) => arguments,
        Err(code) => return code,
    };

    let result = match arguments.command {
        ClusterCommand::Join(command) => command.run(arguments.json, t),
        ClusterCommand::Init { name, nodes, witness } => {
            init(name, &nodes, witness, arguments.json, t).map(|()| 0)
        }
        ClusterCommand::Check { file } => config_validate::run(file, arguments.json, t),
        ClusterCommand::Status => status(arguments.json, t),
        ClusterCommand::Explain { node } => explain(node, arguments.json, t).map(|()| 0),
    };

    t.finish("plinth cluster", result)
}

/// Converts a failed request into the command's exit code and message.
pub fn failed(e: &CallError) -> ExitError {
    match e {
        CallError::Refused(_) if is_not_in_cluster(e) => {
            ExitError::new(EXIT_NO_CLUSTER, "this node is not in a cluster; run `cman_tool join` to join")
        }
        CallError::NoDaemon { .. } => ExitError::new(EXIT_NO_CLUSTER, e.to_string()),
        other => ExitError::new(1, other.to_string()),
    }
}

/// Generates an initial cluster.conf.
fn initial_conf(name: String, nodes: &[String], witness: Option<String>) -> anyhow::Result<String> {
    let spec = ClusterSpec {
        name,
        nodes: nodes.iter().map(|name| NodeSpec::named(name)).collect(),
        totem: vec![("token".into(), INITIAL_TOKEN_MS.to_string())],
        tiebreaker: witness.map(Tiebreaker::Witness),
        starts_alone: true,
        ..ClusterSpec::default()
    };

    Ok(spec.text(&|_| Vec::new(), &mut drop)?)
}

fn init(
    name: String,
    nodes: &[String],
    witness: Option<String>,
    as_json: bool,
    t: &mut Terminal<'_>,
) -> Result<(), ExitError> {
    let advice = witness.as_ref().map(|witness| {
        format!(
            "\nAlso copy the key to {witness} as /etc/cluster/keys/{name}, and run plinthd there. Without the witness, the cluster has \
             one vote fewer.\n"
        )
    });

    let text = initial_conf(name, nodes, witness).map_err(|e| ExitError::new(1, format!("{e:#}")))?;
    let path = t.root.join(CONFIG_PATH);
    conf_file::install(&path, &text)?;

    let key = match keygen::generate_key(&t.root, false) {
        Ok(key) => Some(key),
        Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => None,
        Err(e) => return Err(format!("{}: {e}", t.root.join(keygen::KEY_PATH).display()).into()),
    };

    if as_json {
        return Ok(t.json(&serde_json::json!({ "configuration": path, "key": key }))?);
    }

    let created = [Some(path), key];
    for path in created.iter().flatten() {
        t.print(&format!("{}\n", path.display()));
    }

    t.print(
        "\nCopy both files to the same paths on every node. Fencing is not configured yet: add a device with `ccs_tool addfence`, and\n\
         give each node a method that uses it. A node that is silent for half a second is declared dead. If your hosts can pause for\n\
         longer, for example during a snapshot, increase `token` (in milliseconds) in cluster.conf.\n",
    );

    t.print(&advice.unwrap_or_default());
    Ok(())
}

fn status(as_json: bool, t: &mut Terminal<'_>) -> Result<i32, ExitError> {
    let cluster_status = cluster(&t.root).map_err(|e| failed(&e))?;
    let domain = fencing(&t.root).map_err(|e| failed(&e))?;

    if as_json {
        let all = serde_json::json!({ "cluster": cluster_status, "fencing": domain });
        t.json(&all)?;
    } else {
        t.print(&status_text(&cluster_status, &domain));
    }

    let is_healthy = cluster_status.quorum.quorate
        && domain.victims.is_empty()
        && cluster_status.problems.is_empty()
        && cluster_status.disk.as_ref().is_none_or(|d| d.online)
        && cluster_status
            .nodes
            .iter()
            .all(|n| n.standing == NodeStanding::Member && n.paths.iter().all(|p| p.is_up));

    Ok(if is_healthy { 0 } else { EXIT_DEGRADED })
}

fn status_text(c: &ClusterStatus, domain: &FenceDomain) -> String {
    let transition = match c.state {
        MembershipState::Joining => ", this node is joining",
        MembershipState::Member => "",
        MembershipState::Leaving => ", this node is leaving",
    };

    let quorate = if c.quorum.quorate { "quorate" } else { "NOT quorate" };
    let budget = c.budget;
    let mut text = format!(
        "Cluster {}, configuration {}, epoch {}{transition}\n{quorate}: {}\na failed node is removed from the membership within {} ms, and \
         fencing starts {} ms later\n\nNodes\n",
        c.name,
        c.config_version,
        c.generation,
        c.quorum.reason,
        budget.detection_ms.saturating_add(budget.agreement_ms),
        budget.post_fail_delay_ms
    );

    let width = c.nodes.iter().map(|n| n.name.chars().count()).max().unwrap_or(0);
    for n in &c.nodes {
        let state = match n.standing {
            NodeStanding::Member if !n.usable => "member, not admitted yet".into(),
            NodeStanding::Member => {
                n.joined_unix.map_or_else(|| "member".into(), |s| format!("member since {}", time::iso(s)))
            }
            NodeStanding::Stale => "must discard stale state".into(),
            NodeStanding::Absent => "offline".to_owned(),
        };

        let local_marker = if n.id == c.me { ", this node" } else { "" };
        let _ = writeln!(text, "  {:>2} {:width$}  votes {}, {state}{local_marker}", n.id, n.name, n.votes);
        let failed_paths = n.paths.iter().filter(|p| !p.is_up && n.standing != NodeStanding::Absent);
        for p in failed_paths {
            text.push_str(&format!("       cannot reach {}\n", p.address));
        }
    }

    if let Some(disk) = &c.disk {
        let _ = writeln!(text, "\nQuorum disk\n  {}: {}", disk.device, disk.state);
    }

    if !domain.victims.is_empty() {
        text.push_str("\nPending fencing\n");
    }

    for victim in &domain.victims {
        let name = c.nodes.iter().find(|n| n.id == victim.node).map_or("?", |n| &n.name);
        let _ = writeln!(text, "  {name}: {} (failed attempts: {})", victim.state, victim.attempts);
    }

    if !c.problems.is_empty() {
        let _ = writeln!(text, "\nProblems\n  {}", c.problems.join("\n  "));
    }
    text
}

fn explain(node: Option<String>, as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let sentences = tool::request::<ExplainCluster>(&t.root, &ClusterQuery { node }, SHORT_REQUEST_TIMEOUT)
        .map_err(|e| failed(&e))?;
    if as_json {
        return Ok(t.json(&sentences)?);
    }

    for sentence in sentences.iter() {
        t.print(&format!("{sentence}\n"));
    }
    Ok(())
}
