//! `crm_resource`: Pacemaker's low-level tool for resources, on top of the operations of `pcs` and `crm`.

use std::time::Duration;

use base::shell_command;
use ha_conf::draft::{Draft, Element, is_clone};
use ha_conf::rm::{Role, duration_ms, is_default};
use tool::getopt::{LongOption, OptionSpec};
use tool::{ExitError, ParsedArgs, Terminal};

use crate::arguments::{assign_meta, assign_parameters, lifetime, meta, parameters, value_of};
use crate::cib::{self, EXIT_NO_SUCH_OBJECT, EXIT_UNIMPLEMENTED, EXIT_USAGE, document};
use crate::error::{Result, refuse};
use crate::live_cluster::{DEFAULT_WAIT_TIMEOUT, active_locations};
use crate::moves::MoveRequest;
use crate::session::{CommonOptions, MessagePrefixes, Session};

const USAGE: &str = "Usage: crm_resource [COMMAND] [-r RESOURCE] [OPTION...]

Query, change, move and clean up cluster resources.

Commands:
  -L, --list                    List the resources and their states (the default)
  -l, --list-raw                List the IDs of all primitives
  -W, --locate                  Show the nodes on which the resource runs
  -q, --query-xml               Show the resource's configuration as CIB XML (also -w, --query-xml-raw)
  -g, --get-parameter=NAME      Show a parameter
  -p, --set-parameter=NAME      Set a parameter to the value of -v
  -d, --delete-parameter=NAME   Delete a parameter
  -C, --cleanup                 Clear failures and probe again (also -R, --refresh)
  -M, --move                    Add a constraint that moves the resource to --node, or away from its node
  -B, --ban                     Add a constraint that keeps the resource off --node, or off its node
  -U, --clear                   Remove the constraints of --move and --ban
      --restart                 Restart the resource and those that depend on it
      --wait                    Wait until the cluster has no actions left
      --list-standards, --list-ocf-providers, --list-agents=STANDARD[:PROVIDER], --list-ocf-alternatives=AGENT

Options:
  -r, --resource=ID             The resource
  -N, --node=NAME               The node
  -v, --parameter-value=VALUE   The value for --set-parameter
  -m, --meta                    Use a meta attribute instead of a parameter
  -z, --utilization             Use a utilization attribute; these are never set
  -u, --lifetime=DURATION       How long the constraint lasts, such as PT30M
      --promoted                Move, ban or clear only the promoted role (also --master)
  -e, --expired                 Clear only expired constraints
  -T, --timeout=DURATION        The limit for --wait and --restart
  -f, --force                   Change a meta attribute on the resource itself, even if it is in a clone
  -Q, --quiet                   Print only values and node names
";

const MESSAGE_PREFIXES: MessagePrefixes =
    MessagePrefixes { error: "crm_resource: ", warning: "WARNING: ", plain: "" };

/// The codes of the options that have no letter.
const RESTART: char = '1';
const WAIT: char = '2';
const STANDARDS: char = '3';
const PROVIDERS: char = '4';
const AGENTS: char = '5';
const ALTERNATIVES: char = '6';
const PROMOTED: char = 'P';

const OPTIONS: OptionSpec = OptionSpec {
    short: "LlWqwg:p:d:CRMBUr:N:H:v:mzu:eT:fQh",
    long: &[
        LongOption::flag("list", 'L'),
        LongOption::flag("list-raw", 'l'),
        LongOption::flag("locate", 'W'),
        LongOption::flag("query-xml", 'q'),
        LongOption::flag("query-xml-raw", 'w'),
        LongOption::value("get-parameter", 'g'),
        LongOption::value("set-parameter", 'p'),
        LongOption::value("delete-parameter", 'd'),
        LongOption::flag("cleanup", 'C'),
        LongOption::flag("refresh", 'R'),
        LongOption::flag("move", 'M'),
        LongOption::flag("migrate", 'M'),
        LongOption::flag("ban", 'B'),
        LongOption::flag("clear", 'U'),
        LongOption::flag("un-move", 'U'),
        LongOption::flag("un-migrate", 'U'),
        LongOption::flag("restart", RESTART),
        LongOption::flag("wait", WAIT),
        LongOption::flag("list-standards", STANDARDS),
        LongOption::flag("list-ocf-providers", PROVIDERS),
        LongOption::value("list-agents", AGENTS),
        LongOption::value("list-ocf-alternatives", ALTERNATIVES),
        LongOption::value("resource", 'r'),
        LongOption::value("node", 'N'),
        LongOption::value("host", 'N'),
        LongOption::value("host-uname", 'H'),
        LongOption::value("parameter-value", 'v'),
        LongOption::flag("meta", 'm'),
        LongOption::flag("utilization", 'z'),
        LongOption::value("lifetime", 'u'),
        LongOption::flag("promoted", PROMOTED),
        LongOption::flag("master", PROMOTED),
        LongOption::flag("expired", 'e'),
        LongOption::value("timeout", 'T'),
        LongOption::flag("force", 'f'),
        LongOption::flag("quiet", 'Q'),
        LongOption::flag("help", 'h'),
        LongOption::flag("version", '$'),
    ],
    exact_only: &[],
};

