//! `ccs_tool`: edits cluster.conf and distributes it to the cluster.
//!
//! An edit changes only the file, under a lock on its directory. `update` applies the file to the running cluster. The previous
//! version is saved as `cluster.conf.old`.

use std::path::{Path, PathBuf};

use ha_cluster::node::api::{ConfigureReply, ConfigureRequest};
use ha_conf::{EditError, NewClusterSpec, NewNode, Parameters, UpdateError};
use ha_engine::cluster::operations::{ConfigureCluster, NOT_NEWER, OTHER_CLUSTER};
use runtime::control::{CallError, Failure};
use runtime::state;
use tool::getopt::{JSON, LongOption, OptionSpec, ParsedOption, parse};
use tool::{LONG_REQUEST_TIMEOUT, Terminal};

use crate::conf_file::{
    CONFIG_FILE_MODE, CONFIG_PATH, ConfFileError, create_directory, install, lock, read, replace_with_backup,
};
use crate::config_validate::{print_diagnostics, validate_conf_text};
use crate::daemon_client::{cluster, is_not_in_cluster};

/// Why a command failed.
enum CcsToolError {
    /// Print the subcommand's usage.
    Usage,
    /// Print an error message, prefixed with the tool's name.
    Prefixed(String),
    /// Print an error message without the prefix.
    Unprefixed(String),
}

impl From<ConfFileError> for CcsToolError {
    fn from(e: ConfFileError) -> Self {
        CcsToolError::Prefixed(e.to_string())
    }
}

impl From<EditError> for CcsToolError {
    fn from(e: EditError) -> Self {
        CcsToolError::Prefixed(e.to_string())
    }
}

/// A subcommand's parsed arguments.
struct SubcommandArgs {
    parsed: tool::ParsedArgs,
    config: PathBuf,
    output: Option<String>,
}

impl SubcommandArgs {
    fn number(&self, letter: char) -> Result<Option<u32>, CcsToolError> {
        let bad =
            |text: &str| CcsToolError::Prefixed(format!("argument to {letter} ({text}) is not an integer"));
        self.parsed.option(letter).map(|text| text.parse().map_err(|_| bad(text))).transpose()
    }

    fn operand(&self, at: usize) -> Result<&str, CcsToolError> {
        self.parsed.operands.get(at).map(String::as_str).ok_or(CcsToolError::Usage)
    }

    /// Parses the operands from index `from` on as `option=value` pairs.
    fn parameters(&self, from: usize) -> Result<Parameters, CcsToolError> {
        Ok(ha_conf::options(self.parsed.operands.iter().skip(from).map(String::as_str))?)
    }
}

