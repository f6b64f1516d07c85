//! `stonith_admin`: Pacemaker's low-level tool for fencing, with the options and output of version 2.1.

use std::time::Duration;

use ha_admin::error::diagnostics_to_error;
use ha_cli::mon::EXIT_NOT_CONNECTED;
use ha_cluster::node::api::NodeRequest;
use ha_conf::{ClusterConf, ClusterNode};
use ha_engine::cluster::operations::{AcknowledgeFence, RunFenceDrill};
use tool::getopt::{LongOption, OptionSpec};
use tool::{ExitError, LONG_REQUEST_TIMEOUT, ParsedArgs, Terminal};

use crate::cib::{self, EXIT_NO_SUCH_OBJECT, EXIT_UNIMPLEMENTED, EXIT_USAGE};
use crate::error::{Error, NOT_RUNNING, plural};
use crate::fencing::{FenceError, fence_node, stays_off};
use crate::pcs::agent_catalog::all_fence_agents;
use crate::session::{CommonOptions, MessagePrefixes, Session};

const USAGE: &str = "Usage: stonith_admin COMMAND [OPTION...]

Fence nodes, and show the fence devices and their history. To configure devices, use `pcs stonith` or `crm configure`.

Commands:
  -B, --reboot=NODE          Fence a node with the action of its devices
  -F, --fence=NODE           The same, but refuse if a device would turn the node on again
  -C, --confirm=NODE         Confirm that a node is powered off
  -L, --list-registered      List the fence devices
  -l, --list=NODE            List the devices that can fence a node
  -s, --list-targets=DEVICE  List the nodes that a device fences
  -I, --list-installed       List the fence agents
  -Q, --query=DEVICE         Test a device
  -H, --history=NODE         Show the last successful fence of a node, or of any node with '*'
  -h, --last=NODE            Show when a node was last fenced

Options:
  -t, --timeout=SECONDS      How long to wait for a fence or a test (default 120)
  -c, --cleanup              With --history: clear the history first
  -b, --broadcast            With --history: no effect, because all members have the same history
  -V, --verbose              With --history: show all finished and pending fences
  -q, --quiet                Omit the count after a list; with --history, print only a Unix time
";

const MESSAGE_PREFIXES: MessagePrefixes =
    MessagePrefixes { error: "stonith_admin: ", warning: "warning: ", plain: "" };
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(120);
/// Pacemaker's exit code for a timeout.
const EXIT_TIMEOUT: i32 = 124;

/// The codes of the options that have no letter.
const TOLERANCE: char = '1';
const OUTPUT_AS: char = '2';
const OUTPUT_TO: char = '3';
const HELP: char = '4';

const OPTIONS: OptionSpec = OptionSpec {
    short: "B:F:C:Ll:s:IQ:H:h:t:cbVq$R:D:r:d:U:MKa:o:e:T:v:i:y:n",
    long: &[
        LongOption::value("reboot", 'B'),
        LongOption::value("fence", 'F'),
        LongOption::value("confirm", 'C'),
        LongOption::flag("list-registered", 'L'),
        LongOption::value("list", 'l'),
        LongOption::value("list-targets", 's'),
        LongOption::flag("list-installed", 'I'),
        LongOption::value("query", 'Q'),
        LongOption::value("history", 'H'),
        LongOption::value("last", 'h'),
        LongOption::value("timeout", 't'),
        LongOption::flag("cleanup", 'c'),
        LongOption::flag("broadcast", 'b'),
        LongOption::flag("verbose", 'V'),
        LongOption::flag("quiet", 'q'),
        LongOption::flag("help", HELP),
        LongOption::flag("version", '$'),
        LongOption::value("register", 'R'),
        LongOption::value("deregister", 'D'),
        LongOption::value("register-level", 'r'),
        LongOption::value("deregister-level", 'd'),
        LongOption::value("unfence", 'U'),
        LongOption::flag("metadata", 'M'),
        LongOption::flag("validate", 'K'),
        LongOption::value("agent", 'a'),
        LongOption::value("option", 'o'),
        LongOption::value("env-option", 'e'),
        LongOption::value("tag", 'T'),
        LongOption::value("device", 'v'),
        LongOption::value("index", 'i'),
        LongOption::value("delay", 'y'),
        LongOption::flag("as-node-id", 'n'),
        LongOption::value("tolerance", TOLERANCE),
        LongOption::value("output-as", OUTPUT_AS),
        LongOption::value("output-to", OUTPUT_TO),
    ],
    exact_only: &[],
};

/// The options that are not implemented, each group with its advice.
const UNSUPPORTED: &[(&[char], &str)] = &[
    (&['R', 'D'], "use `pcs stonith create` or `pcs stonith delete`"),
    (&['r', 'd'], "use `pcs stonith level`"),
    (&['U'], "a node is unfenced automatically when it joins"),
    (&['M'], "use `pcs stonith describe`"),
    (&['K'], "use `pcs stonith create` with --dry-run"),
    (&['y'], "set the device's `pcmk_delay_base`"),
    (&[OUTPUT_AS, OUTPUT_TO], "`pcs stonith` prints JSON with --json"),
    (&['a', 'o', 'e', 'T', 'v', 'i', 'n', TOLERANCE], "see --help"),
];

