//! `crm_node`, with which resource agents look up the cluster's nodes.

use ha_cluster::node::api::{ClusterStatus, NodeStanding, NodeStatus};
use runtime::control;
use tool::getopt::{JSON, LongOption, OptionSpec};
use tool::{ExitError, ParsedArgs, Terminal};

use crate::daemon_client;

/// Pacemaker's exit codes.
const EXIT_USAGE: i32 = 64;
const EXIT_NOT_CONNECTED: i32 = 102;
const EXIT_NO_SUCH_OBJECT: i32 = 105;

const NODE_USAGE: &str = "Usage: crm_node -n | -i | -l | -p | -q | -N ID

Options:
  -n, --name            Print this node's name
  -i, --cluster-id      Print this node's ID
  -N, --name-for-id ID  Print the name of the node with this ID
  -l, --list            List all nodes: ID, name, and member or lost
  -p, --partition       Print the names of the members
  -q, --quorum          Print 1 if the partition has quorum, otherwise 0
      --json            Print JSON
";

const NODE_GRAMMAR: OptionSpec = OptionSpec {
    long: &[
        LongOption::flag("name", 'n'),
        LongOption::flag("cluster-id", 'i'),
        LongOption::value("name-for-id", 'N'),
        LongOption::flag("list", 'l'),
        LongOption::flag("partition", 'p'),
        LongOption::flag("quorum", 'q'),
        LongOption::flag("help", 'h'),
    ],
    ..OptionSpec::short("niN:lpqh")
};

pub fn crm_node(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let Some(parsed) = ParsedArgs::read(args, &NODE_GRAMMAR, t) else { return EXIT_USAGE };
    if parsed.has('h') {
        t.print(NODE_USAGE);
        return 0;
    }

    let result = node(&parsed, t);
    t.finish(&args[0], result.map(|()| 0))
}

fn to_exit_error(e: &control::CallError) -> ExitError {
    ExitError::new(if daemon_client::is_not_in_cluster(e) { EXIT_NOT_CONNECTED } else { 1 }, e.to_string())
}

fn local_node_status(cluster: &ClusterStatus) -> Result<&NodeStatus, ExitError> {
    let found = cluster.nodes.iter().find(|node| node.id == cluster.me);
    found.ok_or_else(|| ExitError::new(EXIT_NO_SUCH_OBJECT, "this node is not in cluster.conf"))
}

fn node(parsed: &ParsedArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let query =
        parsed.options.iter().rfind(|(letter, _)| *letter != JSON).filter(|_| parsed.operands.is_empty());
    let (letter, value) = query.ok_or_else(|| {
        ExitError::new(EXIT_USAGE, format!("expected one option and no other arguments\n{NODE_USAGE}"))
    })?;
    let cluster = daemon_client::cluster(&t.root).map_err(|e| to_exit_error(&e))?;

    let is_member = |node: &NodeStatus| node.standing == NodeStanding::Member;
    let line = |node: &NodeStatus| {
        format!("{} {} {}", node.id.0, node.name, if is_member(node) { "member" } else { "lost" })
    };

    let all: Vec<String> = match letter {
        'n' => vec![local_node_status(&cluster)?.name.clone()],
        'i' => vec![cluster.me.0.to_string()],
        'q' => vec![u8::from(cluster.quorum.quorate).to_string()],
        'l' => cluster.nodes.iter().map(line).collect(),
        'p' => cluster.nodes.iter().filter(|node| is_member(node)).map(|node| node.name.clone()).collect(),
        _ => {
            let found = cluster.nodes.iter().find(|node| node.id.0.to_string() == *value);
            vec![
                found
                    .ok_or_else(|| ExitError::new(EXIT_NO_SUCH_OBJECT, format!("no node has ID {value}")))?
                    .name
                    .clone(),
            ]
        }
    };

    if parsed.has(JSON) {
        return Ok(t.json(&all)?);
    }

    t.print(&format!("{}\n", all.join(if *letter == 'p' { " " } else { "\n" })));
    Ok(())
}
