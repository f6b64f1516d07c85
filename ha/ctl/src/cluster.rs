//! `plinth cluster`: creates an initial configuration, summarizes the cluster's state, and explains that state.

use std::fmt::Write;
use std::path::PathBuf;

use anyhow::anyhow;
use clap::{Parser, Subcommand};
use control::CallError;
use ha_conf::{NewNode, Quorumd, Skeleton};
use ha_engine::operations::ExplainCluster;
use ha_node::api::{ClusterQuery, ClusterStatus, FenceDomain, MembershipState, NodeStanding};
use tool::{ExitError, SHORT_REQUEST_TIMEOUT, Terminal, arguments, time};

use crate::conf_file::{self, CONFIG_PATH};
use crate::daemon_client::{cluster, fencing, is_not_in_cluster};
use crate::{config_validate, keygen};

/// The exit code if the cluster responds but has a problem.
pub const EXIT_DEGRADED: i32 = 3;
/// The exit code if no cluster responds.
const EXIT_NO_CLUSTER: i32 = 20;
/// The token timeout of a new cluster, after which a silent node is declared dead. RHCS files without `token` use 10 s.
const INITIAL_TOKEN_MS: u32 = 500;

/// Makes a cluster, shows it, and says why it is as it is.
#[derive(Debug, Parser)]
#[command(name = "plinth cluster", version)]
struct ClusterArgs {
    /// print JSON
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// writes a first /etc/cluster/cluster.conf and the key, where there is none
    Init {
        /// the cluster's name, at most 15 letters
        name: String,
        /// its nodes: names that resolve, or addresses, in the order of their ids
        #[arg(required = true, num_args = 1..)]
        nodes: Vec<String>,
        /// a machine outside of the cluster that decides who goes on, where nodes lose each other: HOST or HOST:PORT
        #[arg(long, value_name = "HOST")]
        witness: Option<String>,
    },
    /// checks a cluster.conf, and asks the fence agents of this machine about it. Exit code 3: something can never fence
    Check {
        /// /etc/cluster/cluster.conf where none is given
        file: Option<PathBuf>,
    },
    /// members, votes, fencing. Exit code 3: something is not as it should be
    Status,
    /// why there is quorum or not, why a node was fenced or not
    Explain {
        /// the node that the question is about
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
        ClusterCommand::Init { name, nodes, witness } => {
            init(name, &nodes, witness, arguments.json, t).map(|()| 0)
        }
        ClusterCommand::Check { file } => config_validate::run(file, arguments.json, t),
        ClusterCommand::Status => status(arguments.json, t),
        ClusterCommand::Explain { node } => explain(node, arguments.json, t).map(|()| 0),
    };
    t.end("plinth cluster", result)
}

/// Converts a failed request into the command's exit code and message.
pub fn failed(e: &CallError) -> ExitError {
    match e {
        CallError::Refused(_) if is_not_in_cluster(e) => {
            ExitError::new(EXIT_NO_CLUSTER, "this node is in no cluster; `cman_tool join` starts it")
        }
        CallError::NoDaemon { .. } => ExitError::new(EXIT_NO_CLUSTER, e.to_string()),
        other => ExitError::new(1, other.to_string()),
    }
}

