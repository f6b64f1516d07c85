//! The cluster's services (ha_runner). They are handed over to other nodes before any other subsystem stops, because resource
//! agents need those subsystems.

mod disk_wait;
mod metrics;
mod resource_devices;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use attach::api::{Attach, AttachRequest};
use ha_conf::draft::Draft;
use ha_engine::agents::{Agents, BuiltInAgent};
use ha_engine::cluster::operations::NOT_JOINED;
use ha_engine::locks::ClusterError;
use ha_engine::services::{ConfChangeCheck, Runner, RunnerCell, operations};
use ha_services::manager::api;
use prometheus_client::encoding::DescriptorEncoder;
use runtime::control::{self, ControlRequest, Failure};
use runtime::service::notify;
use serde_json::Value;

use super::context::NodeContext;
use super::running::attachments::aliases;
use super::status::{DaemonStatus, Problems};
use super::subsystem::Subsystem;

/// The timeout extension that is repeatedly requested from systemd while services stop.
const STOP_TIMEOUT_EXTENSION: Duration = Duration::from_secs(60);

/// The subsystem that runs the service manager.
pub struct Services;

/// The agents that are built into this daemon.
fn built_in(context: &Arc<NodeContext>) -> Vec<Arc<dyn BuiltInAgent>> {
    let mut agents = super::ha_target::built_in(context);
    agents.push(super::lvs::agent(context));
    agents.extend(super::pools::manager(context).map(|pools| pools as _));
    agents
}

fn runner(context: &NodeContext) -> Option<Arc<Runner>> {
    context.state::<RunnerCell>().get().cloned()
}

/// Notices for LUNs whose resources run on this node while their target defers all logins.
fn deferred_logins(context: &Arc<NodeContext>) -> Vec<String> {
    let target = context.state::<super::running::target::RunningTarget>().handle();
    if target.is_none_or(|target| target.service_targets().is_empty()) {
        return Vec::new();
    }

    let units = super::lun_state::ledger_store(context).report().into_iter().flat_map(|report| report.units);
    units
        .filter_map(|unit| {
            Some(format!("{} is not accepting logins on this node: {}", unit.name, unit.wait_reason?))
        })
        .collect()
}

impl Subsystem for Services {
    fn name(&self) -> &'static str {
        "services"
    }

    fn start(&self, context: &Arc<NodeContext>) -> anyhow::Result<()> {
        let state = context.state::<RunnerCell>();
        if state.get().is_none() && super::running::cluster::is_configured(&context.root) {
            let weak = Arc::downgrade(context);

            // A probe would find a mount that has not been resumed yet to be failed.
            let cluster = Box::new(move || {
                let context = weak
                    .upgrade()
                    .filter(|context| super::running::restart::resumption(context).is_none())?;
                super::running::cluster::engine(&context).ok()
            });
            let root = context.root.clone();

            let agents = Agents::new(&context.root, clvm_engine::daemon::VOLUME_AGENT, built_in(context))
                .with_attacher(move |name, limit| {
                    let request = AttachRequest { name: name.to_owned(), ..AttachRequest::default() };
                    tool::request::<Attach>(&root, &request, limit)
                        .map(drop)
                        .map_err(|error| error.to_string())
                })
                .with_start_delay(disk_wait::pending_disk_check(context))
                .with_outcome_review(resource_devices::review(context));

            let weak = Arc::downgrade(context);
            let check: ConfChangeCheck = Arc::new(move |old, new| {
                let is_own_volume = |pool: &str, device: &str| {
                    weak.upgrade().is_some_and(|context| pool_engine::is_own_volume(&*context, pool, device))
                };

                super::ha_target::check(old, new)?;
                Ok(pool_engine::check_conf_change(old, new, &is_own_volume)?)
            });

            let runner =
                Runner::start(&context.root, cluster, agents, check, resource_devices::disk_reach(context))?;
            state.get_or_init(|| runner);
        }

        Ok(())
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        runner(context).is_some_and(|runner| runner.is_running())
    }

    fn operations(&self) -> &'static [&'static str] {
        &[operations::PREFIX]
    }

    fn views(&self) -> &'static [&'static str] {
        operations::READ_ONLY
    }

    fn serve_request(
        &self,
        context: &Arc<NodeContext>,
        request: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        let not_joined = || Failure::new(NOT_JOINED, ClusterError::NotJoined);

        // The guard resets the host unless it gets an answer.
        let is_from_guard = request.op == <operations::StopLun as control::Operation>::NAME;
        let runner = runner(context)
            .filter(|_| {
                is_from_guard
                    || super::running::cluster::membership_status(context)
                        != super::running::cluster::MembershipStatus::Out
            })
            .ok_or_else(not_joined)?;

        runner.handle_request(request, || deferred_logins(context))
    }

    fn status(&self, context: &NodeContext, status: &mut DaemonStatus, problems: &mut Problems) {
        let Some(runner) = runner(context) else { return };
        problems
            .failures
            .extend(runner.problem().map(|reason| format!("the service manager is not running: {reason}")));

        let Some(api::ManagerStatus {
            services,
            notices,
            problems: failed,
            problem_devices,
            nodes,
            settled,
            ..
        }) = runner.quick_status()
        else {
            return;
        };

        for (problem, devices) in &problem_devices {
            let names = devices.iter().flat_map(|device| aliases(context, device));
            for name in names {
                problems.subjects.add(&name, problem);
            }
        }

        problems.failures.extend(failed);
        problems.missing.extend(notices);

        if !settled && !services.is_empty() {
            status.pending.push("services are starting or stopping".into());
        }

        let conf = runner.configuration().ok().and_then(|text| Draft::open(&text).ok());
        for node in nodes
            .iter()
            .filter(|node| conf.as_ref().is_some_and(|conf| conf.is_node_in_mode(&node.name, "standby")))
        {
            let end = base::shell_command!("plinth node maintenance {} --end", node.name);
            let line = format!("{} runs no pools or services until you run `{end}`", node.name);
            status.sections.entry("Maintenance".into()).or_default().push(line);
        }

        for service in services {
            let owners = if service.owners.is_empty() {
                String::new()
            } else {
                format!(" on {}", service.owners.join(", "))
            };

            let line = format!("{} {}{owners}", service.name, service.state.as_str());
            status.sections.entry("Services".into()).or_default().push(line);
        }
    }

    fn metrics_prefix(&self) -> &'static str {
        "plinth_service"
    }

    fn metrics(&self, context: &NodeContext, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let status = runner(context).and_then(|runner| runner.quick_status());
        status.map_or(Ok(()), |status| metrics::encode(&status, &mut encoder))
    }

    fn hand_over(&self, context: &NodeContext) {
        let Some(runner) = runner(context) else { return };
        runner.hand_over(|services| {
            notify::status(&format!("stopping {}", services.join(", ")));
            notify::extend(STOP_TIMEOUT_EXTENSION);
        });
    }

    fn stop(&self, _: &NodeContext, _: Duration) {}
}
