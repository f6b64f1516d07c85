//! `plinth node`, `plinth cluster upgrade` and `plinth cluster shutdown`, and the same tasks for the REST API.

use std::ffi::OsString;

use anyhow::Result;
use base::shell_command;
use clap::Subcommand;
use pool_api::procedures::{
    LatestUpgrade, MaintenanceOptions, MaintenanceState, NewUpgrade, ShutdownOptions, SiteTask,
    UPGRADE_TIMEOUT_SECONDS, UpgradeState, UpgradeStatus,
};
use pool_catalog::api::Outcome;
use pool_setup::cluster::runner::Observer;
use pool_setup::site::Site;
use tool::Terminal;

use crate::session::{self, PROBLEM_EXIT_CODE, Session, fields, joined};

/// Take a cluster node out of service, and back
#[derive(Debug, Subcommand)]
enum NodeCommand {
    /// Move a node's pools and services away, so that you can restart it. Refused if a pool would stop or quorum would be lost
    Maintenance {
        /// The node [default: this one]
        node: Option<String>,
        /// End the maintenance
        #[arg(long)]
        end: bool,
        /// Continue even if a pool would stop or quorum would be lost
        #[arg(long, conflicts_with = "end")]
        force: bool,
        /// Run the checks without changing anything
        #[arg(long)]
        dry_run: bool,
    },
}

/// Upgrade or shut down all hosts of a cluster
#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Run a command, such as a package upgrade or a reboot, on each host in turn, while the others serve the pools
    #[command(group(clap::ArgGroup::new("action").required(true).args(["command", "resume", "cancel", "status"])))]
    #[command(
        override_usage = "plinth cluster upgrade [OPTIONS] -- <COMMAND>...\n       plinth cluster upgrade <--resume|--cancel|--status>"
    )]
    Upgrade {
        /// The command. It runs as root, without a terminal
        #[arg(last = true)]
        command: Vec<String>,
        /// How long the command, a host's return and the cluster's recovery may each take
        #[arg(long, value_name = "SECONDS", default_value_t = UPGRADE_TIMEOUT_SECONDS, conflicts_with_all = ["resume", "cancel", "status"])]
        timeout: u32,
        /// Run the checks and print the order of the hosts, without changing anything
        #[arg(long, conflicts_with_all = ["resume", "cancel", "status"])]
        dry_run: bool,
        /// Continue the unfinished upgrade. A command that has failed runs again
        #[arg(long)]
        resume: bool,
        /// End the unfinished upgrade
        #[arg(long)]
        cancel: bool,
        /// Show the latest upgrade. Exit code 3: it is unfinished
        #[arg(long)]
        status: bool,
    },
    /// Stop all pools and services, and make all nodes leave. They start again when the hosts boot, in any order
    Shutdown {
        /// Also power the nodes and the witness off
        #[arg(long)]
        power_off: bool,
        /// Continue even if a pool has a copy that is not up to date
        #[arg(long)]
        force: bool,
        /// Run the checks without changing anything
        #[arg(long)]
        dry_run: bool,
    },
}

/// Runs `plinth node`.
pub fn node(args: &[OsString]) -> i32 {
    Terminal::run("plinth node", args, |args, t| {
        session::run(args, t, |NodeCommand::Maintenance { node, end, force, dry_run }, session| {
            let task = if end {
                SiteTask::EndMaintenance(node)
            } else {
                SiteTask::BeginMaintenance(node, MaintenanceOptions { force })
            };
            run_task(session, task, dry_run)
        })
    })
}

