//! `plinth pool helper`: runs the commands' code for the web UI and the REST API.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Result, bail};
use ha_admin::ssh::check_host;
use pool_api::PoolClient;
use pool_api::operations::FoundPool;
use pool_api::procedures::{
    DoctorReport, Failure, HelperRequest, IntegritySettings, Node, NodeDiskState, NodeList, PoolTask, Task,
    TaskAction,
};
use pool_catalog::api::{Caller, Credential, Outcome};
use pool_catalog::{ErrorKind, Role, names};
use pool_setup::cluster::hosts::SetupHosts;
use pool_setup::cluster::runner::RunOptions;
use pool_setup::cluster::steps::Host;
use replicator_cli::integrity::IntegrityJob;
use scrub::IntegrityAction;
use serde::Serialize;
use tool::Terminal;

use super::PoolCommands;
use super::procedures::{Pool, Procedure};
use crate::alerts::AlertNodes;
use crate::image::{export, import};
use crate::recorder::Recorder;
use crate::session::{self, Session};

/// The maximum number of names from /etc/hosts that are suggested as nodes.
const SUGGESTIONS_MAX: usize = 100;

/// The first name on each line of a hosts file that has an ordinary address.
fn host_names(hosts_file: &str) -> BTreeSet<&str> {
    fn name(line: &str) -> Option<&str> {
        let mut words = line.split('#').next()?.split_whitespace();
        let ip: IpAddr = words.next()?.parse().ok()?;
        let is_ordinary = !ip.is_loopback() && !ip.is_multicast() && !ip.is_unspecified();

        words
            .next()
            .filter(|name| is_ordinary && !name.starts_with("ip6-") && names::check("node", name).is_ok())
    }

    hosts_file.lines().filter_map(name).collect()
}