type SubcommandFn = fn(&SubcommandArgs, &mut Terminal<'_>) -> Result<(), CcsToolError>;

struct CcsSubcommand {
    name: &'static str,
    short: &'static str,
    usage: &'static str,
    run: SubcommandFn,
}

const COMMANDS: &[CcsSubcommand] = &[
    CcsSubcommand {
        name: "create",
        short: "c:2hn:f:",
        usage: "[-2] <clustername>
 -2                 Create a 2-node cman cluster config file
 -n <num>           Create skeleton entries for <num> nodes
 -f <agent>         Add a fence device to the node skeletons
 -c --configfile    Name of configuration file (/etc/cluster/cluster.conf)

eg:
  ccs_tool create MyCluster
  ccs_tool addfence apc fence_apc ipaddr=apc.domain.net login=apc passwd=apc
  ccs_tool addnode node1 -n 1 -f apc port=1
  ccs_tool addnode node2 -n 2 -f apc port=2
",
        run: create,
    },
    CcsSubcommand {
        name: "addnode",
        short: "v:n:a:f:o:c:CFh",
        usage: "[options] <nodename> [<fencearg>=<value>]...
 -n --nodeid        Nodeid (required)
 -v --votes         Number of votes for this node (default 1)
 -a --altname       Alternative name/interface for multihomed hosts
 -f --fence_type    Type of fencing to use
 -c --configfile    Name of configuration file (/etc/cluster/cluster.conf)
 -o --outputfile    Name of output file (defaults to same as --configfile); - is standard output
",
        run: add_node,
    },
    CcsSubcommand {
        name: "addnodeids",
        short: "n:o:c:CFvh",
        usage: "[options]
 -n --nodeid        Nodeid to start with (default 1)
 -v --verbose       Print nodeids that are assigned
 -c --configfile    Name of configuration file (/etc/cluster/cluster.conf)
 -o --outputfile    Name of output file (defaults to same as --configfile); - is standard output

Nodes that already have an ID keep it.
",
        run: add_node_ids,
    },
    CcsSubcommand {
        name: "delnode",
        short: "o:c:CFh",
        usage: "[options] <name>
 -c --configfile    Name of configuration file (/etc/cluster/cluster.conf)
 -o --outputfile    Name of output file (defaults to same as --configfile); - is standard output
",
        run: delete_node,
    },
    CcsSubcommand {
        name: "addfence",
        short: "c:o:CFh",
        usage: "[options] <name> <agent> [param=value]
 -c --configfile    Name of configuration file (/etc/cluster/cluster.conf)
 -o --outputfile    Name of output file (defaults to same as --configfile); - is standard output
",
        run: add_fence,
    },
    CcsSubcommand {
        name: "delfence",
        short: "c:o:CFhv",
        usage: "[options] <name>
 -c --configfile    Name of configuration file (/etc/cluster/cluster.conf)
 -o --outputfile    Name of output file (defaults to same as --configfile); - is standard output

The device is removed even if nodes still use it, but `update` rejects the file until you change those nodes.
",
        run: delete_fence,
    },
    CcsSubcommand {
        name: "lsnode",
        short: "c:vh",
        usage: "[options]
 -v --verbose       Print all properties of the item
 -c --configfile    Name of configuration file (/etc/cluster/cluster.conf)
 --json             Print the whole configuration as JSON
",
        run: |invocation, t| list(invocation, t, ha_conf::list_nodes),
    },
    CcsSubcommand {
        name: "lsfence",
        short: "c:hv",
        usage: "[options]
 -v --verbose       Print all properties of the item
 -c --configfile    Name of configuration file (/etc/cluster/cluster.conf)
 --json             Print the whole configuration as JSON
",
        run: |invocation, t| list(invocation, t, ha_conf::list_fences),
    },
    CcsSubcommand {
        name: "update",
        short: "h",
        usage: "[<file>]

Apply the file (default /etc/cluster/cluster.conf) to all members. Its config_version must be higher than theirs.
If this node is not in a cluster, validate the file and install it on this node only.
",
        run: update,
    },
];

const LONG_OPTIONS: &[LongOption] = &[
    LongOption::value("configfile", 'c'),
    LongOption::value("outputfile", 'o'),
    LongOption::value("nodeid", 'n'),
    LongOption::value("votes", 'v'),
    LongOption::value("altname", 'a'),
    LongOption::value("fence_type", 'f'),
    LongOption::flag("verbose", 'v'),
    LongOption::flag("help", 'h'),
];

const USAGE: &str = "Usage:
  ccs_tool [options] <command>

Options:
  -verbose            Make some operations print more details.
  -h                  Print this usage and exit.
  -V                  Print version information and exit.

Commands:
  help                Print this usage and exit.
  update [<file>]     Apply the configuration to all members
  addnode <node>      Add a node
  addnodeids          Assign node ID numbers to all nodes
  delnode <node>      Delete a node
  lsnode              List nodes
  lsfence             List fence devices
  addfence <fencedev> Add a new fence device
  delfence <fencedev> Delete a fence device
  create              Create a skeleton config file

";

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let rest: Vec<&String> = args.iter().skip(1).skip_while(|a| *a == "-verbose").collect();
    let name = match rest.first().map(|a| a.as_str()) {
        None | Some("-h" | "--help" | "help") => {
            t.print(USAGE);
            return 0;
        }
        Some("-V") => {
            t.print(&format!("ccs_tool (plinth {})\n", env!("CARGO_PKG_VERSION")));
            return 0;
        }
        Some(name) => name,
    };

    let Some(command) = COMMANDS.iter().find(|c| c.name == name) else {
        t.print_stderr(&format!("Unknown command, {name}.\nTry 'ccs_tool help' for help.\n"));
        return 1;
    };

    let args: Vec<String> = rest.into_iter().cloned().collect();
    match parse_subcommand_args(&args, command, t).and_then(|invocation| (command.run)(&invocation, t)) {
        Ok(()) => 0,
        Err(CcsToolError::Usage) => {
            t.print_stderr(&format!("Usage: ccs_tool {} {}", command.name, command.usage));
            i32::from(!args.iter().any(|a| a == "-h" || a == "--help"))
        }
        Err(CcsToolError::Prefixed(reason)) => {
            t.print_stderr(&format!("ccs_tool: {reason}\n"));
            1
        }
        Err(CcsToolError::Unprefixed(reason)) => {
            t.print_stderr(&format!("{reason}\n"));
            1
        }
    }
}

