//! The Pacemaker commands that resource agents call: `crm_attribute --promotion`, `crm_master` and `crm_node`.
//!
//! The only supported node attribute is the promotion score of this node's instance of a promotable clone.

use ha_conf::rm::Score;
use ha_manager::api::PromotionScore;
use ha_node::api::{ClusterStatus, NodeStanding, NodeStatus};
use tool::getopt::{HasArg, JSON, LongOption, OptionSpec};
use tool::{ExitError, ParsedArgs, SHORT_REQUEST_TIMEOUT, Terminal};

use crate::daemon_client;

/// Pacemaker's exit codes.
const EXIT_UNIMPLEMENTED: i32 = 3;
const EXIT_USAGE: i32 = 64;
const EXIT_NOT_CONNECTED: i32 = 102;
const EXIT_NO_SUCH_OBJECT: i32 = 105;

const ATTRIBUTE_USAGE: &str = "Usage: crm_attribute --promotion[=RESOURCE] [-v SCORE | -D | -G] [OPTION...]
       crm_master [-r RESOURCE] [-v SCORE | -D | -G] [OPTION...]

Get or set the promotion score of this node's instance of a promotable clone. Intended for resource agents.
No other node attributes are supported.

Options:
  -p, --promotion[=RESOURCE]  Resource name (default: OCF_RESOURCE_INSTANCE)
  -r, --resource RESOURCE     Another way to name the resource
  -n, --name master-RESOURCE  Another way to name the resource
  -v, --update SCORE          Set the score to a number or INFINITY
  -D, --delete                Delete the score
  -G, --query                 Print the score
  -d, --default VALUE         Value to print if no score is set
  -q, --quiet                 Print only the value
  -N, --node NODE             Node name; must be the local node
  -l, --lifetime LIFETIME     Ignored; a score lasts until the node leaves
      --json                  Print JSON
";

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

const ATTRIBUTE_GRAMMAR: OptionSpec = OptionSpec {
    long: &[
        LongOption { name: "promotion", has_arg: HasArg::Optional, code: 'p' },
        LongOption::value("resource", 'r'),
        LongOption::value("name", 'n'),
        LongOption::value("attr-name", 'n'),
        LongOption::value("update", 'v'),
        LongOption::value("attr-value", 'v'),
        LongOption::flag("delete", 'D'),
        LongOption::flag("delete-attr", 'D'),
        LongOption::flag("query", 'G'),
        LongOption::flag("get-value", 'G'),
        LongOption::value("default", 'd'),
        LongOption::flag("quiet", 'q'),
        LongOption::value("node", 'N'),
        LongOption::value("node-uname", 'N'),
        LongOption::value("lifetime", 'l'),
        LongOption::value("type", 't'),
        LongOption::flag("verbose", 'V'),
        LongOption::flag("help", 'h'),
    ],
    ..OptionSpec::short("p::r:n:v:DGd:qQN:U:l:t:Vh")
};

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

