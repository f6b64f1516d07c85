//! `cman_tool`: membership and votes.

mod change;
mod show;

use runtime::control::CallError;
use tool::getopt::{JSON, OptionSpec};
use tool::{ExitError, ParsedArgs, Terminal};

use crate::daemon_client;

/// The version of the cman interface whose output is imitated.
const CMAN_INTERFACE_VERSION: &str = "6.2.0";
const GRAMMAR: OptionSpec = OptionSpec::short("m:n:v:e:2p:c:r::i:N:t:o:k:F:C:VAPwfqah?XD::Sd::");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CmanOperation {
    Join,
    Leave,
    Expected,
    Votes,
    Kill,
    Version,
    Wait,
    Status,
    Nodes,
    Services,
    Debug,
}

impl CmanOperation {
    const ALL: [(&'static str, CmanOperation); 11] = [
        ("join", CmanOperation::Join),
        ("leave", CmanOperation::Leave),
        ("kill", CmanOperation::Kill),
        ("expected", CmanOperation::Expected),
        ("votes", CmanOperation::Votes),
        ("version", CmanOperation::Version),
        ("wait", CmanOperation::Wait),
        ("status", CmanOperation::Status),
        ("nodes", CmanOperation::Nodes),
        ("services", CmanOperation::Services),
        ("debug", CmanOperation::Debug),
    ];
}

/// The parsed command line.
#[derive(Debug, Default)]
struct CmanToolArgs {
    operation: Option<CmanOperation>,
    nodes: Vec<String>,
    votes: Option<u32>,
    expected: Option<u32>,
    /// The value of `-r`, or 0 if `-r` was given without a version.
    version: Option<u32>,
    /// The value of `-d`: cman's debug mask. 0 selects normal logging.
    debug: Option<u32>,
    timeout: Option<u32>,
    format: Option<String>,
    wait: bool,
    quorate: bool,
    addresses: bool,
    fencing: bool,
    remove: bool,
    force: bool,
    json: bool,
    /// Options that would override this node's settings in cluster.conf.
    overrides: Vec<char>,
}

/// The error message if the cluster cannot be reached.
fn connection_error(e: &CallError) -> ExitError {
    match e {
        _ if daemon_client::is_not_in_cluster(e) => "Cannot open connection to cman, is it running ?".into(),
        CallError::NoDaemon { .. } => "Cannot open connection to cman, permission denied.".into(),
        other => other.to_string().into(),
    }
}

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let result = parse_args(args, t).and_then(|options| match options.operation {
        Some(CmanOperation::Status) => show::status(&options, t),
        Some(CmanOperation::Nodes) => show::nodes(&options, t),
        Some(CmanOperation::Services) => show::services(&options, t),
        Some(CmanOperation::Version) if options.version.is_none() => show::version(&options, t),
        Some(operation) => change::run(operation, &options, t),
        None => Err("no operation specified".into()),
    });
    t.finish("cman_tool", result.map(|()| 0))
}

fn number(letter: char, text: &str) -> Result<u32, ExitError> {
    let negative = text.strip_prefix('-').is_some_and(|rest| rest.parse::<u32>().is_ok());
    if negative {
        return Err(format!("argument to {letter} cannot be negative").into());
    }

    text.parse().map_err(|_| format!("argument to {letter} ({text}) is not an integer").into())
}

/// Returns the whole usage text, or the section for one operation.
fn usage(operation: Option<CmanOperation>) -> String {
    let named = CmanOperation::ALL.iter().find(|(_, op)| Some(*op) == operation);
    let Some((name, _)) = named else { return USAGE.to_owned() };
    let is_for_operation = |section: &&str| section.split_whitespace().next() == Some(name);
    let mut sections = USAGE.trim_end().split("\n\n");
    let head: Vec<&str> = sections.by_ref().take(3).collect();
    let all: Vec<&str> = head.into_iter().chain(sections.filter(is_for_operation)).collect();

    format!("{}\n", all.join("\n\n"))
}

