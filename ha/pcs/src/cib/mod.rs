//! `cibadmin --query`: a read-only view of the cluster for agents and tools that parse Pacemaker's CIB.

pub mod document;
mod xpath;

use ha_admin::error::is_not_in_cluster;
use ha_cli::mon::EXIT_NOT_CONNECTED;
use ha_conf::draft::{Draft, Element};
use ha_engine::services::operations::{GetConfiguration, GetOutline, GetStatus};
use runtime::control::CallError;
use tool::getopt::{LongOption, OptionSpec};
use tool::{ExitError, ParsedArgs, SHORT_REQUEST_TIMEOUT, Terminal};

/// Pacemaker's exit codes.
pub const EXIT_UNIMPLEMENTED: i32 = 3;
pub const EXIT_USAGE: i32 = 64;
pub const EXIT_NO_SUCH_OBJECT: i32 = 105;

const USAGE: &str = "Usage: cibadmin --query [OPTION...]

Show the cluster's configuration and status as a Pacemaker CIB. Only root sees resource parameters and fence devices.
To change the configuration, use pcs, crm or crm_resource.

  -Q, --query          Print the CIB
  -o, --scope=SECTION  Print only configuration, crm_config, nodes, resources, constraints, rsc_defaults, op_defaults or status
  -A, --xpath=PATH     Print only the matching elements, such as //node_state[@crmd='online']
  -n, --no-children    Omit the children of the selected elements
  -l, --local, -s, --sync-call, -t, --timeout=N
                       No effect: the local daemon always replies
";

/// The options that change the CIB.
const WRITE_OPTIONS: &str = "uEBCMPRDd";
const OPTIONS: OptionSpec = OptionSpec {
    short: "Qo:A:nlst:huEBCMPRDdX:x:pcf",
    long: &[
        LongOption::flag("query", 'Q'),
        LongOption::value("scope", 'o'),
        LongOption::value("obj_type", 'o'),
        LongOption::value("xpath", 'A'),
        LongOption::flag("no-children", 'n'),
        LongOption::flag("local", 'l'),
        LongOption::flag("sync-call", 's'),
        LongOption::value("timeout", 't'),
        LongOption::flag("help", 'h'),
        LongOption::flag("version", '$'),
        LongOption::flag("upgrade", 'u'),
        LongOption::flag("erase", 'E'),
        LongOption::flag("bump", 'B'),
        LongOption::flag("create", 'C'),
        LongOption::flag("modify", 'M'),
        LongOption::flag("patch", 'P'),
        LongOption::flag("replace", 'R'),
        LongOption::flag("delete", 'D'),
        LongOption::flag("delete-all", 'd'),
        LongOption::value("xml-text", 'X'),
        LongOption::value("xml-file", 'x'),
        LongOption::flag("xml-pipe", 'p'),
        LongOption::flag("allow-create", 'c'),
        LongOption::flag("force", 'f'),
    ],
    exact_only: &[],
};

/// The output of `--version` for Pacemaker's tools.
pub fn version_line() -> String {
    format!("Pacemaker 2.1.5 (plinth {})\n", env!("CARGO_PKG_VERSION"))
}

/// Prints the help or the version if the command line asks for it, and returns whether it did.
pub fn print_help_or_version(args: &ParsedArgs, usage: &str, t: &mut Terminal<'_>) -> bool {
    if args.has('h') {
        t.print(usage);
    } else if args.has('$') {
        t.print(&version_line());
    }
    args.has('h') || args.has('$')
}

/// Fails if the environment selects a CIB file. Otherwise, a command meant for a copy would act on the live cluster.
pub fn reject_cib_file(t: &Terminal<'_>) -> Result<(), ExitError> {
    match ["CIB_file", "CIB_shadow"].into_iter().find(|name| t.variable(name).is_some_and(|v| !v.is_empty()))
    {
        Some(name) => Err(ExitError::new(
            EXIT_UNIMPLEMENTED,
            format!("{name} is set, but CIB files are not supported; use `pcs -f FILE` to work on a copy"),
        )),
        None => Ok(()),
    }
}

pub fn connection_error(e: &CallError) -> ExitError {
    let code = if is_not_in_cluster(e) { EXIT_NOT_CONNECTED } else { 1 };
    ExitError::new(code, format!("Could not connect to the cluster: {e}"))
}

/// The cluster's configuration. Users other than root get an outline without parameters, because any of them could be a password.
pub fn fetch_configuration(t: &Terminal<'_>) -> Result<Draft, ExitError> {
    let text = match tool::request::<GetConfiguration>(&t.root, &(), SHORT_REQUEST_TIMEOUT) {
        Err(CallError::NoDaemon { .. }) => tool::query::<GetOutline>(&t.root),
        text => text,
    };
    Draft::open(&text.map_err(|e| connection_error(&e))?)
        .map_err(|e| ExitError::new(1, format!("cluster.conf: {e}")))
}

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let Some(args) = ParsedArgs::read(args, &OPTIONS, t) else { return EXIT_USAGE };
    if print_help_or_version(&args, USAGE, t) {
        return 0;
    }

    let result = query(&args, t).map(|xml| t.print(&xml));
    t.finish("cibadmin", result.map(|()| 0))
}

fn query(args: &ParsedArgs, t: &Terminal<'_>) -> Result<String, ExitError> {
    if WRITE_OPTIONS.chars().any(|letter| args.has(letter)) {
        let command = match args.option('o') {
            Some("constraints") => "pcs constraint",
            Some("resources" | "rsc_defaults" | "op_defaults") => "pcs resource",
            Some("crm_config") => "pcs property",
            Some("nodes" | "status") => "crm_attribute",
            _ => "pcs",
        };

        let reason = format!(
            "the CIB is a read-only view of cluster.conf; use `{command}` or `crm configure` to make this change"
        );
        return Err(ExitError::new(EXIT_UNIMPLEMENTED, reason));
    }

    if !args.has('Q') || !args.operands.is_empty() || "Xxpc".chars().any(|letter| args.has(letter)) {
        return Err(ExitError::new(
            EXIT_USAGE,
            "expected --query, optionally with --scope or --xpath; see --help",
        ));
    }

    let path = match (args.option('A'), args.option('o')) {
        (Some(path), _) => path.to_owned(),
        (None, None | Some("all" | "cib")) => "/cib".to_owned(),
        (None, Some(section)) => format!("/cib/{section} | /cib/configuration/{section}"),
    };

    reject_cib_file(t)?;
    let status = tool::query::<GetStatus>(&t.root).map_err(|e| connection_error(&e))?;
    format_matches(&document::cib(&fetch_configuration(t)?, &status), &path, !args.has('n'))
}

fn format_matches(cib: &Element, path: &str, has_children: bool) -> Result<String, ExitError> {
    match xpath::select(cib, path).map_err(|e| ExitError::new(EXIT_USAGE, e.to_string()))?[..] {
        [] => Err(ExitError::new(EXIT_NO_SUCH_OBJECT, "Call failed: No such device or address")),
        [only] => Ok(document::format(only, 0, has_children)),
        ref all => {
            let elements: String =
                all.iter().map(|element| document::format(element, 2, has_children)).collect();
            Ok(format!("<xpath-query>\n{elements}</xpath-query>\n"))
        }
    }
}

/// For the fuzzer: evaluates `path` on the cluster.conf `text`.
#[cfg(feature = "fuzzing")]
pub fn query_offline(text: &str, path: &str) -> Option<String> {
    let status = ha_services::manager::api::ManagerStatus::default();
    format_matches(&document::cib(&Draft::open(text).ok()?, &status), path, true).ok()
}
