//! The commands of each directory, and those that only concern the shell.

use base::SharedSort;

use crate::draft::Draft;
use crate::error::{Error, Result};
use crate::syntax::{Arguments, CommandLine};
use crate::transaction::Access;
use crate::tree::{self, BLOCK, Location, Node};
use crate::{backstores, listing, luns, portals, save_file, sessions, settings, targets};

/// The release of targetcli whose behavior this follows.
const TARGETCLI_VERSION: &str = "2.1.53";
/// targetcli's commands that have no counterpart.
const UNSUPPORTED: [&str; 5] = ["bookmarks", "enable_iser", "enable_offload", "tag", "untag"];
/// The commands that never change the state, and therefore take no lock.
const READING: [&str; 12] =
    ["", "cd", "exit", "get", "help", "info", "ls", "pwd", "refresh", "sessions", "status", "version"];

type Run = fn(&mut Draft, &Location, &Arguments) -> Result;

#[derive(Clone, Copy)]
struct Command {
    name: &'static str,
    /// The parameters in their positional order. Optional ones are in brackets.
    usage: &'static str,
    summary: &'static str,
    run: Run,
}

const fn command(name: &'static str, usage: &'static str, summary: &'static str, run: Run) -> Command {
    Command { name, usage, summary, run }
}

const EVERYWHERE: &[Command] = &[
    command("cd", "path", "Change the current directory.", cd),
    command("exit", "", "Save the configuration and leave the shell.", exit),
    command("get", "[group] ...", "Show the named settings of a group, or all of them.", settings::get),
    command("help", "[topic]", "List the commands of a directory, or describe one.", help),
    command("ls", "[path] [depth]", "Show a directory and everything below it.", listing::ls),
    command("pwd", "", "Show the current directory.", pwd),
    command("refresh", "", "Do nothing, because each command reads the current configuration.", |_, _, _| {
        Ok(())
    }),
    command("set", "[group] ...", "Change settings of a group, each given as name=value.", settings::set),
    command("status", "", "Summarize a directory.", listing::status),
];

const INFO: Command = command("info", "", "Show the properties of this object.", listing::info);

const ROOT: &[Command] = &[
    command("clearconfig", "[confirm]", "Delete all targets and storage objects.", save_file::clearconfig),
    command(
        "restoreconfig",
        "[savefile] [clear_existing] [target] [storage_object]",
        "Add a saved configuration, or replace the current one.",
        save_file::restoreconfig,
    ),
    command("saveconfig", "[savefile]", "Write the configuration to a file.", save_file::saveconfig),
    command("sessions", "[action] [sid]", "Show the sessions; the action is list or detail.", sessions::list),
    command("version", "", "Show the version.", version),
];

const DELETE_OBJECT: Command =
    command("delete", "name", "Delete a storage object and its LUNs, but not its data.", backstores::delete);

const BLOCK_PLUGIN: &[Command] = &[
    command("create", "name dev [readonly] [wwn]", "Add a block device.", backstores::create_block),
    DELETE_OBJECT,
];

const FILEIO_PLUGIN: &[Command] = &[
    command(
        "create",
        "name file_or_dev [size] [write_back] [sparse] [wwn]",
        "Add a file, which is created if it does not exist.",
        backstores::create_fileio,
    ),
    DELETE_OBJECT,
];

const ISCSI: &[Command] = &[
    command("create", "[wwn]", "Create a target that admits no initiator yet.", targets::create),
    command("delete", "wwn", "Delete a target, and end its sessions.", targets::delete),
];

const TARGET: &[Command] = &[
    command("create", "[tag]", "Not supported: a target has one TPG.", targets::change_groups),
    command("delete", "tag", "Not supported: a target has one TPG.", targets::change_groups),
    INFO,
];

const GROUP: &[Command] = &[
    command("disable", "", "Refuse logins, and end the sessions.", targets::disable),
    command("enable", "", "Accept logins.", targets::enable),
    INFO,
];

const ACLS: &[Command] = &[
    command("create", "wwn [add_mapped_luns]", "Admit an initiator.", targets::create_acl),
    command("delete", "wwn", "Remove an initiator, and end its sessions.", targets::delete_acl),
];

const ACL: &[Command] = &[
    command(
        "create",
        "mapped_lun tpg_lun_or_backstore [write_protect]",
        "Show a LUN to this initiator.",
        luns::create_mapping,
    ),
    command("delete", "mapped_lun", "Hide a LUN from this initiator.", luns::delete_mapping),
    INFO,
];