type Outcome<T = ()> = Result<T, ExitError>;

struct Command {
    /// The option that selects the command.
    code: char,
    /// The other options that it accepts, apart from `--quiet` and `--verbose`.
    accepts: &'static str,
    /// Gets the value of the command's option.
    run: fn(&mut Session, &ParsedArgs, &str) -> Outcome,
}

const COMMANDS: &[Command] = &[
    Command { code: 'B', accepts: "t", run: fence },
    Command { code: 'F', accepts: "t", run: turn_off },
    Command { code: 'C', accepts: "", run: confirm },
    Command { code: 'L', accepts: "", run: list_registered },
    Command { code: 'l', accepts: "", run: list_for_node },
    Command { code: 's', accepts: "", run: list_targets },
    Command { code: 'I', accepts: "", run: list_installed },
    Command { code: 'Q', accepts: "t", run: query },
    Command { code: 'H', accepts: "cb", run: history },
    Command { code: 'h', accepts: "", run: last },
];

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let Some(args) = ParsedArgs::read(args, &OPTIONS, t) else { return EXIT_USAGE };
    if args.has(HELP) {
        t.print(USAGE);
        return 0;
    }

    if args.has('$') {
        t.print(&cib::version_line());
        return 0;
    }

    let result = select(&args).and_then(|command| {
        let mut session = Session::new(t, CommonOptions::default(), MESSAGE_PREFIXES);
        let result = (command.run)(&mut session, &args, args.option(command.code).unwrap_or_default());

        session.flush();
        result
    });

    t.finish("stonith_admin", result.map(|()| 0))
}

/// Checks the command line, and returns its command.
fn select(args: &ParsedArgs) -> Outcome<&'static Command> {
    let name =
        |code: char| OPTIONS.long.iter().find(|option| option.code == code).map_or("", |option| option.name);
    for (codes, advice) in UNSUPPORTED {
        if let Some(code) = codes.iter().find(|code| args.has(**code)) {
            return Err(ExitError::new(
                EXIT_UNIMPLEMENTED,
                format!("--{} is not supported; {advice}", name(*code)),
            ));
        }
    }

    let usage = |reason: String| Err(ExitError::new(EXIT_USAGE, reason));
    let Some(command) = COMMANDS.iter().find(|command| args.has(command.code)) else {
        return usage("no command was given; see --help".into());
    };

    let is_accepted =
        |code: char| code == command.code || "qV".contains(code) || command.accepts.contains(code);
    if let Some((other, _)) = args.options.iter().find(|(code, _)| !is_accepted(*code)) {
        return usage(format!("--{} cannot be used with --{}", name(*other), name(command.code)));
    }
    if args.options.iter().filter(|(code, _)| *code == command.code).count() > 1 {
        return usage(format!("--{} can only be used once", name(command.code)));
    }
    if let Some(operand) = args.operands.first() {
        return usage(format!("unexpected argument {operand:?}"));
    }

    Ok(command)
}

fn failed(error: impl Into<Error>) -> ExitError {
    ExitError::new(1, error.into().to_string())
}

fn timeout(args: &ParsedArgs) -> Outcome<Duration> {
    match args.option('t').map(|text| (text, text.parse::<u32>())) {
        None => Ok(DEFAULT_TIMEOUT),
        Some((_, Ok(seconds @ 1..))) => Ok(Duration::from_secs(seconds.into())),
        Some((text, _)) => Err(ExitError::new(
            EXIT_USAGE,
            format!("invalid timeout {text:?}: expected a positive number of seconds"),
        )),
    }
}

/// The running cluster's configuration.
fn configuration(session: &Session) -> Outcome<ClusterConf> {
    let not_connected =
        || ExitError::new(EXIT_NOT_CONNECTED, format!("Could not connect to fencer: {NOT_RUNNING}"));
    let text = session.live_text().map_err(failed)?.ok_or_else(not_connected)?;

    ha_conf::parse(&text).map_err(diagnostics_to_error).map_err(failed)
}

fn find_node<'a>(conf: &'a ClusterConf, name: &str) -> Outcome<&'a ClusterNode> {
    conf.node_by_name(name)
        .ok_or_else(|| ExitError::new(EXIT_NO_SUCH_OBJECT, format!("node {name:?} does not exist")))
}

fn require_device(conf: &ClusterConf, name: &str) -> Outcome {
    match conf.devices.contains_key(name) {
        true => Ok(()),
        false => Err(ExitError::new(EXIT_NO_SUCH_OBJECT, format!("fence device {name:?} does not exist"))),
    }
}

fn uses_device(node: &ClusterNode, name: &str) -> bool {
    node.methods.iter().flat_map(|method| &method.devices).any(|device| device.name == name)
}

