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

How fit this node's instance of a promotable clone is to be promoted; for its agent. Nodes have no other attributes.

Options:
  -p, --promotion[=RESOURCE]  the resource; without it, OCF_RESOURCE_INSTANCE
  -r, --resource RESOURCE     the same
  -n, --name master-RESOURCE  the same
  -v, --update SCORE          sets the score: a number, or INFINITY
  -D, --delete                takes it back
  -G, --query                 shows it
  -d, --default VALUE         what is shown where there is none
  -q, --quiet                 shows the value alone
  -N, --node NODE             this node; others are refused
  -l, --lifetime WORD         no effect: a score lasts until the node leaves
      --json                  shows it as JSON
";

const NODE_USAGE: &str = "Usage: crm_node -n | -i | -l | -p | -q | -N ID

Options:
  -n, --name            this node's name
  -i, --cluster-id      its id
  -N, --name-for-id ID  the name of a node
  -l, --list            all nodes: id, name, member or lost
  -p, --partition       the names of the members
  -q, --quorum          1 where they have quorum, otherwise 0
      --json            the answer as JSON
";

const ATTRIBUTE_GRAMMAR: OptionSpec = OptionSpec {
    long: &[
        LongOption { name: "promotion", takes: HasArg::Optional, code: 'p' },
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
    work: AgentCommandFn,
    t: &mut Terminal<'_>,
) -> i32 {
    let Some(given) = ParsedArgs::read(args, grammar, t) else { return EXIT_USAGE };
    if given.has('h') {
        t.print(usage);
        return 0;
    }
    let done = work(&given, t);
    t.end(&args[0], done.map(|()| 0))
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

fn failed(e: &control::CallError) -> ExitError {
    ExitError::new(if daemon_client::is_not_in_cluster(e) { EXIT_NOT_CONNECTED } else { 1 }, e.to_string())
}

fn own(cluster: &ClusterStatus) -> Result<&NodeStatus, ExitError> {
    let found = cluster.nodes.iter().find(|node| node.id == cluster.me);
    found.ok_or_else(|| ExitError::new(EXIT_NO_SUCH_OBJECT, "this node is not in cluster.conf"))
}

/// The name of the addressed resource, without its instance number.
fn resource(given: &ParsedArgs, t: &Terminal<'_>) -> Result<String, ExitError> {
    let named = given.option('n').and_then(|name| name.strip_prefix("master-"));
    if !given.has('p') && named.is_none() {
        let name = given.option('n').unwrap_or("this");
        return Err(ExitError::new(
            EXIT_UNIMPLEMENTED,
            format!("nodes have no attributes such as {name}; there is only --promotion"),
        ));
    }
    let all = [named, given.option('r'), given.option('p'), t.variable("OCF_RESOURCE_INSTANCE")];
    let name = all.into_iter().flatten().find(|name| !name.is_empty());
    let name = name.ok_or_else(|| {
        ExitError::new(EXIT_USAGE, "no resource is named, and this is no call of its agent")
    })?;
    Ok(name
        .rsplit_once(':')
        .filter(|(_, number)| number.parse::<u32>().is_ok())
        .map_or(name, |(name, _)| name)
        .to_owned())
}

fn attribute(given: &ParsedArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    // Accept `-p RESOURCE` as two words, as GLib does.
    let resource = match (&given.operands[..], given.option('p')) {
        ([], _) => resource(given, t)?,
        ([name], Some("")) => name.clone(),
        ([word, ..], _) => {
            return Err(ExitError::new(EXIT_USAGE, format!("'{word}' is no option; see --help")));
        }
    };
    if let Some(wanted) = given.option('N').or(given.option('U')) {
        let cluster = daemon_client::cluster(&t.root).map_err(|e| failed(&e))?;
        let own = &own(&cluster)?.name;
        if !base::text::same_name(own, wanted) {
            return Err(ExitError::new(
                EXIT_UNIMPLEMENTED,
                format!("this is {own}; the score of {wanted} is that node's to set and show"),
            ));
        }
    }
    let read = |word| {
        Score::parse(word).ok_or_else(|| {
            ExitError::new(EXIT_USAGE, format!("the score is '{word}'; a number or INFINITY is right"))
        })
    };
    let score = if given.has('D') { Some(Score::NEVER) } else { given.option('v').map(read).transpose()? };
    let now: PromotionScore = tool::request::<ha_runner::operations::Score>(
        &t.root,
        &PromotionScore { resource: resource.clone(), score },
        SHORT_REQUEST_TIMEOUT,
    )
    .map_err(|e| failed(&e))?;
    let value = now.score.filter(|score| *score != Score::NEVER).map(|score| score.to_string());
    match value.as_deref().or(given.option('d')) {
        _ if given.has(JSON) => t.json(&now)?,
        _ if score.is_some() => {}
        Some(value) if given.has('q') || given.has('Q') => t.print(&format!("{value}\n")),
        Some(value) => t.print(&format!("scope=status name=master-{resource} value={value}\n")),
        None => {
            return Err(ExitError::new(EXIT_NO_SUCH_OBJECT, format!("{resource} has no score on this node")));
        }
    }
    Ok(())
}

fn node(given: &ParsedArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let asked =
        given.options.iter().rfind(|(letter, _)| *letter != JSON).filter(|_| given.operands.is_empty());
    let (letter, value) =
        asked.ok_or_else(|| ExitError::new(EXIT_USAGE, format!("one option is right\n{NODE_USAGE}")))?;
    let cluster = daemon_client::cluster(&t.root).map_err(|e| failed(&e))?;
    let is_member = |node: &NodeStatus| node.standing == NodeStanding::Member;
    let line = |node: &NodeStatus| {
        format!("{} {} {}", node.id.0, node.name, if is_member(node) { "member" } else { "lost" })
    };
    let all: Vec<String> = match letter {
        'n' => vec![own(&cluster)?.name.clone()],
        'i' => vec![cluster.me.0.to_string()],
        'q' => vec![u8::from(cluster.quorum.quorate).to_string()],
        'l' => cluster.nodes.iter().map(line).collect(),
        'p' => cluster.nodes.iter().filter(|node| is_member(node)).map(|node| node.name.clone()).collect(),
        _ => {
            let found = cluster.nodes.iter().find(|node| node.id.0.to_string() == *value);
            vec![
                found
                    .ok_or_else(|| {
                        ExitError::new(EXIT_NO_SUCH_OBJECT, format!("no node has the id {value}"))
                    })?
                    .name
                    .clone(),
            ]
        }
    };
    if given.has(JSON) {
        return Ok(t.json(&all)?);
    }
    t.print(&format!("{}\n", all.join(if *letter == 'p' { " " } else { "\n" })));
    Ok(())
}
