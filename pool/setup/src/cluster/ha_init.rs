//! `plinth ha init`: sets up a target on two hosts, so that it survives the failure of either.
use std::collections::BTreeSet;
use std::ffi::OsString;

use anyhow::{Result, bail, ensure};
use base::shell_command;
use clap::{Parser, Subcommand};
use ha_admin::ssh::Prompts;
use ha_conf::draft::Element;
use ha_conf::rm::Resource;
use tool::{ExitError, Terminal, arguments};

use crate::cluster::hosts::SetupHosts;
use crate::cluster::quoting::is_safe;
use crate::cluster::replicated::{self, Advice, LocalData, ReplicatedSpec, ServicePlan, Workload};
use crate::cluster::runner::{RunOptions, Runner};
use crate::cluster::service::{POOL_AGENT, ServiceAddress, ServiceSpec, primitive};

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
}

#[derive(Clone, Debug, Parser)]
pub(crate) struct InitOptions {
    /// The peer host; see `plinth cluster invite`
    #[arg(long, value_name = "HOST")]
    peer: String,
    /// The disk or file to replicate, on both hosts
    #[arg(long, value_name = "DEV")]
    disk: String,
    /// A service address for initiators, not yet assigned to any host; can be repeated
    #[arg(long, value_name = "IP[/PREFIX]", required = true)]
    address: Vec<ServiceAddress>,
    /// A third host that breaks ties and fences nodes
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
    /// Allow logins from this iSCSI name, address or network; can be repeated. ALL admits everyone
    #[arg(long, value_name = "RULE", required = true)]
    initiator: Vec<String>,
    /// Keep the existing data on this host's disk, and serve it from the target
    #[arg(long)]
    keep_data: bool,
    /// Erase existing data on the disks, except the data that --keep-data keeps
    #[arg(long)]
    overwrite: bool,
    /// Do not detect corrupt blocks; checksums take 0.1% of the disk's size in /var/lib/plinth
    #[arg(long)]
    no_checksums: bool,
    /// Milliseconds of silence after which a node of a new cluster is declared dead; increase this if hosts pause occasionally
    #[arg(long, value_name = "MS", default_value_t = 500)]
    token: u32,
    /// The remote shell used to run commands on other hosts; the default is $PLINTH_SSH, or else ssh
    #[arg(long, value_name = "COMMAND")]
    ssh: Option<String>,
    #[command(flatten)]
    run: RunOptions,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The words in the parameters called `key`.
fn values<'a>(resources: &'a [Resource], key: &str) -> BTreeSet<&'a str> {
    let parameters = resources.iter().flat_map(|resource| &resource.parameters);
    parameters.filter(|(name, _)| name == key).flat_map(|(_, value)| value.split_whitespace()).collect()
}

impl Workload for InitOptions {
    fn resources(&self, service: &ServiceSpec, device: &str) -> Vec<Element> {
        let iqn = service.iqn();
        let target = [
            ("iqn", iqn.as_str()),
            ("portals", &service.portals()),
            ("allowed_initiators", &self.initiator.join(" ")),
        ];
        let unit = [("target_iqn", iqn.as_str()), ("lun", "1"), ("path", device)];

        vec![
            primitive(&self.name, "target", "iSCSITarget", &target, "2s"),
            primitive(&self.name, "lun1", "iSCSILogicalUnit", &unit, "2s"),
        ]
    }

    fn check_existing(&self, name: &str, resources: &[Resource]) -> Result<()> {
        ensure!(
            resources.iter().all(|resource| resource.agent != POOL_AGENT),
            "the cluster already has another kind of service called {name}; choose a different name"
        );

        // A target without rules admits everyone.
        let mut existing = values(resources, "allowed_initiators");
        existing.extend(existing.is_empty().then_some("ALL"));
        ensure!(
            existing == self.initiator.iter().map(String::as_str).collect(),
            "service {name} already exists with different access rules; give {}, or change them with `{}`",
            Vec::from_iter(existing.iter().map(|rule| format!("--initiator {rule}"))).join(" "),
            shell_command!(
                "pcs resource update {}-target allowed_initiators={}",
                name,
                self.initiator.join(" ")
            )
        );

        Ok(())
    }

    fn needs_checksums(&self) -> bool {
        !self.no_checksums
    }

    fn exposes_unwritten_blocks(&self) -> bool {
        true
    }