type AgentCommandFn = fn(&ParsedArgs, &mut Terminal<'_>) -> Result<(), ExitError>;

fn run(
    args: &[String],
    (grammar, usage): (&OptionSpec, &str),
    handler: AgentCommandFn,
    t: &mut Terminal<'_>,
) -> i32 {
    let Some(parsed) = ParsedArgs::read(args, grammar, t) else { return EXIT_USAGE };
    if parsed.has('h') {
        t.print(usage);
        return 0;
    }
    let result = handler(&parsed, t);
    t.finish(&args[0], result.map(|()| 0))
}

pub fn crm_attribute(args: &[String], t: &mut Terminal<'_>) -> i32 {
    run(args, (&ATTRIBUTE_GRAMMAR, ATTRIBUTE_USAGE), attribute, t)
}

pub fn crm_master(args: &[String], t: &mut Terminal<'_>) -> i32 {
    run(
        &[&args[..1], &["--promotion".to_owned()], &args[1..]].concat(),
        (&ATTRIBUTE_GRAMMAR, ATTRIBUTE_USAGE),
        attribute,
        t,
    )
}

pub fn crm_node(args: &[String], t: &mut Terminal<'_>) -> i32 {
    run(args, (&NODE_GRAMMAR, NODE_USAGE), node, t)
}

fn to_exit_error(e: &control::CallError) -> ExitError {
    ExitError::new(if daemon_client::is_not_in_cluster(e) { EXIT_NOT_CONNECTED } else { 1 }, e.to_string())
}

fn local_node_status(cluster: &ClusterStatus) -> Result<&NodeStatus, ExitError> {
    let found = cluster.nodes.iter().find(|node| node.id == cluster.me);
    found.ok_or_else(|| ExitError::new(EXIT_NO_SUCH_OBJECT, "this node is not in cluster.conf"))
}

/// The name of the resource that the command refers to, without its instance number.
fn resource(parsed: &ParsedArgs, t: &Terminal<'_>) -> Result<String, ExitError> {
    let named = parsed.option('n').and_then(|name| name.strip_prefix("master-"));
    if !parsed.has('p') && named.is_none() {
        let name = parsed.option('n').unwrap_or("this");
        return Err(ExitError::new(
            EXIT_UNIMPLEMENTED,
            format!("node attribute {name} is not supported; only --promotion is"),
        ));
    }
    let all = [named, parsed.option('r'), parsed.option('p'), t.variable("OCF_RESOURCE_INSTANCE")];
    let name = all.into_iter().flatten().find(|name| !name.is_empty());
    let name = name.ok_or_else(|| {
        ExitError::new(EXIT_USAGE, "no resource specified, and OCF_RESOURCE_INSTANCE is not set")
    })?;
    Ok(name
        .rsplit_once(':')
        .filter(|(_, number)| number.parse::<u32>().is_ok())
        .map_or(name, |(name, _)| name)
        .to_owned())
}

fn attribute(parsed: &ParsedArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    // Accept `-p RESOURCE` as two words, as GLib does.
    let resource = match (&parsed.operands[..], parsed.option('p')) {
        ([], _) => resource(parsed, t)?,
        ([name], Some("")) => name.clone(),
        ([word, ..], _) => {
            return Err(ExitError::new(EXIT_USAGE, format!("unexpected argument '{word}'; see --help")));
        }
    };
    if let Some(requested_node) = parsed.option('N').or(parsed.option('U')) {
        let cluster = daemon_client::cluster(&t.root).map_err(|e| to_exit_error(&e))?;
        let local_name = &local_node_status(&cluster)?.name;
        if !base::text::same_name(local_name, requested_node) {
            return Err(ExitError::new(
                EXIT_UNIMPLEMENTED,
                format!(
                    "cannot access the score of {requested_node} from {local_name}; run the command on that node"
                ),
            ));
        }
    }
    let parse_score = |word| {
        Score::parse(word).ok_or_else(|| {
            ExitError::new(EXIT_USAGE, format!("invalid score '{word}': expected a number or INFINITY"))
        })
    };
    let score =
        if parsed.has('D') { Some(Score::NEVER) } else { parsed.option('v').map(parse_score).transpose()? };
    let reply: PromotionScore = tool::request::<ha_runner::operations::Score>(
        &t.root,
        &PromotionScore { resource: resource.clone(), score },
        SHORT_REQUEST_TIMEOUT,
    )
    .map_err(|e| to_exit_error(&e))?;
    let value = reply.score.filter(|score| *score != Score::NEVER).map(|score| score.to_string());
    match value.as_deref().or(parsed.option('d')) {
        _ if parsed.has(JSON) => t.json(&reply)?,
        _ if score.is_some() => {}
        Some(value) if parsed.has('q') || parsed.has('Q') => t.print(&format!("{value}\n")),
        Some(value) => t.print(&format!("scope=status name=master-{resource} value={value}\n")),
        None => {
            return Err(ExitError::new(EXIT_NO_SUCH_OBJECT, format!("{resource} has no score on this node")));
        }
    }
    Ok(())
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