struct Command {
    /// The options that select the command.
    codes: &'static [char],
    /// The other options that it accepts, apart from `--quiet` and `--force`.
    accepts: &'static str,
    needs_resource: bool,
    run: fn(&mut Session, &Request) -> Result,
}

const LIST: Command = Command { codes: &['L'], accepts: "r", needs_resource: false, run: list };
const COMMANDS: &[Command] = &[
    LIST,
    Command { codes: &['l'], accepts: "", needs_resource: false, run: list_raw },
    Command { codes: &['W'], accepts: "r", needs_resource: true, run: locate },
    Command { codes: &['q', 'w'], accepts: "r", needs_resource: true, run: query_xml },
    Command { codes: &['g'], accepts: "rmz", needs_resource: true, run: get_parameter },
    Command { codes: &['p'], accepts: "rmzv", needs_resource: true, run: change_parameter },
    Command { codes: &['d'], accepts: "rmz", needs_resource: true, run: change_parameter },
    Command { codes: &['C', 'R'], accepts: "rNH", needs_resource: false, run: cleanup },
    Command { codes: &['M', 'B'], accepts: "rNHuP", needs_resource: true, run: move_or_ban },
    Command { codes: &['U'], accepts: "rNHeP", needs_resource: false, run: clear },
    Command { codes: &[RESTART], accepts: "rT", needs_resource: true, run: restart },
    Command { codes: &[WAIT], accepts: "T", needs_resource: false, run: wait },
];

struct Request<'a> {
    args: &'a ParsedArgs,
    /// The configuration at the start of the command.
    conf: Draft,
    /// The resource's ID without an instance number. Empty if none was given.
    id: &'a str,
}

impl Request<'_> {
    fn optional_id(&self) -> Option<&str> {
        Some(self.id).filter(|id| !id.is_empty())
    }

    fn node(&self) -> Option<&str> {
        self.args.option('N').or(self.args.option('H'))
    }

    fn timeout(&self) -> Result<Duration> {
        let Some(text) = self.args.option('T') else { return Ok(DEFAULT_WAIT_TIMEOUT) };
        let ms = duration_ms(text)
            .ok_or_else(|| format!("invalid timeout '{text}': expected a duration such as 90s"))?;
        Ok(if ms == 0 { DEFAULT_WAIT_TIMEOUT } else { Duration::from_millis(ms.min(u32::MAX.into())) })
    }
}

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let Some(args) = ParsedArgs::read(args, &OPTIONS, t) else { return EXIT_USAGE };
    if cib::print_help_or_version(&args, USAGE, t) {
        return 0;
    }

    let result = match list_agents(&args, t) {
        Some(all) if all.is_empty() => Err(ExitError::new(EXIT_NO_SUCH_OBJECT, "No agents found")),
        Some(all) => {
            t.print(&(all.join("\n") + "\n"));
            Ok(0)
        }
        None => prepare(&args, t).map(|(command, request)| {
            let mut session = Session::new(t, CommonOptions::default(), MESSAGE_PREFIXES);
            let result = (command.run)(&mut session, &request);
            session.finish(&result, USAGE)
        }),
    };

    t.finish("crm_resource", result)
}