/// Runs the subcommands of `plinth cluster` that concern pools, and passes the rest to `other_subcommands`.
pub fn cluster(args: &[OsString], other_subcommands: fn(&[OsString]) -> i32) -> i32 {
    let subcommand =
        args.iter().skip(1).find(|word| !word.as_encoded_bytes().starts_with(b"-") && *word != "help");
    if !subcommand.is_some_and(|word| word.to_str().is_some_and(ClusterCommand::has_subcommand)) {
        return other_subcommands(args);
    }

    Terminal::run("plinth cluster", args, |args, t| {
        session::run(args, t, |command, session| match command {
            ClusterCommand::Upgrade { resume: true, .. } => run_task(session, SiteTask::ResumeUpgrade, false),
            ClusterCommand::Upgrade { cancel: true, .. } => run_task(session, SiteTask::CancelUpgrade, false),
            ClusterCommand::Upgrade { status: true, .. } => run_task(session, SiteTask::ShowUpgrade, false),
            ClusterCommand::Upgrade { command, timeout, dry_run, .. } => run_task(
                session,
                SiteTask::Upgrade(NewUpgrade { command, timeout_seconds: timeout }),
                dry_run,
            ),
            ClusterCommand::Shutdown { power_off, force, dry_run } => {
                run_task(session, SiteTask::Shutdown(ShutdownOptions { power_off, force }), dry_run)
            }
        })
    })
}

pub fn run_task(session: &mut Session<'_, '_>, task: SiteTask, dry_run: bool) -> Result<()> {
    if session.client.is_remote() {
        return Err(pool_api::requires_storage_node().into());
    }

    let recorder = session.recorder.clone();
    let announce = |host: &str, step: &str| match &recorder {
        Some(recorder) => recorder.step(host, step, None),
        None => tool::output::print_stderr(format_args!("{host}: {step}\n")),
    };

    let mut task_run =
        TaskRun { site: Site::open(session.t, &announce)?, announce: &announce, session, dry_run };
    let result = task_run.run(task);

    task_run.show_warnings();
    result
}

struct TaskRun<'r, 'a, 't> {
    session: &'r mut Session<'a, 't>,
    site: Site<'r>,
    announce: &'r dyn Fn(&str, &str),
    dry_run: bool,
}