fn parse_subcommand_args(
    args: &[String],
    command: &CcsSubcommand,
    t: &mut Terminal<'_>,
) -> Result<SubcommandArgs, CcsToolError> {
    let parsed = parse(args, &OptionSpec { long: LONG_OPTIONS, ..OptionSpec::short(command.short) });
    let mut accepted = tool::ParsedArgs { operands: parsed.operands, ..tool::ParsedArgs::default() };

    for item in parsed.items {
        match item {
            // A subcommand accepts a long option only if it accepts the matching short option.
            ParsedOption::Option(letter, value) if letter == JSON || command.short.contains(letter) => {
                accepted.options.push((letter, value.unwrap_or_default()));
            }
            ParsedOption::Option(..) => return Err(CcsToolError::Usage),
            ParsedOption::Invalid(message) => {
                t.print_stderr(&format!("{message}\n"));
                return Err(CcsToolError::Usage);
            }
        }
    }

    if accepted.has('h') {
        return Err(CcsToolError::Usage);
    }

    let config = accepted.option('c').map_or_else(|| t.root.join(CONFIG_PATH), PathBuf::from);
    let output = accepted.option('o').map(str::to_owned);
    Ok(SubcommandArgs { parsed: accepted, config, output })
}

fn list(
    invocation: &SubcommandArgs,
    t: &mut Terminal<'_>,
    format_listing: fn(&str, bool) -> Result<String, EditError>,
) -> Result<(), CcsToolError> {
    let conf = read(&invocation.config)?;
    if invocation.parsed.has(JSON) {
        let conf = ha_conf::parse(&conf)
            .map_err(|p| CcsToolError::Prefixed(UpdateError::Problems(p).to_string()))?;
        return t.json(&conf).map_err(|e| CcsToolError::Prefixed(e.to_string()));
    }

    let listing =
        format_listing(&conf, invocation.parsed.has('v')).map_err(|e| from_edit_error(invocation, &e))?;
    t.print(&listing);
    Ok(())
}

fn from_edit_error(invocation: &SubcommandArgs, e: &EditError) -> CcsToolError {
    CcsToolError::Prefixed(e.message(&invocation.config.display().to_string()))
}

/// Reads the file, applies `change`, and writes the result to the requested output.
fn edit(
    invocation: &SubcommandArgs,
    t: &mut Terminal<'_>,
    change: impl FnOnce(&str) -> Result<String, EditError>,
) -> Result<(), CcsToolError> {
    let _lock = lock(&invocation.config)?;
    let text = read(&invocation.config)?;
    let text = change(&text).map_err(|e| from_edit_error(invocation, &e))?;

    match invocation.output.as_deref() {
        Some("-") => t.print(&text),
        Some(path) => replace_with_backup(Path::new(path), &text)?,
        None => {
            replace_with_backup(&invocation.config, &text)?;
            remind_to_update(invocation, t);
        }
    }

    Ok(())
}

/// Reminds the user to run `update`, because a running cluster does not reread the file.
fn remind_to_update(invocation: &SubcommandArgs, t: &mut Terminal<'_>) {
    if invocation.config == t.root.join(CONFIG_PATH)
        && let Ok(cluster) = cluster(&t.root)
    {
        t.print_stderr(&format!(
            "The cluster is still using version {}; run `ccs_tool update` to apply this file.\n",
            cluster.config_version
        ));
    }
}

fn create(invocation: &SubcommandArgs, _: &mut Terminal<'_>) -> Result<(), CcsToolError> {
    let skeleton = NewClusterSpec {
        name: invocation.operand(0)?.to_owned(),
        two_node: invocation.parsed.has('2'),
        nodes: invocation.number('n')?.unwrap_or(0),
        agent: invocation.parsed.option('f').map(str::to_owned),
    };
    Ok(install(&invocation.config, &ha_conf::create(&skeleton)?)?)
}

fn add_node(invocation: &SubcommandArgs, t: &mut Terminal<'_>) -> Result<(), CcsToolError> {
    let name = invocation.operand(0)?.to_owned();
    let parameters = invocation.parameters(1)?;
    let device = invocation.parsed.option('f').map(str::to_owned);
    if device.is_none() && !parameters.is_empty() {
        return Err(CcsToolError::Prefixed("fence options require -f to name the fence device".into()));
    }

    let node = NewNode {
        name,
        id: invocation.number('n')?.ok_or_else(|| CcsToolError::Prefixed("nodeid not specified\n".into()))?,
        votes: invocation.number('v')?.unwrap_or(1),
        alternative: invocation.parsed.option('a').map(str::to_owned),
        fence: device.map(|d| (d, parameters)),
    };

    edit(invocation, t, |text| ha_conf::add_node(text, &node))
}

fn add_node_ids(invocation: &SubcommandArgs, t: &mut Terminal<'_>) -> Result<(), CcsToolError> {
    let first = invocation.number('n')?.unwrap_or(1);
    let mut ids = Vec::new();
    edit(invocation, t, |text| {
        let (after, assigned) = ha_conf::add_node_ids(text, first)?;
        ids = assigned;
        Ok(after)
    })?;

    let reported = ids.iter().filter(|_| invocation.parsed.has('v'));
    for (name, id) in reported {
        t.print_stderr(&format!("Node {name} now has id {id}\n"));
    }
    Ok(())
}