    fn advice(&self) -> Advice {
        Advice {
            rename: "use --name",
            local_data: "use --keep-data to serve it, or --overwrite to discard it",
            peer_data: "omit --keep-data",
        }
    }
}

impl InitOptions {
    pub(crate) fn spec(&self) -> Result<ReplicatedSpec> {
        let is_rule = |rule: &str| {
            let is_name =
                ["iqn.", "eui.", "naa."].iter().any(|kind| rule.starts_with(kind)) && is_safe(rule, ".-:");
            is_name || target_config::acl::is_address_rule(rule)
        };
        if let Some(rule) = self.initiator.iter().find(|rule| !is_rule(rule)) {
            bail!(
                "invalid --initiator {rule}: expected an iSCSI name, an address, a network such as 10.0.0.0/24, or ALL"
            );
        }

        let InitOptions {
            peer,
            disk,
            address,
            witness,
            quorum_disk,
            peer_disk,
            name,
            iqn,
            overwrite,
            token,
            ..
        } = self.clone();
        let spec = ReplicatedSpec {
            more_disks: Vec::new(),
            service: ServiceSpec { name, iqn, addresses: address, preferred_node: None },
            peer,
            disk,
            peer_disk,
            replaces_peer_disk: false,
            witness,
            quorum_disk,
            token_ms: token,
            data: if self.keep_data { LocalData::Keep } else { LocalData::Discard },
            overwrite,
        };
        spec.check().map(|()| spec)
    }

    pub(crate) fn closing_notes(&self, service: &ServiceSpec, planned: &ServicePlan) -> Vec<String> {
        let has_accounts = planned.existing.as_ref().is_some_and(|resources| {
            ["incoming_username", "incoming_accounts"].iter().any(|key| !values(resources, key).is_empty())
        });
        let has_access_control = has_accounts || !self.initiator.iter().any(|rule| rule == "ALL");
        let access =
            if has_access_control { "Allowed initiators can log in" } else { "Any initiator can log in" };
        let first = self.address.first().map(|address| address.ip.to_string()).unwrap_or_default();

        let usage = format!(
            "The target is {}. {access}:\n    {}\nFailover works \
             only after the initial sync has finished; see `plinth replica status`.",
            service.iqn(),
            shell_command!(
                "iscsiadm -m discovery -t st -p {} && iscsiadm -m node -T {} --login",
                first,
                service.iqn()
            )
        );
        std::iter::once(usage).chain(planned.fencing_warning()).collect()
    }
}

/// Runs `plinth ha` and returns its exit code.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth ha", args, |args, t| {
        let options = match arguments::<Arguments>(args, t) {
            Ok(Arguments { command: Command::Init(options) }) => options,
            Err(code) => return code,
        };

        let spec = options.spec().map_err(exit_with(2));
        let result = spec.and_then(|spec| init(&options, &spec, t).map_err(exit_with(1)));
        t.finish("plinth ha init", result.map(|()| 0))
    })
}

fn exit_with(code: i32) -> impl Fn(anyhow::Error) -> ExitError {
    move |e| ExitError::new(code, format!("{e:#}"))
}

fn init(options: &InitOptions, spec: &ReplicatedSpec, t: &mut Terminal<'_>) -> Result<()> {
    let mut runner = Runner::new(SetupHosts::new(t, options.ssh.as_deref(), Prompts::Allowed), options.run);
    let planned = replicated::prepare(&mut runner, spec, options)?;
    for warning in &runner.warnings {
        t.print_stderr(&format!("Warning: {warning}\n"));
    }

    runner.apply_with(&planned.plan, &mut |_, step| {
        if !options.json {
            t.print(&format!("{step}\n"));
            let _ = t.out.flush();
        }
    })?;

    let notes = options.closing_notes(&spec.service, &planned);
    if options.json {
        let all = serde_json::json!({ "target": spec.service.iqn(), "done": !options.run.dry_run, "steps": runner.steps, "remarks": notes });
        return Ok(t.json(&all)?);
    }

    let summary = if options.run.dry_run {
        Some("Nothing was changed.")
    } else {
        runner.steps.is_empty().then_some("Everything was already set up.")
    };
    // The first note is about logging in.
    let notes = notes.iter().skip(options.run.dry_run.into());

    for text in summary.into_iter().chain(notes.map(String::as_str)) {
        t.print(&format!("\n{text}\n"));
    }
    Ok(())
}