impl PoolCommands<'_, '_, '_> {
    pub(super) fn run_helper(&mut self) -> Result<()> {
        let Task { action, flags, preconditions, job, job_file } =
            match serde_json::from_reader(&mut *self.session.t.input)? {
                HelperRequest::V1(name, procedure) => {
                    return self.run_procedure(Procedure::of(
                        Pool { name, run: RunOptions::default() },
                        *procedure,
                    )?);
                }
                HelperRequest::V2(task) => *task,
            };

        // The daemon has authorized the caller.
        let caller = Caller { name: job.caller.clone(), credential: Credential::Role(Role::Admin) };
        let prints_record = job_file.is_none();
        let client = PoolClient::new(&self.session.t.root, caller).expecting(preconditions);
        let client = if prints_record { client } else { client.across_restarts() };
        let recorder = Arc::new(Recorder::new(job, job_file));

        let mut output = Vec::new();
        let mut terminal = Terminal {
            input: &mut std::io::empty(),
            out: &mut output,
            is_stdout: false,
            err: &mut std::io::sink(),
            root: self.session.t.root.clone(),
            variables: self.session.t.variables.clone(),
        };
        let mut session = Session::recorded(&mut terminal, client, Arc::clone(&recorder), flags.confirm);
        let run = RunOptions { dry_run: flags.dry_run, ignore_checks: flags.ignore_checks };

        let result = PoolCommands { session: &mut session }
            .run_task(action, run)
            .and_then(|()| Ok((!run.dry_run).then(|| serde_json::from_slice(&output)).transpose()?))
            .map_err(|error| {
                error.downcast::<Failure>().unwrap_or_else(|error| session::classify(&error).into())
            });

        let job = recorder.finish(result);
        if prints_record {
            self.session.t.print(&format!("{}\n", serde_json::to_string(&job)?));
        }
        Ok(())
    }

    pub(super) fn hosts(&self) -> SetupHosts {
        SetupHosts::new(self.session.t, None, self.session.prompts())
    }

    /// The host with a name from a request.
    pub(super) fn named_host(&self, name: &str) -> Result<Host> {
        check_host(name).map_err(|error| ErrorKind::Invalid.error(error))?;
        Ok(self.hosts().host(name))
    }

    fn reply(&mut self, reply: &impl Serialize) -> Result<()> {
        Ok(self.session.t.json(reply)?)
    }

    fn run_task(&mut self, action: TaskAction, run: RunOptions) -> Result<()> {
        let alerts = || AlertNodes::new(self.session.t);

        match action {
            TaskAction::Pool(name, task) => {
                names::check_pool(&name)?;
                self.run_pool_task(Pool { name, run }, task)
            }
            TaskAction::Site(task) => crate::site::run_task(self.session, task, run.dry_run),
            TaskAction::ListNodes => self.reply(&self.list_nodes()?),
            TaskAction::InspectNode(name) => self.reply(&self.inspect_node(&name)?),
            TaskAction::Invite(new) => self.reply(&super::invitation::create(&self.session.t.root, new)?),
            TaskAction::InviteShareHosts(new) => crate::share::invite(self.session, &new.hosts),
            TaskAction::ForgetDisk(node, missing) => self.reply(&self.forget_disk(&node, &missing.disk)?),
            TaskAction::Doctor => {
                let (nodes, findings) = pool_setup::cluster::doctor_command::examine(self.session.t, false)?;
                self.reply(&DoctorReport { nodes, findings: findings.into_iter().map(Into::into).collect() })
            }
            TaskAction::FindPools => self.reply(&self.importable_pools()?),
            TaskAction::ListAlertDestinations => self.reply(&alerts()?.list()),
            TaskAction::AddWebhook(url) => self.reply(&alerts()?.add_webhook(&url)?),
            TaskAction::RemoveAlertDestination(id) => self.reply(&alerts()?.remove(&id)?),
            TaskAction::TestAlerts => self.reply(&alerts()?.test()),
        }
    }

    fn run_pool_task(&mut self, pool: Pool, task: PoolTask) -> Result<()> {
        match task {
            PoolTask::Procedure(procedure) => {
                self.check_disks_are_listed(&pool, &procedure)?;
                self.run_procedure(Procedure::of(pool, *procedure)?)
            }
            PoolTask::Import(import) => {
                self.check_listed(&pool.name, &Host::local(), &import.disks)?;
                self.import(super::import::ImportArguments::of(pool, import, self.disks_with_data()?))
            }
            PoolTask::Export => self.export(&pool.name),
            PoolTask::StartAgain => {
                self.setup(&pool).start_again()?;
                self.reply(&pool_catalog::api::Outcome { changed: true })
            }
            PoolTask::ListDisks => self.reply(&self.setup(&pool).disk_states()?),
            PoolTask::Scrub => self.change_integrity(&pool.name, IntegrityAction::Scrub),
            PoolTask::AcceptDamage => self.change_integrity(&pool.name, IntegrityAction::Accept),
            PoolTask::SetIntegrity(IntegritySettings { enabled, scrub_every_seconds }) => {
                let action = match (enabled, scrub_every_seconds) {
                    (true, seconds) => IntegrityAction::Enable(seconds.map(u64::from)),
                    (false, None) => IntegrityAction::Disable,
                    (false, Some(_)) => {
                        bail!(ErrorKind::Invalid.error("scrub_every_seconds needs checksums"))
                    }
                };
                self.change_integrity(&pool.name, action)
            }
            PoolTask::ImportVolume(new) => {
                self.reply(&import::start(&self.session.client, &pool.name, &new)?)
            }
            PoolTask::ExportVolume(name, image) => {
                let snapshot = image.snapshot.map(|snapshot| format!("@{snapshot}")).unwrap_or_default();
                let volume = format!("{}/{name}{snapshot}", pool.name);

                export::run(
                    self.session,
                    &export::ExportArguments { volume, to: image.path.into(), force: false },
                )
            }
            PoolTask::Share(name, task) => {
                crate::share::run_task(self.session, &pool.name, &name, task, pool.run.dry_run)
            }
            PoolTask::Mirror(name, task) => crate::mirror::run_task(self.session, pool.name, name, task),
        }
    }

    /// Fails where the command exits with code 3.
    fn change_integrity(&mut self, name: &str, action: IntegrityAction) -> Result<()> {
        let job = IntegrityJob { name: name.to_owned(), action, waits: action == IntegrityAction::Scrub };
        let status = self.perform_integrity_job(&job)?;

        if job.reports_problem(&status) {
            let problems = status.problems("pool", name);
            bail!(match problems.is_empty() {
                true => ErrorKind::Refused
                    .error("not every disk was scrubbed, because one is detached or disconnected"),
                false => ErrorKind::Storage.error(problems.join("\n")),
            });
        }
        self.reply(&self.session.client.integrity(name)?)
    }

    fn list_nodes(&self) -> Result<NodeList> {
        let hosts = self.hosts();
        let nodes = hosts.cluster_nodes()?;
        let member = ha_admin::files::read_conf(hosts.root())?.is_some();
        let items = hosts.inspect(&nodes).into_iter().map(|node| Node { member, ..node }).collect();

        let file = ha_admin::files::read(&hosts.root().join("/etc/hosts"))?.unwrap_or_default();
        let file = String::from_utf8_lossy(&file);
        let is_new = |name: &&str| nodes.iter().all(|node| !ha_conf::is_same_host(&node.name, name));
        let suggestions = host_names(&file).into_iter().filter(is_new).take(SUGGESTIONS_MAX);

        Ok(NodeList { items, suggestions: suggestions.map(str::to_owned).collect() })
    }

    fn inspect_node(&self, name: &str) -> Result<Node> {
        let hosts = self.hosts();
        let host = self.named_host(name)?;
        let is_same = |node: &Host| node.is_local && host.is_local || ha_conf::is_same_host(&node.name, name);
        let member =
            ha_admin::files::read_conf(hosts.root())?.is_some() && hosts.cluster_nodes()?.iter().any(is_same);

        Ok(Node { member, ..hosts.inspect(std::slice::from_ref(&host)).remove(0) })
    }

    fn forget_disk(&self, node: &str, id: &str) -> Result<Outcome> {
        let hosts = self.hosts();
        let host = self.named_host(node)?;
        let changed =
            hosts.disks(&host)?.iter().any(|disk| disk.id == id && disk.state == NodeDiskState::Missing);

        if changed {
            hosts.forget_disk(&host, id)?;
        }
        Ok(Outcome { changed })
    }

    /// This node's unused disks that are not empty.
    fn disks_with_data(&self) -> Result<Vec<String>> {
        let disks = self.hosts().disks(&Host::local())?;
        Ok(disks
            .into_iter()
            .filter(|disk| disk.state == NodeDiskState::HasData)
            .map(|disk| disk.id)
            .collect())
    }

    fn importable_pools(&self) -> Result<Vec<FoundPool>> {
        match self.disks_with_data()?.as_slice() {
            [] => Ok(Vec::new()),
            paths => self.find_pools(paths),
        }
    }
}