/// Generates an initial cluster.conf.
fn initial_conf(name: String, nodes: &[String], witness: Option<String>) -> anyhow::Result<String> {
    let skeleton = Skeleton { name, ..Skeleton::default() };
    let mut text = ha_conf::create(&skeleton)?;
    for (id, name) in (1..).zip(nodes) {
        let node = NewNode { name: name.clone(), id, ..NewNode::default() };
        text = ha_conf::add_node(&text, &node)?;
    }
    let read = |text: &str| {
        let message = |problems: Vec<ha_conf::Diagnostic>| {
            problems.into_iter().map(|p| p.message).collect::<Vec<_>>().join("\n")
        };
        ha_conf::parse(text).map_err(|problems| anyhow!(message(problems)))
    };
    let mut conf = read(&text)?;
    conf.version = 1;
    conf.timers.token = Some(INITIAL_TOKEN_MS);
    conf.cman.two_node = nodes.len() == 2 && witness.is_none();
    conf.cman.expected_votes = conf.cman.two_node.then_some(1);
    conf.quorumd = witness.map(|witness| Quorumd { witness: Some(witness), ..Quorumd::default() });
    let text = ha_conf::write(&conf);
    read(&text).map(|_| text)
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
            "\nCopy the key to {witness}, too, as /etc/cluster/keys/{name}, and run plinthd there: without it, the cluster has a \
             vote less.\n"
        )
    });
    let text = initial_conf(name, nodes, witness).map_err(|e| ExitError::new(1, format!("{e:#}")))?;
    let path = t.root.join(CONFIG_PATH);
    conf_file::install(&path, &text)?;
    let key = match keygen::make(&t.root, false) {
        Ok(key) => Some(key),
        Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => None,
        Err(e) => return Err(format!("{}: {e}", t.root.join(keygen::KEY_PATH).display()).into()),
    };
    if as_json {
        return Ok(t.json(&serde_json::json!({ "configuration": path, "key": key }))?);
    }
    let made = [Some(path), key];
    made.iter().flatten().for_each(|path| t.print(&format!("{}\n", path.display())));
    t.print(
        "\nCopy both files to the same place on every node. No node can be fenced yet: `ccs_tool addfence` names a device, and\n\
         each node needs a method that uses it. A node that is silent for half a second is lost: machines that stand still for longer,\n\
         as for a snapshot, need more (`token` in the file, milliseconds).\n",
    );
    t.print(&advice.unwrap_or_default());
    Ok(())
}

fn status(as_json: bool, t: &mut Terminal<'_>) -> Result<i32, ExitError> {
    let now = cluster(&t.root).map_err(|e| failed(&e))?;
    let domain = fencing(&t.root).map_err(|e| failed(&e))?;
    if as_json {
        let all = serde_json::json!({ "cluster": now, "fencing": domain });
        t.json(&all)?;
    } else {
        t.print(&status_text(&now, &domain));
    }
    let whole = now.quorum.quorate
        && domain.victims.is_empty()
        && now.problems.is_empty()
        && now.disk.as_ref().is_none_or(|d| d.online)
        && now.nodes.iter().all(|n| n.standing == NodeStanding::Member && n.paths.iter().all(|p| p.works));
    Ok(if whole { 0 } else { EXIT_DEGRADED })
}

fn status_text(c: &ClusterStatus, domain: &FenceDomain) -> String {
    let way = match c.way {
        MembershipState::Joining => ", this node is joining",
        MembershipState::Member => "",
        MembershipState::Leaving => ", this node is leaving",
    };
    let quorate = if c.quorum.quorate { "quorate" } else { "NOT quorate" };
    let b = c.budget;
    let mut text = format!(
        "Cluster {}, configuration {}, epoch {}{way}\n{quorate}: {}\na dead node is out of the view within {} ms, and fencing \
         begins {} ms later\n\nNodes\n",
        c.name,
        c.config_version,
        c.generation,
        c.quorum.why,
        b.detection_ms.saturating_add(b.agreement_ms),
        b.post_fail_delay_ms
    );
    let width = c.nodes.iter().map(|n| n.name.chars().count()).max().unwrap_or(0);
    for n in &c.nodes {
        let state = match n.standing {
            NodeStanding::Member if !n.usable => "member, not let in yet".into(),
            NodeStanding::Member => {
                n.joined_unix.map_or_else(|| "member".into(), |s| format!("member since {}", time::iso(s)))
            }
            NodeStanding::Stale => "has old state to give up".into(),
            NodeStanding::Away => "away".to_owned(),
        };
        let here = if n.id == c.me { ", this node" } else { "" };
        let _ = writeln!(text, "  {:>2} {:width$}  votes {}, {state}{here}", n.id, n.name, n.votes);
        let lost = n.paths.iter().filter(|p| !p.works && n.standing != NodeStanding::Away);
        lost.for_each(|p| text.push_str(&format!("       no way to {}\n", p.address)));
    }
    if let Some(disk) = &c.disk {
        let _ = writeln!(text, "\nQuorum disk\n  {}: {}", disk.device, disk.state);
    }
    if !domain.victims.is_empty() {
        text.push_str("\nTo be fenced\n");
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
    sentences.iter().for_each(|sentence| t.print(&format!("{sentence}\n")));
    Ok(())
}
