//! `plinth ha init`: sets up a target on two hosts, so that it survives the failure of either.
//!
//! ```text
//!   inspect each host ─▶ plan: what is missing, or a reason to refuse ─▶ steps: files and plain commands, locally and over ssh
//! ```

mod executor;
mod facts;
mod files;
mod local_daemon;
mod network;
mod plan;
pub mod pools;
mod shared_pools;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::str::FromStr;

use anyhow::anyhow;
use clap::{Args, Parser, Subcommand};
use ha_pcs::ssh::{Prompts, Ssh};
use tool::{ExitError, Terminal, arguments};

use executor::{StepAction, StepHost};
pub use local_daemon::{DaemonFacts, DaemonQueries, DeviceFacts, EngineFacts};
use plan::{HostRole, InitPlan, Step};

/// Set up highly available iSCSI targets
#[derive(Debug, Parser)]
#[command(name = "plinth ha", version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Set up a cluster of this host and a peer, with a replicated disk and a target that fails over together with its addresses.
    /// Anything that already exists is kept
    Init(Box<InitOptions>),
    /// Run one step of `plinth ha init` on behalf of another host
    #[command(hide = true)]
    Step,
}

#[derive(Clone, Debug, Default, Args)]
struct InitOptions {
    /// The peer host; root must be able to reach it over ssh
    #[arg(long, value_name = "HOST")]
    peer: String,
    /// The disk or file to replicate, on both hosts
    #[arg(long, value_name = "DEV")]
    disk: String,
    /// A service address for initiators, not yet assigned to any host; can be repeated
    #[arg(long, value_name = "IP[/PREFIX]", required = true)]
    address: Vec<ServiceAddress>,
    /// A third host that breaks ties and fences nodes; root must be able to reach it over ssh
    #[arg(long, value_name = "HOST", conflicts_with = "quorum_disk")]
    witness: Option<String>,
    /// A small shared disk to use instead of a witness; it must support persistent reservations and have this path on both hosts
    #[arg(long, value_name = "DEV")]
    quorum_disk: Option<String>,
    /// The peer's disk, if its path differs from --disk
    #[arg(long, value_name = "DEV")]
    peer_disk: Option<String>,
    /// Name of the service, its replicated resource, and the cluster if one is created
    #[arg(long, default_value = "san")]
    name: String,
    /// The target's IQN; by default, it is derived from the first address and --name
    #[arg(long)]
    iqn: Option<String>,
    /// Allow logins from this iSCSI name, address or network; can be repeated. By default, any initiator can log in
    #[arg(long, value_name = "RULE")]
    initiator: Vec<String>,
    /// Keep the existing data on this host's disk, and serve it from the target
    #[arg(long)]
    keep_data: bool,
    /// Allow overwriting existing data on the disks, except the data that --keep-data keeps
    #[arg(long)]
    overwrite: bool,
    /// Milliseconds of silence after which a node of a new cluster is declared dead; increase this if hosts pause occasionally
    #[arg(long, value_name = "MS", default_value_t = 500)]
    token: u32,
    /// The remote shell used to run commands on other hosts; the default is $PLINTH_SSH, or else ssh
    #[arg(long, value_name = "COMMAND")]
    ssh: Option<String>,
    /// Print the steps without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Whether the service is a storage pool instead of a single LUN
    #[arg(skip)]
    is_pool: bool,
    /// The node on which a pool starts if it can
    #[arg(skip)]
    preferred_node: Option<String>,
    /// With `keep_data`: the pool on the local disk is still being served.
    #[arg(skip)]
    is_served: bool,
}

/// An address of the service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceAddress {
    ip: IpAddr,
    prefix: Option<u8>,
}

impl FromStr for ServiceAddress {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<ServiceAddress, &'static str> {
        const EXPECTED: &str = "expected an address such as 10.0.0.5, 10.0.0.5/24 or fd00::5/64";
        let (ip, prefix) = text.split_once('/').map_or((text, None), |(ip, prefix)| (ip, Some(prefix)));
        let ip: IpAddr = ip.parse().map_err(|_| EXPECTED)?;
        let prefix = prefix.map(str::parse::<u8>).transpose().map_err(|_| EXPECTED)?;
        let fits = prefix.is_none_or(|bits| (1..=if ip.is_ipv4() { 32 } else { 128 }).contains(&bits));
        if fits && !ip.is_unspecified() && !ip.is_multicast() {
            Ok(ServiceAddress { ip, prefix })
        } else {
            Err(EXPECTED)
        }
    }
}

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>, daemon: &dyn DaemonQueries) -> i32 {
    let (name, result) = match arguments::<Arguments>(args, t) {
        Ok(Arguments { command: Command::Init(options) }) => match plan::check(&options) {
            Ok(()) => ("plinth ha init", init(&options, t, daemon).map_err(exit_with(1))),
            Err(e) => ("plinth ha init", Err(exit_with(2)(e))),
        },
        Ok(Arguments { command: Command::Step }) => {
            ("plinth ha step", executor::serve(t, daemon).map_err(exit_with(1)))
        }
        Err(code) => return code,
    };
    t.finish(name, result.map(|()| 0))
}

