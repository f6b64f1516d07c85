//! `drbdadm`: reads drbd.conf and applies it to this host.
//!
//! ```text
//!   arguments ─▶ command ─┬─▶ show: output that needs only the configuration file
//!   files ─▶ selection ───┴─▶ plan: steps ─▶ run: the node daemon, drbdmeta, handlers; -d only prints them
//! ```

mod adjust;
mod arguments;
mod backend_options;
mod cluster;
mod command;
mod disk_names;
pub mod handler;
mod help;
mod meta;
mod plan;
mod run;
mod selection;
mod show;
mod stock_scripts;
#[cfg(test)]
mod tests;

use base::Root;
use replicator_engine::local::{NODE_VARIABLE, config_files};
use replicator_formats::conf::{Configuration, LocalHost};
use tool::{ExitError, Terminal};

use self::arguments::DrbdadmArguments;
use self::command::DrbdadmCommand;
pub(crate) use self::plan::becomes_primary;

/// Exit code: the configuration is invalid.
const EXIT_INVALID_CONFIG: i32 = 10;

struct DrbdadmContext<'j> {
    arguments: &'j DrbdadmArguments,
    command: &'static DrbdadmCommand,
    configuration: &'j Configuration,
    node: LocalHost<'j>,
    root: &'j Root,
}

/// Runs the command and returns its exit code.
pub(crate) fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let result = DrbdadmArguments::read(args)
        .map_err(|e| ExitError::new(1, format!("{e:#}")))
        .and_then(|arguments| execute(&arguments, t));

    if t.variable(replicator_engine::local::handler::NODE_CALLER_VARIABLE).is_some() {
        return handler::exit_code_for_node(result, t);
    }

    t.finish("drbdadm", result)
}

/// An operation that needs a resource's settings from drbd.conf.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ResourceOperation {
    CreateMetadata,
    Attach,
    Connect,
    Adjust,
    Grow,
    Dump,
    Down,
    WaitForPeers,
    PromoteAtBoot,
}

/// Performs `operation` without prompts, on one resource or on all. Returns its output.
pub(crate) fn perform(
    root: &Root,
    operation: ResourceOperation,
    resource: Option<&str>,
    file: Option<String>,
) -> Result<String, ExitError> {
    let (command, option) = match operation {
        ResourceOperation::CreateMetadata => ("create-md", Some("--force")),
        ResourceOperation::Attach => ("attach", None),
        ResourceOperation::Connect => ("connect", None),
        ResourceOperation::Adjust => ("adjust", None),
        ResourceOperation::Grow => ("resize", Some("--assume-clean")),
        ResourceOperation::Dump => ("dump", None),
        ResourceOperation::Down => ("down", None),
        ResourceOperation::WaitForPeers => ("wait-con-int", None),
        ResourceOperation::PromoteAtBoot => ("sh-b-pri", None),
    };
    let arguments = DrbdadmArguments {
        command: Some(command.to_owned()),
        configuration: file,
        names: Vec::from_iter(resource.map(str::to_owned)),
        backend: Vec::from_iter(option.map(str::to_owned)),
        ..DrbdadmArguments::default()
    };

    let (code, output, errors) = Terminal::capture(root, "", |t| {
        t.variables.extend(std::env::var(NODE_VARIABLE).map(|name| (NODE_VARIABLE.to_owned(), name)));
        let result = execute(&arguments, t);
        t.finish("drbdadm", result)
    });
    if code == 0 { Ok(output) } else { Err(ExitError::new(code, errors.trim())) }
}

/// Exit code: a configuration file cannot be read.
const EXIT_UNREADABLE: i32 = 20;

/// This host's name in the configuration.
pub(crate) fn local_host_name(t: &Terminal<'_>) -> Result<String, ExitError> {
    t.variable(NODE_VARIABLE)
        .map_or_else(config_files::host_name, |name| Ok(name.to_owned()))
        .map_err(|error| error.to_string().into())
}

fn execute(arguments: &DrbdadmArguments, t: &mut Terminal<'_>) -> Result<i32, ExitError> {
    if arguments.version {
        t.print(&help::version());
        return Ok(0);
    }

    let name = arguments.command.as_deref();
    if arguments.help || name == Some("help") {
        let topic = name.filter(|name| *name != "help").or(arguments.names.first().map(String::as_str));
        t.print(&help::text(topic)?);
        return Ok(0);
    }

    let Some(name) = name else {
        t.print_stderr(&help::text(None)?);
        return Err("no command specified".into());
    };

    let command = command::find(name).ok_or_else(|| help::unknown(name))?;
    if name == "hidden-commands" {
        t.print(&help::hidden());
        return Ok(0);
    }

    if !arguments.files_to_test.is_empty() && !matches!(name, "dump" | "sh-nop") {
        return Err("-t is only valid with dump and sh-nop".into());
    }

    let arguments = &DrbdadmArguments {
        backend: backend_options::check(command, &arguments.backend).map_err(|e| format!("{e:#}"))?,
        ..arguments.clone()
    };

    let file = arguments
        .configuration
        .clone()
        .or_else(|| config_files::config_file_of_device(&t.root, &arguments.names));

    let parsed = config_files::read(&t.root, file.as_deref(), &arguments.files_to_test)
        .map_err(|error| ExitError::new(EXIT_UNREADABLE, error.to_string()))?;
    let parsed = parsed.map_err(|problems| {
        let lines: Vec<String> = problems.iter().map(ToString::to_string).collect();
        ExitError::new(EXIT_INVALID_CONFIG, lines.join("\ndrbdadm: "))
    })?;

    // No warnings for `sh-` commands, because scripts call them constantly and parse their output.
    if !name.starts_with("sh-") {
        for warning in parsed.warnings.iter() {
            t.print_stderr(&format!("drbdadm: {warning}\n"));
        }
    }

    let host_name = local_host_name(t)?;
    if t.variable(NODE_VARIABLE).is_some() {
        t.print_stderr(&format!("drbdadm: using host name {host_name} from {NODE_VARIABLE}\n"));
    }

    let local_addresses = replicator_engine::local::node_addresses(&t.root);
    let has_address = |address: &str| local_addresses.contains(&config_files::normalize_address(address));
    let configuration = parsed.configuration.resolved_for_host(&host_name);
    let node = LocalHost { name: &host_name, has_address: &has_address };
    let root = &t.root.clone();
    let context = DrbdadmContext { arguments, command, configuration: &configuration, node, root };

    run::run_command(&context, t)
}
