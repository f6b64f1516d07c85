//! The subsystem that runs the replicator (replicator_daemon).

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::shell_command;
use clvm_engine::ReplicatedDevice;
use prometheus_client::encoding::DescriptorEncoder;
use replicator_engine::daemon::{ReplicaHost, status};
use replicator_engine::{PersistedConfig, Replicator};
use runtime::control::{ControlRequest, Failure};
use runtime::task;
use serde_json::Value;

use super::context::{NodeContext, names_of};
use super::status::{DaemonStatus, Problems};
use super::subsystem::{EnablingConfig, Subsystem};

mod host;
mod metrics;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The subsystem that runs the replicator.
pub struct Replicas;

fn as_host(context: &Arc<NodeContext>) -> Arc<dyn ReplicaHost> {
    Arc::<NodeContext>::clone(context)
}

/// The replicator, if it is running.
pub fn replicator(context: &NodeContext) -> Option<Arc<Replicator>> {
    context.replicas().replicator()
}

/// The names of the replicated devices whose backing disk is `name`.
pub fn devices_on(context: &NodeContext, name: &str) -> Vec<String> {
    let mut names = names_of(&context.registry, name);

    // A remote disk is not necessarily in the registry.
    if names.is_empty() {
        names.push(name.to_owned());
    }

    names.iter().flat_map(|name| context.replicas().devices_on(name)).collect()
}

/// The canonical names of the devices that hold the data or metadata of replicated devices.
pub fn backing_devices(context: &NodeContext) -> BTreeSet<String> {
    let paths = context.replicas().exclusive_disks();
    paths.into_iter().map(|path| attach::registered_name(&context.registry, path)).collect()
}

/// All replicated devices, for the PV scan.
pub fn replicated_devices(context: &NodeContext) -> Vec<ReplicatedDevice> {
    let config = match replicator(context) {
        Some(replicator) => replicator.persisted_config(),
        // The previous daemon's devices are about to be restored.
        None => PersistedConfig::load(&context.root).ok().flatten().unwrap_or_default(),
    };

    let describe_device = |minor: u32| {
        let skip_reason = if config.is_auto_promoted(minor) {
            Some(
                "it was promoted automatically, and is demoted when it is idle; run `drbdadm primary` first"
                    .to_owned(),
            )
        } else if config.is_primary(minor) {
            config.is_suspended(minor).then(|| {
                format!(
                    "its I/O is suspended; run `{}` to resume it",
                    shell_command!("drbdadm resume-io minor-{}", minor)
                )
            })
        } else {
            Some("it is in the secondary role and cannot be read on this node".to_owned())
        };
        ReplicatedDevice {
            name: format!("/dev/drbd{minor}"),
            backing_devices: config
                .backing_paths(minor)
                .into_iter()
                .map(|path| {
                    if remote::is_name(&path) {
                        path
                    } else {
                        attach::registered_name(&context.registry, path)
                    }
                })
                .flat_map(super::device_users::device_name_aliases)
                .collect(),
            skip_reason,
        }
    };

    config.minors().map(describe_device).collect()
}

/// Puts the replicas that are older than the cluster under its guard.
fn find_cluster_peers(node: &Weak<NodeContext>) {
    let running = || replicator(&*node.upgrade()?);

    while running().is_some_and(|replicator| !replicator.find_cluster_peers()) {
        tracing::error!("the replicator does not respond; retrying");
        std::thread::sleep(RETRY_DELAY);
    }
}

impl Subsystem for Replicas {
    fn name(&self) -> &'static str {
        "replicator"
    }

    fn configuration(&self) -> Option<EnablingConfig> {
        Some(EnablingConfig {
            description: "DRBD-compatible replicated devices",
            is_enabled_by: replicator_engine::daemon::is_configured,
            advice: "create /etc/drbd.conf".to_owned(),
        })
    }

    fn prepare(&self, context: &Arc<NodeContext>) {
        let node = Arc::downgrade(context);

        context.state::<super::membership::Membership>().subscribe_to_members(move || {
            let node = Weak::clone(&node);
            if let Err(error) = task::detach("replica-peers", move || find_cluster_peers(&node)) {
                tracing::error!(%error, "cannot put the replicas that are older than the cluster under its guard");
            }
        });
    }

    fn start(&self, context: &Arc<NodeContext>) -> anyhow::Result<()> {
        replicator_engine::daemon::start(&as_host(context))
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        replicator(context).is_some()
    }

    fn operations(&self) -> &'static [&'static str] {
        replicator_engine::daemon::OPERATIONS
    }

    fn views(&self) -> &'static [&'static str] {
        replicator_engine::daemon::READ_ONLY_OPERATIONS
    }

    fn serve_request(
        &self,
        context: &Arc<NodeContext>,
        request: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        replicator_engine::daemon::serve(&as_host(context), request)
    }

    fn status(&self, context: &NodeContext, daemon: &mut DaemonStatus, problems: &mut Problems) {
        let replicas = context.replicas();
        let resources = replicas.view();
        for failure in replicas.restore_problems(resources.as_deref().unwrap_or_default()) {
            let problem = format!("cannot restore a replicated device: {}", failure.message);
            problems.subjects.add_all(failure.devices, &problem);
            problems.failures.push(problem);
        }

        let Some(resources) = resources else {
            let problem =
                "the replicator is not responding; if this persists, run `systemctl restart plinthd`";
            return problems.missing.push(problem.into());
        };

        problems.failures.extend(resources.iter().flat_map(|resource| resource.integrity_problems()));
        problems
            .failures
            .extend(replicas.replicator().iter().flat_map(|replicator| replicator.stale_peer_problems()));

        let lines: Vec<String> = resources.iter().map(status::summary).collect();
        if !lines.is_empty() {
            daemon.sections.insert("Replicas".to_owned(), lines);
        }

        problems
            .missing
            .extend(resources.iter().filter(|resource| !resource.is_healthy()).map(status::problem));
    }

    fn metrics(&self, context: &NodeContext, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        metrics::write(&context.replicas().view().unwrap_or_default(), &mut encoder)
    }

    fn stop(&self, context: &NodeContext, limit: Duration) {
        context.replicas().stop(&context.root, limit);
    }
}