fn exit_with(code: i32) -> impl Fn(anyhow::Error) -> ExitError {
    move |e| ExitError::new(code, format!("{e:#}"))
}

/// Reaches the hosts that some options name.
struct HostAccess<'a> {
    root: base::Root,
    ssh: Ssh,
    daemon: &'a dyn DaemonQueries,
    options: &'a InitOptions,
}

impl<'a> HostAccess<'a> {
    fn new(options: &'a InitOptions, t: &Terminal<'_>, daemon: &'a dyn DaemonQueries) -> Self {
        HostAccess {
            root: t.root.clone(),
            ssh: Ssh::new(t, options.ssh.as_deref(), Prompts::Allowed),
            daemon,
            options,
        }
    }

    fn host(&self, role: HostRole) -> StepHost<'_> {
        match role {
            HostRole::Local => StepHost::Local(&self.root, self.daemon),
            HostRole::Peer => StepHost::Remote { ssh: &self.ssh, host: &self.options.peer },
            HostRole::Witness => {
                StepHost::Remote { ssh: &self.ssh, host: self.options.witness.as_deref().unwrap_or_default() }
            }
        }
    }

    /// Inspects the hosts, and plans what is missing.
    fn plan(&self) -> anyhow::Result<InitPlan> {
        let options = self.options;
        let gather = |role, disk: Option<&String>, route_to: Option<&String>, host: Option<&String>| {
            let names = [Some(&options.peer), options.witness.as_ref(), host].into_iter().flatten();
            let request = facts::FactsRequest {
                name: options.name.clone(),
                disk: disk.cloned(),
                quorum_disk: options.quorum_disk.clone().filter(|_| role != HostRole::Witness),
                route_to: route_to.cloned(),
                is_served: options.is_served && role == HostRole::Local,
                names: names.filter(|_| role != HostRole::Witness).cloned().collect(),
                addresses: options.address.iter().map(|address| address.ip).collect(),
            };
            self.host(role).gather_facts(request)
        };
        let host = facts::host();
        let local_facts = gather(HostRole::Local, Some(&options.disk), Some(&options.peer), Some(&host))?;
        let peer = gather(
            HostRole::Peer,
            Some(options.peer_disk.as_ref().unwrap_or(&options.disk)),
            None,
            Some(&host),
        )?;
        let witness =
            options.witness.as_ref().map(|_| gather(HostRole::Witness, None, None, None)).transpose()?;
        let mut key = [0; plan::KEY_BYTES];
        getrandom::fill(&mut key).map_err(|e| anyhow!("cannot generate a random cluster key: {e}"))?;
        plan::plan(options, &local_facts, &peer, witness.as_ref(), key)
    }

    fn execute(&self, plan: &InitPlan, Step { at, action }: &Step) -> anyhow::Result<()> {
        let resume_hint = "completed steps are kept; run the same command again to resume";
        self.host(*at)
            .execute(StepAction::clone(action))
            .map_err(|e| anyhow!("{}: {e:#}\n{resume_hint}", plan.name_of(*at)))
    }
}

fn init(options: &InitOptions, t: &mut Terminal<'_>, daemon: &dyn DaemonQueries) -> anyhow::Result<()> {
    let hosts = HostAccess::new(options, t, daemon);
    let plan = hosts.plan()?;
    let mut shown = Vec::new();
    for step @ Step { at, action } in &plan.steps {
        let name = plan.name_of(*at);
        if let Some(text) = action.text() {
            if !options.json {
                t.print(&format!("{name}# {text}\n"));
                let _ = t.out.flush();
            }
            shown.push(serde_json::json!({ "machine": name, "command": text }));
        }
        if !options.dry_run {
            hosts.execute(&plan, step)?;
        }
    }
    if options.json {
        let all = serde_json::json!({ "target": plan.iqn, "done": !options.dry_run, "steps": shown, "remarks": plan.closing_notes });
        return Ok(t.json(&all)?);
    }
    let first = if options.dry_run {
        Some("Nothing was changed.")
    } else {
        shown.is_empty().then_some("Everything was already set up.")
    };
    first
        .into_iter()
        .chain(plan.closing_notes.iter().map(String::as_str))
        .for_each(|text| t.print(&format!("\n{text}\n")));
    Ok(())
}