fn delete_node(invocation: &SubcommandArgs, t: &mut Terminal<'_>) -> Result<(), CcsToolError> {
    let name = invocation.operand(0)?;
    edit(invocation, t, |text| ha_conf::delete_node(text, name))
}

fn add_fence(invocation: &SubcommandArgs, t: &mut Terminal<'_>) -> Result<(), CcsToolError> {
    let name = invocation.operand(0)?;
    let agent = invocation.operand(1)?;
    let parameters = invocation.parameters(2)?;
    edit(invocation, t, |text| ha_conf::add_fence(text, name, agent, &parameters))
}

fn delete_fence(invocation: &SubcommandArgs, t: &mut Terminal<'_>) -> Result<(), CcsToolError> {
    let name = invocation.operand(0)?;
    let mut users = Vec::new();
    edit(invocation, t, |text| {
        let after = ha_conf::delete_fence(text, name)?;
        users = ha_conf::fence_users(text, name);
        Ok(after)
    })?;

    if !users.is_empty() {
        let users = users.join(", ");
        t.print_stderr(&format!(
            "These nodes still use {name}, and `ccs_tool update` will reject the file until you change them: {users}\n"
        ));
    }
    Ok(())
}

fn update(invocation: &SubcommandArgs, t: &mut Terminal<'_>) -> Result<(), CcsToolError> {
    let installed = t.root.join(CONFIG_PATH);
    let path = invocation.parsed.operands.first().map_or_else(|| installed.clone(), PathBuf::from);
    let failed =
        |reason: String| CcsToolError::Unprefixed(format!("{reason}\n\nFailed to update config file."));
    let text = read(&path).map_err(|e| failed(e.to_string()))?;
    let validated = validate_conf_text(&text)
        .map_err(|p| CcsToolError::Unprefixed(UpdateError::Problems(p).to_string()))?;

    print_diagnostics(&validated, &path, t);
    match tool::request::<ConfigureCluster>(
        &t.root,
        &ConfigureRequest { text: text.clone() },
        LONG_REQUEST_TIMEOUT,
    ) {
        Ok(reply) => {
            print_report(&reply, t);
            Ok(())
        }
        Err(e) if is_not_in_cluster(&e) => update_locally(&installed, &path, &text, t),
        // These messages already describe the file's problem in ccs_tool's wording.
        Err(CallError::Refused(f)) if [NOT_NEWER, OTHER_CLUSTER, Failure::INVALID].contains(&f.kind) => {
            Err(CcsToolError::Unprefixed(f.message))
        }
        Err(e) => Err(failed(e.to_string())),
    }
}

/// Reports that every member has the new configuration.
pub fn print_report(reply: &ConfigureReply, t: &mut Terminal<'_>) {
    let ConfigureReply { from, to, deferred } = reply;
    t.print(&format!("Config file updated from version {from} to {to}\n\nUpdate complete.\n"));

    for line in deferred.iter() {
        t.print_stderr(&format!("Note: {line}\n"));
    }
}

/// Handles `update` when no cluster runs on this node: checks the file as the cluster would, and installs it locally.
fn update_locally(
    installed: &Path,
    path: &Path,
    text: &str,
    t: &mut Terminal<'_>,
) -> Result<(), CcsToolError> {
    let copy_hint =
        "this node is not in a cluster, so copy the file to the other nodes before you start them";
    create_directory(installed)?;

    let _lock = lock(installed)?;
    let is_same_file = |a: &Path, b: &Path| {
        std::fs::canonicalize(a).ok().is_some_and(|a| std::fs::canonicalize(b).ok() == Some(a))
    };
    if is_same_file(installed, path) {
        t.print_stderr(&format!("{}: valid; {copy_hint}\n", path.display()));
        return Ok(());
    }

    if !installed.exists() {
        state::write_durably(installed, text.as_bytes(), CONFIG_FILE_MODE)
            .map_err(|e| CcsToolError::Unprefixed(format!("{}: {e}", installed.display())))?;
        t.print_stderr(&format!("{}: installed; {copy_hint}\n", installed.display()));
        return Ok(());
    }

    let current = read(installed).map_err(|e| CcsToolError::Unprefixed(e.to_string()))?;
    let current = ha_conf::parse(&current).map_err(|p| {
        CcsToolError::Unprefixed(format!("{}: {}", installed.display(), UpdateError::Problems(p)))
    })?;
    let update = ha_conf::update(&current, text).map_err(|e| CcsToolError::Unprefixed(e.to_string()))?;

    replace_with_backup(installed, text)?;
    t.print(&format!("{update}\n"));
    t.print_stderr(&format!("{}: {copy_hint}\n", installed.display()));
    Ok(())
}