const LUNS: &[Command] = &[
    command("create", "storage_object [lun] [add_mapped_luns]", "Export a storage object.", luns::create),
    command("delete", "lun", "Delete a LUN and its mappings.", luns::delete),
];

const PORTALS: &[Command] = &[
    command("create", "[ip_address] [ip_port]", "Accept logins at an address.", portals::create),
    command("delete", "ip_address ip_port", "Stop accepting logins at an address.", portals::delete),
];

fn commands(node: Node) -> Vec<Command> {
    let own: &[Command] = match node {
        Node::Root => ROOT,
        Node::Backstores => &[],
        Node::Plugin(BLOCK) => BLOCK_PLUGIN,
        Node::Plugin(_) => FILEIO_PLUGIN,
        Node::Iscsi => ISCSI,
        Node::Target(_) => TARGET,
        Node::Group(_) => GROUP,
        Node::Acls(_) => ACLS,
        Node::Acl(..) => ACL,
        Node::Luns(_) => LUNS,
        Node::Portals(_) => PORTALS,
        Node::Object(_) | Node::MappedLun(..) | Node::Lun(..) | Node::Portal(..) => &[INFO],
    };

    [own, EVERYWHERE].concat()
}

fn find(node: Node, name: &str) -> Option<Command> {
    commands(node).into_iter().find(|command| command.name == name)
}

pub fn access(line: &CommandLine) -> Access {
    if READING.contains(&line.command.as_str()) { Access::Read } else { Access::Write }
}

/// Runs a command line in the shell's current `directory`.
pub fn execute(draft: &mut Draft, directory: &str, mut line: CommandLine) -> Result {
    // A command may have deleted the current directory, and it must remain possible to leave it.
    let is_leaving = line.path.is_empty() && ["cd", "exit"].contains(&line.command.as_str());
    let at = match tree::resolve(&draft.state.config, directory, &line.path) {
        Err(_) if is_leaving => Location { node: Node::Root, path: directory.to_owned() },
        resolved => resolved?,
    };

    if line.command.is_empty() {
        line.command = "cd".into();
        line.words.insert(0, ".".into());
    }

    match find(at.node, &line.command) {
        Some(command) => (command.run)(draft, &at, &Arguments::bind(command.usage, line)?),
        None if UNSUPPORTED.contains(&line.command.as_str()) => {
            Err(Error::Unsupported(format!("the command {}", line.command)))
        }
        None => Err(Error::NoSuchCommand(line.command)),
    }
}

fn cd(draft: &mut Draft, at: &Location, arguments: &Arguments) -> Result {
    let destination = tree::resolve(&draft.state.config, &at.path, arguments.required("path")?)?;

    draft.new_directory = Some(destination.path);
    Ok(())
}

fn pwd(draft: &mut Draft, at: &Location, _: &Arguments) -> Result {
    draft.say(at.path.as_str());
    Ok(())
}

fn exit(draft: &mut Draft, _: &Location, _: &Arguments) -> Result {
    draft.is_exiting = true;
    Ok(())
}

pub fn version_number() -> String {
    format!("{TARGETCLI_VERSION} (plinth {})", env!("CARGO_PKG_VERSION"))
}

fn version(draft: &mut Draft, _: &Location, _: &Arguments) -> Result {
    draft.say(format!("targetcli version {}", version_number()));
    Ok(())
}

fn help(draft: &mut Draft, at: &Location, arguments: &Arguments) -> Result {
    let syntax = |command: &Command| format!("{} {}", command.name, command.usage).trim_end().to_owned();

    if let Some(topic) = arguments.optional("topic") {
        let command = find(at.node, topic).ok_or_else(|| Error::NoSuchTopic(topic.to_owned()))?;
        draft.say(format!(
            "SYNTAX\n======\n{}\n\nDESCRIPTION\n===========\n{}",
            syntax(&command),
            command.summary
        ));
        return Ok(());
    }

    let mut commands = commands(at.node);
    commands.shared_sort_by_key(|command| command.name);

    draft.say("A command line has the form [PATH] COMMAND [VALUE | NAME=VALUE]...\n");
    draft.say("AVAILABLE COMMANDS\n==================");
    for command in &commands {
        draft.say(format!("  - {}", syntax(command)));
    }

    Ok(())
}