impl TaskRun<'_, '_, '_> {
    fn show_warnings(&mut self) {
        for warning in std::mem::take(&mut self.site.warnings) {
            self.session.warn(&warning);
        }
    }

    /// Every user can read a job, so its error omits the output of root's command. The upgrade's status has that.
    fn for_job(&self, error: anyhow::Error) -> anyhow::Error {
        match format!("{error:#}").split_once('\n').filter(|_| self.session.recorder.is_some()) {
            Some((summary, _)) => anyhow::anyhow!("{summary}; fix that, and resume the upgrade"),
            None => error,
        }
    }

    fn end_dry_run(&mut self, hosts: &[String], step: &str) -> Result<()> {
        for host in hosts {
            (self.announce)(host, step);
        }
        self.session.show(&Outcome::default(), |_| "The checks have passed. Nothing was changed.".to_owned())
    }

    fn run(&mut self, task: SiteTask) -> Result<()> {
        match task {
            SiteTask::BeginMaintenance(node, options) => {
                self.begin_maintenance(node.as_deref(), options.force)
            }
            SiteTask::EndMaintenance(node) => self.end_maintenance(node.as_deref()),
            SiteTask::Upgrade(new) if self.dry_run => {
                let hosts = self.site.plan_upgrade(&new)?;
                self.end_dry_run(&hosts, "run the command, and wait until the cluster is healthy")
            }
            SiteTask::Upgrade(new) => {
                let status = self.site.upgrade(&new).map_err(|error| self.for_job(error))?;
                self.session.show(&status, describe)
            }
            SiteTask::ResumeUpgrade => {
                let status = self.site.resume_upgrade().map_err(|error| self.for_job(error))?;
                self.session.show(&status, describe)
            }
            SiteTask::CancelUpgrade => {
                self.site.cancel_upgrade()?;
                self.session.show(&Outcome { changed: true }, |_| "Canceled the upgrade.".to_owned())
            }
            SiteTask::ShowUpgrade => {
                let upgrade = self.site.upgrade_status()?;
                if upgrade.as_ref().is_some_and(|upgrade| {
                    matches!(upgrade.state, UpgradeState::Running | UpgradeState::Stopped)
                }) {
                    self.session.exit_code = PROBLEM_EXIT_CODE;
                }

                self.session.show(&LatestUpgrade { upgrade }, |latest| {
                    latest.upgrade.as_ref().map_or_else(|| "There is no upgrade.".to_owned(), describe)
                })
            }
            SiteTask::Shutdown(options) => self.shut_down(&options),
        }
    }

    fn begin_maintenance(&mut self, node: Option<&str>, force: bool) -> Result<()> {
        let node = self.site.node_named(node)?;
        if self.dry_run {
            if !force {
                self.site.check_maintenance(&node)?;
            }
            return self.end_dry_run(&[node], "move its pools and services away");
        }

        self.site.begin_maintenance(&node, force)?;
        self.session.show(
            &MaintenanceState { node, maintenance: true },
            |MaintenanceState { node, .. }| {
                let end = shell_command!("plinth node maintenance {} --end", node);
                format!("{node} is in maintenance, also after a reboot. When you have finished, run `{end}`.")
            },
        )
    }

    fn end_maintenance(&mut self, node: Option<&str>) -> Result<()> {
        let node = self.site.node_named(node)?;
        if self.dry_run {
            return self.end_dry_run(&[node], "let it run pools and services again");
        }

        self.site.end_maintenance(&node)?;
        self.session.show(&MaintenanceState { node, maintenance: false }, |state| {
            format!(
                "{} is in service. `plinth status --wait` waits until its replicas have caught up.",
                state.node
            )
        })
    }

    fn shut_down(&mut self, options: &ShutdownOptions) -> Result<()> {
        let plan = self.site.plan_shutdown(options.force)?;
        self.show_warnings();

        let ending = if options.power_off { ", and power the site off" } else { "" };
        let mut question = format!("Stop all pools and services on {}{ending}?", joined(&plan.nodes));
        if !plan.connected_hosts.is_empty() {
            question = format!(
                "These hosts are logged in, and lose their disks: {}. {question}",
                joined(&plan.connected_hosts)
            );
        }

        if self.dry_run {
            match &self.session.recorder {
                Some(recorder) => recorder.question(&question),
                None if plan.connected_hosts.is_empty() => {}
                None => self
                    .session
                    .warn(&format!("these hosts are logged in: {}", joined(&plan.connected_hosts))),
            }

            if let Some(witness) = options.power_off.then(|| self.site.own_witness()).flatten() {
                (self.announce)(&witness, "power off, after the nodes have left");
            }
            self.show_warnings();

            let step =
                if options.power_off { "leave the cluster, and power off" } else { "and leave the cluster" };
            return self.end_dry_run(&plan.nodes, &format!("stop its pools and services, {step}"));
        }

        self.session.confirm(&question)?;
        self.site.shut_down(&plan, options.power_off)?;
        self.show_warnings();

        if options.power_off {
            self.site.power_off_here()?;
        }
        self.session.show(&Outcome { changed: true }, |_| match options.power_off {
            true => "The site has stopped, and is powering off. To start it, boot its hosts in any order.".to_owned(),
            false => "The site has stopped, and you can power it off. To start it, boot its hosts in any order, or run `pcs cluster start --all`.".to_owned(),
        })
    }
}

fn describe(upgrade: &UpgradeStatus) -> String {
    let state = match upgrade.state {
        UpgradeState::Running => format!("running on {}", upgrade.node),
        UpgradeState::Stopped => "stopped; run `plinth cluster upgrade` with --resume or --cancel".to_owned(),
        UpgradeState::Done => "done".to_owned(),
        UpgradeState::Canceled => "canceled".to_owned(),
    };

    let summary = fields([
        ("Upgrade", state),
        ("Started", tool::time::iso(upgrade.started)),
        ("Done", joined(&upgrade.done)),
        ("Remaining", joined(&upgrade.remaining)),
        (
            "Skipped",
            joined(upgrade.skipped.iter().map(|host| format!("{host}; run the command there yourself"))),
        ),
    ]);
    summary + upgrade.error.as_deref().unwrap_or_default()
}
