//! `plinth lvs`: the operations that ipvsadm has no commands for.

mod names;
mod text;

use std::ffi::OsString;
use std::io::IsTerminal;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Args, Parser, Subcommand};
use lvs_core::model::Scheduling;
use lvs_engine::api::{DataPathKind, DirectorStatus, DrainRequest, DrainedServer, LoadedFilesSummary, op};
use runtime::control;
use serde_json::json;
use tool::{ExitError, LONG_REQUEST_TIMEOUT, POLL_INTERVAL, Progress, Terminal, arguments};

pub use self::text::summary;

/// The exit code when no daemon is running; see [`ExitError::exit_code_for`].
const EXIT_NO_DAEMON: i32 = 20;

/// Manage the load balancer's configuration files and real servers, and explain its scheduling; use ipvsadm to edit the table
/// manually
///
/// `plinth lvs COMMAND` is equivalent. Without one of these commands, `plinth lvs` lists logical volumes.
#[derive(Debug, Parser)]
#[command(name = "plinth balancer", version)]
struct LvsArgs {
    #[command(subcommand)]
    command: Option<LvsCommand>,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum LvsCommand {
    /// Show services, real servers and their health checks, the data path, peer directors and virtual routers
    Status,
    /// Show the status repeatedly
    Watch {
        /// Seconds between updates
        #[arg(long, short = 'n', default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=3600))]
        interval: u64,
        /// Exit after this many updates
        #[arg(long)]
        count: Option<u64>,
    },
    /// Explain which real server a client is sent to or, without a client, why this host does or does not hold a virtual router's
    /// addresses
    Explain {
        /// ADDRESS:PORT, tcp:ADDRESS:PORT, udp:ADDRESS:PORT, fwm:MARK, or the name of a vrrp_instance
        service: String,
        /// Client, as ADDRESS or ADDRESS:PORT
        #[arg(value_parser = names::endpoint)]
        client: Option<DrainedServer>,
        /// Destination that the client connects to, for a firewall mark or all-ports service
        #[arg(long, value_name = "ADDRESS:PORT")]
        to: Option<SocketAddr>,
    },
    /// Add a keepalived.conf to the configuration, or an ldirectord.cf if its name ends in .cf
    Use {
        /// Configuration file; it is used in place
        file: PathBuf,
    },
    /// Remove a file from the configuration; its services are removed when their last connections end
    Forget {
        /// Configuration file, as given to `use`
        file: PathBuf,
    },
    /// Validate configuration files without applying them; does not need the daemon
    Check {
        /// Files in keepalived.conf or ldirectord.cf format
        #[arg(required = true)]
        files: Vec<PathBuf>,
    },
    /// Reload the configuration files and apply the changes
    Reload,
    /// Stop sending new connections to a real server, and wait for its active connections to end
    Drain {
        /// Real server, as ADDRESS for all of its ports or as ADDRESS:PORT
        #[arg(value_parser = names::endpoint)]
        server: DrainedServer,
        /// Exit with status 1 after this many seconds; the server stays drained
        #[arg(long, value_name = "SECONDS", conflicts_with = "no_wait")]
        timeout: Option<u64>,
        /// Do not wait for active connections to end
        #[arg(long)]
        no_wait: bool,
    },
    /// Resume sending new connections to a drained real server
    Undrain {
        /// Real server, as given to `drain`
        #[arg(value_parser = names::endpoint)]
        server: DrainedServer,
    },
    /// Show or switch the data path; existing connections are carried over
    Path(DataPathArgs),
    /// Remove the data path and all connections that a stopped daemon left in the kernel for the next one
    Withdraw,
}

#[derive(Debug, Args)]
struct DataPathArgs {
    #[command(flatten)]
    kind: DataPathKindArgs,
    /// Attach the BPF program only to this interface; `all` selects every interface that needs it
    #[arg(long, value_name = "NAME")]
    interface: Vec<String>,
    /// Table capacity, in connections and templates
    #[arg(long, value_name = "COUNT")]
    connections: Option<u32>,
    /// When to assign a new connection to a real server
    #[arg(long, value_name = "WHEN")]
    schedule: Option<SchedulingArg>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum SchedulingArg {
    /// After its first packet has passed PREROUTING, routing and INPUT, as with ip_vs (the default)
    AfterFirewall,
    /// In the XDP or tc program: faster, but the host's firewall does not protect services
    BeforeFirewall,
}

#[derive(Debug, Args)]
#[group(multiple = false)]
struct DataPathKindArgs {
    /// Use the fastest path that works on each interface (the default)
    #[arg(long)]
    auto: bool,
    /// Forward with a BPF program in the interface's driver (XDP)
    #[arg(long)]
    xdp: bool,
    /// Forward with a BPF program at the traffic control (tc) hook
    #[arg(long)]
    tc: bool,
    /// Forward in the daemon: slow, but does not need BPF
    #[arg(long)]
    packet: bool,
    /// Forward with the kernel's ip_vs, if the kernel has it
    #[arg(long)]
    kernel: bool,
}

/// Whether a command line that starts with `lvs` continues with one of this command's subcommands.
pub fn matches_subcommand(args: &[OsString]) -> bool {
    let word = args.iter().skip(1).find(|word| *word != "--json").and_then(|word| word.to_str());
    word.is_some_and(|word| word == "help" || LvsCommand::has_subcommand(word))
}

/// Runs the command and returns its exit code.
pub fn lvs(args: &[OsString]) -> i32 {
    Terminal::run("plinth lvs", args, |args, t| match arguments::<LvsArgs>(args, t) {
        Ok(arguments) => {
            let result = run(arguments, t);
            t.finish("plinth lvs", result.map(|()| 0))
        }
        Err(code) => code,
    })
}

fn run(LvsArgs { command, json }: LvsArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let loaded: LoadedFilesSummary = match command.unwrap_or(LvsCommand::Status) {
        LvsCommand::Status => {
            let status = fetch_status(t)?;
            return show(&status, json, text::status, t);
        }
        LvsCommand::Watch { interval, count } => return watch(Duration::from_secs(interval), count, json, t),
        LvsCommand::Explain { service, client, to } => return explain(&service, client, to, json, t),
        LvsCommand::Drain { server, timeout, no_wait } => {
            tool::request::<op::Drain>(
                &t.root,
                &DrainRequest { server, is_drained: true },
                LONG_REQUEST_TIMEOUT,
            )?;

            let limit = if no_wait { None } else { Some(timeout.map_or(Duration::MAX, Duration::from_secs)) };
            return wait_for_drain(server, limit, json, t);
        }
        LvsCommand::Undrain { server } => {
            tool::request::<op::Drain>(
                &t.root,
                &DrainRequest { server, is_drained: false },
                LONG_REQUEST_TIMEOUT,
            )?;
            return show(
                &json!({ "server": server.to_string(), "drained": false }),
                json,
                |_| String::new(),
                t,
            );
        }
        LvsCommand::Path(args) => return path(args, json, t),
        LvsCommand::Withdraw => return withdraw(json, t),
        LvsCommand::Use { file } => {
            tool::request::<op::AddFile>(&t.root, &absolute_path(&file)?, LONG_REQUEST_TIMEOUT)?
        }
        LvsCommand::Forget { file } => {
            tool::request::<op::RemoveFile>(&t.root, &absolute_path(&file)?, LONG_REQUEST_TIMEOUT)?
        }
        LvsCommand::Reload => tool::request::<op::Reload>(&t.root, &(), LONG_REQUEST_TIMEOUT)?,
        LvsCommand::Check { files } => {
            lvs_engine::check(&files.iter().map(|file| absolute_path(file)).collect::<Result<Vec<_>, _>>()?)
                .map_err(|error| ExitError::new(1, error.to_string()))?
        }
    };

    if !json {
        for notice in loaded.notices.iter() {
            t.print_stderr(&format!("{notice}\n"));
        }
    }

    show(&loaded, json, text::loaded, t)
}

pub(crate) fn absolute_path(file: &Path) -> Result<String, ExitError> {
    let path = std::path::absolute(file).map_err(|e| format!("{}: {e}", file.display()))?;
    path.into_os_string()
        .into_string()
        .map_err(|_| format!("path {} is not valid UTF-8", file.display()).into())
}

fn fetch_status(t: &Terminal<'_>) -> Result<DirectorStatus, control::CallError> {
    crate::chunked_reply::request_chunked::<op::Status, _>(&t.root, &(), |status| &mut status.services)
}

fn show<T: serde::Serialize>(
    value: &T,
    json: bool,
    text: fn(&T) -> String,
    t: &mut Terminal<'_>,
) -> Result<(), ExitError> {
    if json {
        t.json(value)?;
    } else {
        t.print(&text(value));
    }
    Ok(())
}

/// Prints the status repeatedly. With `json`, each status is one line.
fn watch(interval: Duration, count: Option<u64>, json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let clear = if std::io::stdout().is_terminal() { "\x1b[H\x1b[2J" } else { "" };
    for round in 0..count.unwrap_or(u64::MAX) {
        std::thread::sleep(if round == 0 { Duration::ZERO } else { interval });
        let status = fetch_status(t)?;
        let shown = if json {
            serde_json::to_string(&status)?
        } else {
            format!("{clear}{}\n{}", tool::time::iso(tool::time::now()), text::status(&status))
        };

        t.print(&format!("{shown}\n"));
        if t.out.flush().is_err() || tool::output::is_stdout_closed() {
            break;
        }
    }

    Ok(())
}

fn explain(
    name: &str,
    client: Option<DrainedServer>,
    to: Option<SocketAddr>,
    json: bool,
    t: &mut Terminal<'_>,
) -> Result<(), ExitError> {
    let status = fetch_status(t)?;
    match (client, status.routers.iter().find(|router| router.name == name)) {
        (None, Some(router)) => show(router, json, text::format_instance_explanation, t),
        (None, None) => {
            let key = names::service(name, &status, None)?;
            Err(ExitError::new(2, format!("{key} is a service: specify a client address as well")))
        }
        (Some(client), _) => {
            let explanation = control::ControlClient::connect_read_only(&t.root)?.request::<op::Explain>(
                &names::explain_request(name, client, to, &status)?,
                LONG_REQUEST_TIMEOUT,
            )?;
            show(&explanation, json, text::explanation, t)
        }
    }
}

/// Waits until the server has no active connections or `limit` has passed. If `limit` is `None`, reports the current count without
/// waiting.
fn wait_for_drain(
    server: DrainedServer,
    limit: Option<Duration>,
    json: bool,
    t: &mut Terminal<'_>,
) -> Result<(), ExitError> {
    let began = Instant::now();
    let progress = Progress::steps("connections ended", json);
    let mut peak = 0;

    let active = loop {
        let status = fetch_status(t)?;
        if !status.drains.contains(&server) {
            return Err(format!("{server} was undrained while waiting for its connections to end").into());
        }

        let servers = status.services.iter().flat_map(|service| &service.servers).map(|server| &server.view);
        let active: u64 =
            servers.filter(|v| server.covers(v.server.address)).map(|v| u64::from(v.active)).sum();
        peak = peak.max(active);
        progress.of(peak);
        progress.at(peak - active);

        if active == 0 || limit.is_none_or(|limit| began.elapsed() >= limit) {
            break active;
        }

        std::thread::sleep(POLL_INTERVAL);
    };

    progress.done();
    if json {
        t.json(&json!({ "server": server.to_string(), "drained": true, "active": active }))?;
    }

    let summary = format!("{server} accepts no new connections; active connections: {active}");
    if active > 0 && limit.is_some() {
        return Err(format!("timed out: {summary}; the server stays drained").into());
    }

    if !json {
        t.print(&format!("{summary}\n"));
    }
    Ok(())
}

fn withdraw(json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    match control::ControlClient::connect(&t.root).map_err(ExitError::from) {
        Ok(_) => {
            return Err("cannot withdraw while plinthd is running: use `ipvsadm -C` and \
                `plinth lvs forget FILE` to empty its table"
                .into());
        }
        Err(error) if error.code != EXIT_NO_DAEMON => return Err(error),
        Err(_) => {}
    }

    let withdrawn = lvs_engine::withdraw(&t.root).map_err(|error| ExitError::new(1, error.to_string()))?;
    let text = if withdrawn { "Removed the data path.\n" } else { "No data path to remove.\n" };
    if json {
        return Ok(t.json(&json!({ "withdrawn": withdrawn }))?);
    }

    t.print(text);
    Ok(())
}

fn path(args: DataPathArgs, json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let DataPathKindArgs { auto, xdp, tc, packet, kernel } = args.kind;
    let kinds = [
        (auto, DataPathKind::Auto),
        (xdp, DataPathKind::Xdp),
        (tc, DataPathKind::Tc),
        (packet, DataPathKind::Packet),
        (kernel, DataPathKind::Kernel),
    ];

    let kind = kinds.into_iter().find_map(|(is_chosen, kind)| is_chosen.then_some(kind));
    let mut status = fetch_status(t)?;

    if kind.is_some() || args.connections.is_some() || args.schedule.is_some() || !args.interface.is_empty() {
        let mut settings = status.settings;
        settings.kind = kind.unwrap_or(settings.kind);
        settings.connections = args.connections.unwrap_or(settings.connections);

        settings.scheduling = match args.schedule {
            Some(SchedulingArg::AfterFirewall) => Scheduling::AfterFirewall,
            Some(SchedulingArg::BeforeFirewall) => Scheduling::BeforeFirewall,
            None => settings.scheduling,
        };

        match args.interface.as_slice() {
            [] => {}
            [name] if name == "all" => settings.interfaces.clear(),
            _ => settings.interfaces = args.interface,
        }

        tool::request::<op::SetPath>(&t.root, &settings, LONG_REQUEST_TIMEOUT)?;
        status = fetch_status(t)?;
    }

    if json {
        return Ok(t.json(&json!({ "settings": status.settings, "path": status.path }))?);
    }

    t.print(&text::path(&status));
    Ok(())
}