/// The output of a command that needs no cluster, or `None` for any other command.
fn list_agents(args: &ParsedArgs, t: &Terminal<'_>) -> Option<Vec<String>> {
    let [(code, value)] = &args.options[..] else { return None };
    Some(match (*code, value.split_once(':')) {
        (STANDARDS, _) => ha_engine::agents::standards().iter().map(|name| (*name).to_owned()).collect(),
        (PROVIDERS, _) => ha_engine::agents::providers(&t.root),
        (AGENTS, Some((standard, provider))) => ha_engine::agents::list(&t.root, standard, Some(provider)),
        (AGENTS, None) => ha_engine::agents::list(&t.root, value, None),
        (ALTERNATIVES, _) => {
            let has_agent =
                |provider: &String| ha_engine::agents::list(&t.root, "ocf", Some(provider)).contains(value);
            ha_engine::agents::providers(&t.root).into_iter().filter(has_agent).collect()
        }
        _ => return None,
    })
}

/// Checks the command line, and looks up the resource.
fn prepare<'a>(args: &'a ParsedArgs, t: &Terminal<'_>) -> Result<(&'static Command, Request<'a>), ExitError> {
    let selected = COMMANDS.iter().find_map(|c| Some((c, *c.codes.iter().find(|code| args.has(**code))?)));
    let (command, code) = selected.unwrap_or((&LIST, 'L'));
    let is_accepted =
        |option: char| option == code || "Qf".contains(option) || command.accepts.contains(option);
    let name =
        |code: char| OPTIONS.long.iter().find(|option| option.code == code).map_or("", |option| option.name);

    let usage = |reason: String| Err(ExitError::new(EXIT_USAGE, reason));
    if let Some((other, _)) = args.options.iter().find(|(option, _)| !is_accepted(*option)) {
        return usage(format!("--{} cannot be used with --{}", name(*other), name(code)));
    }
    if let Some(operand) = args.operands.first() {
        return usage(format!("unexpected argument '{operand}'"));
    }

    let id = args.option('r').unwrap_or_default();
    if id.is_empty() && (command.needs_resource || args.has('r') || code == 'U' && !args.has('e')) {
        return usage("Must supply a resource id with -r".into());
    }
    if code == 'p' && args.option('v').is_none_or(str::is_empty) {
        return usage("You need to supply a value with the -v option".into());
    }
    if code == 'p' && args.has('z') {
        return Err(ExitError::new(EXIT_UNIMPLEMENTED, "utilization attributes are not supported"));
    }

    cib::reject_cib_file(t)?;
    let conf = cib::fetch_configuration(t)?;
    let is_instance =
        |(name, number): &(&str, &str)| number.parse::<u32>().is_ok() && conf.enclosing_clone(name).is_some();
    let id = id.split_once(':').filter(is_instance).map_or(id, |(name, _)| name);
    if !id.is_empty() && conf.resource(id).is_none() && !conf.has_rgmanager_service(id) {
        return Err(ExitError::new(
            EXIT_NO_SUCH_OBJECT,
            format!("Resource '{}' not found", base::text::escape_unprintable(id)),
        ));
    }

    Ok((command, Request { args, conf, id }))
}

fn list(session: &mut Session, request: &Request) -> Result {
    session.report.add_line("Full List of Resources:");
    session.show_resources(request.optional_id(), true)
}

fn list_raw(session: &mut Session, _: &Request) -> Result {
    let rm = session.live_snapshot()?.rm;
    for resource in &rm.resources {
        match rm.services[resource.service].clone {
            Some(clone) => {
                for number in 0..clone.max {
                    session.report.add_line(format!("{}:{number}", resource.name));
                }
            }
            None => session.report.add_line(&resource.name),
        }
    }

    Ok(())
}

fn locate(session: &mut Session, request: &Request) -> Result {
    let snapshot = session.live_snapshot()?;
    let id = request.id;
    let is_quiet = request.args.has('Q');
    let locations = active_locations(&snapshot.rm, &snapshot.status, id);
    if locations.is_empty() && !is_quiet {
        session.report.add_message(format!("resource {id} is NOT running"));
    }

    for (node, role) in locations {
        let role = if role == Role::Promoted { " Promoted" } else { "" };
        session.report.add_line(if is_quiet {
            node.into()
        } else {
            format!("resource {id} is running on: {node}{role}")
        });
    }

    Ok(())
}

fn not_configurable(id: &str) -> String {
    format!("'{id}' is not a primitive, group or clone")
}

fn query_xml(session: &mut Session, request: &Request) -> Result {
    let resource = request.conf.resource(request.id).ok_or_else(|| not_configurable(request.id))?;
    session.show_resources(Some(request.id), true)?;
    session.report.add_line("Resource XML:");
    session.report.out += &document::format(&document::resource(resource), 0, true);
    Ok(())
}