fn fence(session: &mut Session, args: &ParsedArgs, name: &str) -> Outcome {
    let timeout = timeout(args)?;
    let conf = configuration(session)?;

    fence_node(&session.t.root, &find_node(&conf, name)?.name, timeout).map_err(|error| {
        let code = match error {
            FenceError::UnknownNode(_) | FenceError::NoDevice(_) => EXIT_NO_SUCH_OBJECT,
            FenceError::TimedOut(_) => EXIT_TIMEOUT,
            FenceError::Call(_) | FenceError::Failed(..) => 1,
        };
        ExitError::new(code, base::text::escape_unprintable(&error.to_string()).into_owned())
    })
}

fn turn_off(session: &mut Session, args: &ParsedArgs, name: &str) -> Outcome {
    let conf = configuration(session)?;
    if !stays_off(&conf, find_node(&conf, name)?) {
        let reason = format!(
            "--fence is not supported for {name}, because its devices would turn it on again; use --reboot, or set \
             pcmk_reboot_action=off on them"
        );
        return Err(ExitError::new(EXIT_UNIMPLEMENTED, reason));
    }

    fence(session, args, name)
}

fn confirm(session: &mut Session, _: &ParsedArgs, name: &str) -> Outcome {
    let request = NodeRequest { node: find_node(&configuration(session)?, name)?.name.clone() };

    tool::request::<AcknowledgeFence>(&session.t.root, &request, LONG_REQUEST_TIMEOUT)
        .map(drop)
        .map_err(failed)
}

fn print_devices(session: &mut Session, args: &ParsedArgs, names: &[&String]) {
    for name in names {
        session.report.add_line(name);
    }

    if !args.has('q') {
        session.report.add_line(format!("{} fence device{} found", names.len(), plural(names.len())));
    }
}

fn list_registered(session: &mut Session, args: &ParsedArgs, _: &str) -> Outcome {
    let conf = configuration(session)?;

    print_devices(session, args, &Vec::from_iter(conf.devices.keys()));
    Ok(())
}

fn list_for_node(session: &mut Session, args: &ParsedArgs, name: &str) -> Outcome {
    let conf = configuration(session)?;
    let node = find_node(&conf, name)?;

    print_devices(
        session,
        args,
        &Vec::from_iter(conf.devices.keys().filter(|device| uses_device(node, device))),
    );
    Ok(())
}

#[allow(clippy::unnecessary_wraps, reason = "all commands have the same signature")]
fn list_installed(session: &mut Session, args: &ParsedArgs, _: &str) -> Outcome {
    print_devices(session, args, &Vec::from_iter(&all_fence_agents()));
    Ok(())
}

fn list_targets(session: &mut Session, _: &ParsedArgs, device: &str) -> Outcome {
    let conf = configuration(session)?;
    require_device(&conf, device)?;

    for node in conf.nodes.iter().filter(|node| uses_device(node, device)) {
        session.report.add_line(&node.name);
    }
    Ok(())
}

fn query(session: &mut Session, args: &ParsedArgs, device: &str) -> Outcome {
    let timeout = timeout(args)?;
    let conf = configuration(session)?;
    require_device(&conf, device)?;

    // The drill's progress reports would extend the timeout of a plain request.
    let root = session.t.root.clone();
    let (sender, receiver) = std::sync::mpsc::channel();
    let drill = move || drop(sender.send(tool::request::<RunFenceDrill>(&root, &(), timeout)));
    runtime::task::detach("drill", drill)
        .map_err(|error| failed(format!("cannot start a thread: {error}")))?;

    let timed_out = |_| ExitError::new(EXIT_TIMEOUT, format!("timed out testing {device}"));
    let mut checks = receiver.recv_timeout(timeout).map_err(timed_out)?.map_err(failed)?;
    checks.retain(|check| check.device == device);

    match checks.iter().find_map(|check| Some((check.node, check.problem.as_ref()?))) {
        Some((node, problem)) => {
            let problem = base::text::escape_unprintable(problem);
            Err(failed(format!("{device} cannot fence {}: {problem}", conf.node_name(node))))
        }
        None if checks.is_empty() => Err(failed(format!("cannot test {device}, because no node uses it"))),
        None => Ok(()),
    }
}

fn history(session: &mut Session, args: &ParsedArgs, name: &str) -> Outcome {
    configuration(session)?;
    let node = Some(name).filter(|name| *name != "*");

    if args.has('c') {
        session.clear_fence_history(node).map_err(failed)?;
    }

    if !args.has('q') {
        return session.show_fence_history(node, args.has('V')).map_err(failed);
    }

    let history = session.fence_history(node).map_err(failed)?;
    session.report.out =
        history.last_success().map(|record| format!("{}\n", record.unix)).unwrap_or_default();
    Ok(())
}

fn last(session: &mut Session, _: &ParsedArgs, name: &str) -> Outcome {
    configuration(session)?;
    let history = session.fence_history(Some(name)).map_err(failed)?;

    session.report.add_line(match history.last_success() {
        Some(record) => format!("Node {name} last fenced at: {}", tool::time::ctime(record.unix)),
        None => format!("Node {name} has never been fenced"),
    });
    Ok(())
}