fn parse_args(args: &[String], t: &mut Terminal<'_>) -> Result<CmanToolArgs, ExitError> {
    let short = |argument: &String| if argument == "--help" { "-h".to_owned() } else { argument.clone() };
    let Some(parsed) = ParsedArgs::read(&args.iter().map(short).collect::<Vec<_>>(), &GRAMMAR, t) else {
        t.print_stderr("Please use '-h' for usage.\n");
        return Err(ExitError::already_reported(1));
    };

    let mut options = CmanToolArgs::default();
    let mut help = false;

    for (letter, value) in parsed.options {
        match letter {
            'n' => options.nodes.push(value),
            'v' => options.votes = Some(number(letter, &value)?),
            'e' => options.expected = Some(number(letter, &value)?),
            'r' if value.is_empty() => options.version = Some(0),
            'r' => options.version = Some(number(letter, &value)?),
            'd' if !value.is_empty() => options.debug = Some(number(letter, &value)?),
            't' => options.timeout = Some(number(letter, &value)?),
            'F' => options.format = Some(value),
            'w' => options.wait = true,
            'q' => options.quorate = true,
            'a' => options.addresses = true,
            'f' => options.fencing = true,
            JSON => options.json = true,
            'h' | '?' => help = true,
            'V' => {
                t.print(&format!("cman_tool (plinth {})\n", env!("CARGO_PKG_VERSION")));
                return Err(ExitError::already_reported(0));
            }
            // These options need no action: cluster.conf is always validated, and there are no openais services.
            'A' | 'P' | 'D' | 'S' | 'd' => {}
            other => options.overrides.push(other),
        }
    }

    for word in parsed.operands {
        match CmanOperation::ALL.iter().find(|(name, _)| *name == word) {
            Some(_) if options.operation.is_some() => {
                return Err("can't specify two operations".into());
            }
            Some((_, operation)) => options.operation = Some(*operation),
            None if word == "remove" => options.remove = true,
            None if word == "force" => options.force = true,
            // Handles `-r 36`. The argument of `-r` is optional, so getopt treats the separate word `36` as an operand.
            None if options.version == Some(0) && word.parse::<u32>().is_ok() => {
                options.version = Some(number('r', &word)?);
            }
            None if options.operation == Some(CmanOperation::Debug) => {
                options.debug = Some(number('d', &word)?);
            }
            None => return Err(format!("unknown option {word}").into()),
        }
    }

    if help {
        t.print(&usage(options.operation));
        return Err(ExitError::already_reported(0));
    }

    Ok(options)
}

const USAGE: &str = "Usage:

cman_tool <join|leave|kill|expected|votes|version|wait|status|nodes|services|debug> [options]

Options:
  -h               Print this help, then exit
  -V               Print program version information, then exit
  --json           Print status, nodes, services and version as JSON

join               Join the cluster defined in /etc/cluster/cluster.conf
  -w               Wait until node has joined a cluster, even if it was already joining
  -q               Wait until the cluster is quorate
  -t               Maximum time (in seconds) to wait

wait               Wait until the node is a member of a cluster
  -q               Wait until the cluster is quorate
  -t               Maximum time (in seconds) to wait

leave
  -w               If the cluster is still in use, wait and keep trying
  -t               Maximum time (in seconds) to wait
  remove           Tell other nodes to adjust quorum downwards if necessary
  force            Leave even if the cluster is in use

kill
  -n <nodename>    The name of the node to kill (can specify multiple times)

expected
  -e <votes>       New number of expected votes for the cluster

votes              Change a node's votes in cluster.conf on all nodes
  -v <votes>       New number of votes
  -n <nodename>    Node to change (default: this node)

status             Show local record of cluster status

nodes              Show local record of cluster nodes
  -a                 Also show node address(es)
  -f                 Also show when a node was last fenced
  -n <nodename>      Only show information for specific node
  -F <format>        Specify output format: id,name,type,addr,votes,exp,state

services           Show local record of cluster services

version            Show the version of the cluster's configuration
  -r [version]       Apply this node's /etc/cluster/cluster.conf to all nodes; it must be newer than theirs

debug              Enable debug logging in plinthd on this node
  -d 0               Restore normal logging
";