fn get_parameter(session: &mut Session, request: &Request) -> Result {
    let Request { args, conf, id } = request;
    let name = args.option('g').unwrap_or_default();
    let own = |resource: &Element| value_of(&meta(resource), name).map(str::to_owned);

    let value = if args.has('z') {
        None
    } else if args.has('m') {
        let default = || conf.rm().get(name).filter(|_| is_default(name)).map(str::to_owned);
        conf.path_to_resource(id).into_iter().rev().find_map(own).or_else(default)
    } else {
        // Read the configuration again, because an outline would make every parameter look unset.
        let conf = Draft::open(&session.text()?).map_err(|problem| problem.to_string())?;
        value_of(&parameters(conf.resource(id).ok_or_else(|| not_configurable(id))?), name).map(str::to_owned)
    };

    match value {
        Some(value) => session.report.add_line(value),
        // Like Pacemaker 2.1.5, exit with 0.
        None => session.report.add_message(format!("Attribute '{name}' not found for '{id}'")),
    }
    Ok(())
}

fn change_parameter(session: &mut Session, request: &Request) -> Result {
    let Request { args, id, .. } = *request;
    if args.has('z') {
        return Ok(());
    }

    let name = args.option('p').or(args.option('d')).unwrap_or_default();
    let pairs = vec![(name.to_owned(), args.option('v').unwrap_or_default().to_owned())];
    session.run_command(&|attempt| {
        let resource = attempt.resource(id, not_configurable(id))?;
        if args.has('m') {
            let is_own = args.has('f') || resource.get(name).is_some();
            let owner = attempt
                .conf
                .parent(id)
                .filter(|parent| is_clone(parent) && !is_own)
                .map_or(id, Element::id)
                .to_owned();

            if owner != id && !args.has('Q') {
                attempt
                    .report
                    .add_line(format!("Performing update of '{name}' on '{owner}', the parent of '{id}'"));
            }

            assign_meta(attempt.conf.resource_mut(&owner)?, &pairs)
        } else if resource.tag() == "primitive" {
            assign_parameters(attempt.conf.resource_mut(id)?, &pairs)
        } else {
            refuse(format!(
                "'{id}' has no parameters because it is not a primitive; use --meta for a meta attribute"
            ))
        }
    })
}

fn cleanup(session: &mut Session, request: &Request) -> Result {
    session.cleanup(request.optional_id(), request.node())
}

/// The request for `id`. Constraints apply to whole clones, and agents name only their own primitive.
fn move_request<'a>(request: &'a Request, id: &'a str) -> Result<MoveRequest<'a>> {
    Ok(MoveRequest {
        id: request.conf.enclosing_clone(id).map_or(id, Element::id),
        node: request.node(),
        promoted: request.args.has(PROMOTED),
        lifetime: request.args.option('u').map(lifetime).transpose()?,
    })
}

fn move_or_ban(session: &mut Session, request: &Request) -> Result {
    let target = move_request(request, request.id)?;
    session.run_command(&|attempt| {
        if request.args.has('M') && target.node.is_some() {
            return attempt.prefer(target);
        }

        let (constraint, node) = attempt.ban(target)?;
        let id = target.id;

        if !request.args.has('Q') {
            attempt.report.warn(format!(
                "the constraint '{constraint}' keeps {id} off {node}, even if no other node is left; remove it with \
                 `{}`", shell_command!("crm_resource --clear -r {}", id)));
        }
        Ok(())
    })
}

fn clear(session: &mut Session, request: &Request) -> Result {
    let constrained = || {
        request
            .conf
            .constraints()
            .into_iter()
            .filter_map(|(_, c)| c.get("expires").and(c.get("rsc")))
            .collect()
    };

    let ids: Vec<&str> = request.optional_id().map_or_else(constrained, |id| vec![id]);
    session.run_command(&|attempt| {
        for id in &ids {
            for removed in attempt.clear(move_request(request, id)?, request.args.has('e'))? {
                if !request.args.has('Q') {
                    attempt.report.add_line(format!("Removing constraint: {removed}"));
                }
            }
        }
        Ok(())
    })
}

fn restart(session: &mut Session, request: &Request) -> Result {
    session.options.wait = Some(request.timeout()?);
    session.restart(request.id)
}

fn wait(session: &mut Session, request: &Request) -> Result {
    let version = session.cluster()?.map_or(request.conf.version(), |cluster| cluster.config_version);
    session.wait_until_settled(version, request.timeout()?).map(drop)
}
