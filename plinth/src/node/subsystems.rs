//! The list of the node's subsystems, and the operations on all of them.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use base::{Root, lock};
use clap::builder::{PossibleValue, PossibleValuesParser};
use ha_engine::cluster::operations::JoinCluster;
use linux::disks;
use pool_cli::diagnostics;
use prometheus_client::registry::Registry;
use runtime::control::{ControlRequest, Done, Failure, Operation, Reload, ReloadReport, SetLogLevel};
use runtime::task::{self, Worker};
use runtime::{health, service};
use serde_json::Value;

use super::admin::Admin;
use super::attachments::Attachments;
use super::cluster::{Cluster, QuorumDisk};
use super::context::{NodeContext, NodeSettings};
use super::disk_health::DiskHealth;
use super::file_systems::FileSystems;
use super::initiator::Initiator;
use super::liveness::{self, StatusCollectors};
use super::locks::Locks;
use super::lun_state::LunStateStore;
use super::lvs::{IpvsCompatMetrics, Lvs};
use super::metrics::{fn_collector, gauge};
use super::pools::Pools;
use super::remotes::Remotes;
use super::replicas::Replicas;
use super::restart::Restart;
use super::running::attachments;
use super::services::Services;
use super::state::ReplicatedState;
use super::status::{DaemonStatus, EngineView, GetStatus, Problems};
use super::subsystem::Subsystem;
use super::target::Target;
use super::upgrade::Upgrade;
use super::volumes::LogicalVolumes;
use super::web::Web;
use super::witness::Witness;

/// All subsystems, in stop order. The users of a device stop before its provider, and the cluster stops after everything that it
/// protects. The subsystems also start in this order, which works because a user waits for a device that has not appeared yet.
pub static SUBSYSTEMS: &[&dyn Subsystem] = &[
    &Services,
    &Lvs,
    &IpvsCompatMetrics,
    &DiskHealth,
    &Attachments,
    &Pools,
    &Target,
    &FileSystems,
    &LogicalVolumes,
    &Replicas,
    &QuorumDisk,
    &Remotes,
    &Initiator,
    &LunStateStore,
    &ReplicatedState,
    &Locks,
    &Cluster,
    &Restart,
    &Witness,
    &Admin,
    &Upgrade,
    &Web,
];

/// Each subsystem may take `1 / STOP_TIMEOUT_DIVISOR` of the shutdown timeout.
const STOP_TIMEOUT_DIVISOR: u32 = 3;
const START_RETRY_DELAY_MIN: Duration = Duration::from_secs(2);
const START_RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// How long the status waits for a subsystem.
const STATUS_TIMEOUT: Duration = Duration::from_secs(8);

/// The values of `--engines`.
pub fn engines() -> PossibleValuesParser {
    let value = |subsystem: &&dyn Subsystem| {
        Some(PossibleValue::new(subsystem.name()).help(subsystem.configuration()?.description))
    };
    SUBSYSTEMS.iter().filter_map(value).collect::<Vec<_>>().into()
}

/// Whether `op` changes nothing and reveals no secrets.
pub fn is_read_only_op(op: &str) -> bool {
    op == GetStatus::NAME || SUBSYSTEMS.iter().any(|subsystem| subsystem.views().contains(&op))
}

/// Whether `pattern` matches `op`, either exactly or, if `pattern` ends in a dot, as a prefix.
fn covers(pattern: &str, op: &str) -> bool {
    op == pattern || (pattern.ends_with('.') && op.starts_with(pattern))
}

/// The event that starts the enabled subsystems.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StartTrigger {
    /// The daemon is starting. It exits if a required subsystem fails.
    Startup,
    /// The daemon received SIGHUP or `plinth reload`.
    Reload,
    /// The node has joined its cluster on request. Running subsystems do not reread their files, because a join must not apply
    /// unrelated edits, such as those to targets.conf.
    ClusterJoin,
    /// A start has failed earlier. Only those subsystems are affected.
    Retry,
}

/// The subsystems of a running node.
pub struct Subsystems {
    started: Instant,
    /// The engines to run. `None` selects those that have a configuration.
    selected_engines: Option<Vec<String>>,
    context: Arc<NodeContext>,
    /// The subsystems whose last start has failed. The lock is held while subsystems are starting.
    starting: Mutex<Vec<&'static str>>,
    collectors: StatusCollectors,
    _reactor_ping: Worker,
}

/// Collects each subsystem's status, calling `step` with its name first.
fn collect_status(
    context: &NodeContext,
    mut status: DaemonStatus,
    step: &dyn Fn(&'static str),
) -> DaemonStatus {
    let stopped = context.stopped();
    let mut problems = Problems::default();

    for subsystem in SUBSYSTEMS {
        step(subsystem.name());
        subsystem.status(context, &mut status, &mut problems);

        let Some(configuration) = subsystem.configuration() else { continue };
        let running = subsystem.is_running(context);
        let reason =
            stopped.iter().find(|(name, _)| *name == subsystem.name()).map(|(_, reason)| reason.clone());
        let unused = !running && reason.is_none();
        let reason = reason.unwrap_or_else(|| format!("not configured: {}", configuration.advice));
        let reason = (!running).then_some(reason);

        status.engines.push(EngineView {
            engine: subsystem.name().into(),
            running,
            unused,
            down_reason: reason,
        });
    }

    let stopped =
        stopped.iter().map(|(name, reason)| format!("the {name} subsystem is not running: {reason}"));
    status.problem_subjects = std::mem::take(&mut problems.subjects);
    status.degraded = stopped.chain(problems.into_lines()).collect();
    status
}

impl Subsystems {
    /// Starts the enabled subsystems.
    pub fn start(
        root: Root,
        settings: NodeSettings,
        selected_engines: Option<Vec<String>>,
    ) -> Result<Arc<Subsystems>> {
        attach::mark_inherited_as_waiting(&root).context("cannot take over the existing attachments")?;

        // Removing the package deletes the rules.
        if let Err(error) = disks::Bindings::load(&root)
            .map_err(Into::into)
            .and_then(|bindings| bindings.write_host_rules(&root))
        {
            tracing::error!(%error, "cannot keep the host's lvm2 and multipathd off the backing disks");
        }

        let context = NodeContext::new(root, settings)
            .map_err(tool::uring_diagnosis::explain)
            .context("cannot start the node's main I/O thread")?;
        let context = Arc::new(context);
        let (starting, collectors) = Default::default();
        let subsystems = Subsystems {
            started: Instant::now(),
            selected_engines,
            _reactor_ping: context.reactor.watch("the daemon's main I/O thread")?,
            context,
            starting,
            collectors,
        };
        for subsystem in SUBSYSTEMS.iter() {
            subsystem.prepare(&subsystems.context);
        }
        subsystems.start_enabled_subsystems(StartTrigger::Startup)?;
        Ok(Arc::new(subsystems))
    }

    fn should_run(&self, subsystem: &dyn Subsystem) -> bool {
        match (subsystem.configuration(), &self.selected_engines) {
            (None, _) => true,
            (Some(_), Some(selected_engines)) => selected_engines.iter().any(|name| name == subsystem.name()),
            (Some(configuration), None) => (configuration.is_enabled_by)(&self.context.root),
        }
    }

    /// Starts the enabled subsystems. If a required subsystem fails at startup, returns its error. Any other failure is
    /// recorded, and the remaining subsystems still start.
    fn start_enabled_subsystems(&self, trigger: StartTrigger) -> Result<ReloadReport> {
        let mut failed = lock(&self.starting);
        let failed_before = std::mem::take(&mut *failed);
        let affected = SUBSYSTEMS
            .iter()
            .filter(|subsystem| trigger != StartTrigger::Retry || failed_before.contains(&subsystem.name()));

        let mut report = ReloadReport::default();
        let file_readers: Vec<_> = affected
            .clone()
            .filter(|subsystem| trigger != StartTrigger::ClusterJoin || !subsystem.is_running(&self.context))
            .collect();

        for subsystem in affected {
            if !self.should_run(*subsystem) {
                self.context.clear_stopped(subsystem.name());
                continue;
            }

            match subsystem.start(&self.context) {
                Ok(()) => self.context.clear_stopped(subsystem.name()),
                Err(e) if trigger == StartTrigger::Startup && subsystem.is_required() => return Err(e),
                Err(e) => {
                    tracing::error!(subsystem = subsystem.name(), error = %format_args!("{e:#}"), "cannot start subsystem");
                    self.context.set_stopped(subsystem.name(), format!("{e:#}"));
                    failed.push(subsystem.name());
                    report.errors.push(format!("{}: cannot start: {e:#}", subsystem.name()));
                }
            }
        }

        for subsystem in file_readers {
            let Err(error) = subsystem.read_files(&self.context) else { continue };
            let message = format!("{error:#}");

            for line in message.lines() {
                tracing::error!(subsystem = subsystem.name(), error = %line, "cannot apply the configuration");
            }
            report.errors.push(format!("{}: {message}", subsystem.name()));
        }

        Ok(report)
    }

    /// The context that the subsystems share.
    pub fn context(&self) -> &Arc<NodeContext> {
        &self.context
    }

    /// Stops a subsystem and starts it again. A failure is reported and retried like any other failed start.
    pub fn restart(&self, subsystem: &dyn Subsystem, limit: Duration) -> Result<()> {
        let mut failed = lock(&self.starting);
        subsystem.stop(&self.context, limit);
        failed.push(subsystem.name());
        drop(failed);

        self.start_enabled_subsystems(StartTrigger::Retry).map(drop)
    }

    /// Retries failed starts with backoff, until the result is dropped.
    pub fn retry_failed_starts(self: &Arc<Self>) -> std::io::Result<Worker> {
        let subsystems = Arc::downgrade(self);

        Worker::start("start-retries", move |stop| {
            let mut delay = START_RETRY_DELAY_MIN;
            while !stop.wait(delay)
                && let Some(subsystems) = subsystems.upgrade()
            {
                delay = match subsystems.start_enabled_subsystems(StartTrigger::Retry) {
                    Ok(report) if report.errors.is_empty() => START_RETRY_DELAY_MIN,
                    _ => (delay * 2).min(START_RETRY_DELAY_MAX),
                };
            }
        })
    }

    /// Handles SIGHUP: starts newly configured engines and rereads the files. It uses a separate thread, so that a subsequent
    /// SIGTERM does not wait for it.
    pub fn reload_configuration(self: &Arc<Self>) {
        tracing::info!("received SIGHUP; reloading the configuration");
        let subsystems = Arc::clone(self);
        let body = move || {
            if let Err(e) = subsystems.start_enabled_subsystems(StartTrigger::Reload) {
                tracing::error!("{e:#}");
            }
        };

        if let Err(e) = task::detach("reload", body) {
            tracing::error!(error = %e, "cannot reload the configuration");
        }
    }

    /// Dispatches a control socket request.
    pub fn serve_request(&self, request: &mut ControlRequest<'_>) -> Result<Value, Failure> {
        let op = request.op;
        match SUBSYSTEMS
            .iter()
            .find(|subsystem| subsystem.operations().iter().any(|pattern| covers(pattern, op)))
        {
            Some(subsystem) if op == JoinCluster::NAME => {
                let reply = subsystem.serve_request(&self.context, request)?;

                // cluster.conf may be newer than the daemon. Start what it enables before replying, so that the client's next
                // command finds those subsystems running.
                if let Err(e) = self.start_enabled_subsystems(StartTrigger::ClusterJoin) {
                    tracing::error!("{e:#}");
                }
                Ok(reply)
            }
            Some(subsystem) => subsystem.serve_request(&self.context, request),
            None if op == GetStatus::NAME => request.serve::<GetStatus>(|(), _| Ok(self.status())),
            None if op == Reload::NAME => request.serve::<Reload>(|(), _| {
                tracing::info!("reloading the configuration on request");
                let report = self.start_enabled_subsystems(StartTrigger::Reload);
                report.map_err(|error| Failure::new(Failure::OTHER, format!("{error:#}")))
            }),
            None if op == SetLogLevel::NAME => request.serve::<SetLogLevel>(|level, _| {
                service::logging::set_debug(level.debug);
                Ok(Done {})
            }),
            None => Err(request.unknown()),
        }
    }

    /// The current status. If a subsystem does not respond, the result contains only the health verdict and the name of that
    /// subsystem.
    pub fn status(&self) -> DaemonStatus {
        let base = DaemonStatus {
            version: env!("CARGO_PKG_VERSION").into(),
            pid: std::process::id(),
            root: self.context.root.dir().display().to_string(),
            uptime_s: self.started.elapsed().as_secs(),
            ..DaemonStatus::default()
        };

        let context = Arc::clone(&self.context);
        let status = base.clone();
        let collected =
            self.collectors.run(STATUS_TIMEOUT, move |step| collect_status(&context, status, step));
        let mut status = collected.unwrap_or_else(|subsystem| {
            let problem = format!(
                "the {subsystem} subsystem is not reporting its status; if this persists, run `systemctl restart plinthd`"
            );
            DaemonStatus { degraded: vec![problem], ..base }
        });

        status.add_probe_problems(&health::verdict());
        status.degraded.extend(self.context.state::<diagnostics::alerts::AlertFailures>().list());

        // Problems quote configuration files, and reach alerts and view-only users.
        for problem in &mut status.degraded {
            *problem = base::url::without_passwords(problem).into_owned();
        }
        status
    }

    /// Sends alerts until the result is dropped.
    pub fn start_alerts(self: &Arc<Self>) -> std::io::Result<task::Worker> {
        let subsystems = Arc::downgrade(self);
        diagnostics::alerts::start(self.context.root.clone(), self.context.state(), move || {
            Some(subsystems.upgrade()?.status().degraded)
        })
    }

    /// A one-line summary of the status.
    pub fn status_line(&self) -> String {
        let status = self.status();
        let running = status.engines.iter().filter(|e| e.running).map(|e| e.engine.as_str());
        let engines = running.collect::<Vec<_>>().join(" and ");
        let engines = if engines.is_empty() { "no engine is configured" } else { &engines };
        let sessions = status.sessions.len();
        let attached = status.attachments.len();

        let degraded = match status.degraded.first() {
            Some(first) => format!("; degraded: {first}"),
            None => String::new(),
        };

        format!("{engines}; sessions: {sessions}, attached devices: {attached}{degraded}")
    }

    /// Checks that the node's reactor still responds.
    pub fn ping_reactor(&self, limit: Duration) -> Result<(), reactor::ReactorCallError> {
        self.context.reactor.call(limit, |_| ())
    }

    /// The metrics of all subsystems.
    pub fn metrics(self: &Arc<Self>) -> Registry {
        let mut registry = Registry::default();
        let subsystems = Arc::downgrade(self);
        let degraded = fn_collector(move |mut encoder| {
            let count = subsystems.upgrade().map(|subsystems| subsystems.status().degraded.len() as i64);
            let rows = count.map(|count| (Vec::new(), count));
            liveness::metrics(&mut encoder)?;
            gauge(&mut encoder, "degraded", "Number of current problems on this node", rows)
        });

        registry.sub_registry_with_prefix("plinth").register_collector(degraded);

        // The collector above runs first, and requests the status with a timeout. If that request timed out, skip the subsystems'
        // metrics, because the stuck subsystem would block the scrape that should report it.
        for subsystem in SUBSYSTEMS {
            let subsystems = Arc::downgrade(self);
            let metrics = fn_collector(move |encoder| match subsystems.upgrade() {
                Some(subsystems) if !subsystems.collectors.has_timed_out() => {
                    subsystem.metrics(&subsystems.context, encoder)
                }
                _ => Ok(()),
            });

            let sub_registry = registry.sub_registry_with_prefix(subsystem.metrics_prefix());
            sub_registry.register_collector(metrics);
        }

        registry
    }

    /// Calls [`Subsystem::hand_over`] on every subsystem, and then unmounts the attached devices if the host is shutting down.
    pub fn hand_over(&self) {
        for subsystem in SUBSYSTEMS.iter() {
            subsystem.hand_over(&self.context);
        }

        let Some(manager) = attachments::manager(&self.context) else { return };
        service::host_shutdown::unmount(|| {
            // Skip attachments that are waiting for their device, because the unmount would hang.
            let disks = manager.list().into_iter().filter(|disk| !disk.waiting);
            disks.flat_map(|disk| attach::usage::mount_points(&disk.path)).collect()
        });
    }

    /// Stops all subsystems within about `limit`. Reports each stage to `report_stage`.
    pub fn stop(&self, limit: Duration, report_stage: &dyn Fn(String)) {
        for subsystem in SUBSYSTEMS.iter() {
            subsystem.quiesce(&self.context);
        }

        for subsystem in SUBSYSTEMS {
            report_stage(subsystem.shutdown_stage());
            subsystem.stop(&self.context, limit / STOP_TIMEOUT_DIVISOR);
        }

        report_stage("the node's main I/O thread".into());
        self.context.reactor.stop();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_files_determine_which_subsystems_run() {
        let dir = world::TestDir::new();
        let configured = || {
            let is_enabled = |subsystem: &&&dyn Subsystem| {
                subsystem.configuration().is_some_and(|c| (c.is_enabled_by)(dir.root()))
            };
            SUBSYSTEMS.iter().filter(is_enabled).map(|subsystem| subsystem.name()).collect::<Vec<_>>()
        };

        let write = |path: &str| dir.write_file(path, "");
        assert!(configured().is_empty());

        write("/etc/iscsi/initiatorname.iscsi");
        assert_eq!(configured(), ["initiator"]);

        write("/var/lib/plinth/tgtd.0.json");
        assert_eq!(configured(), ["target", "initiator"]);

        write("/etc/cluster/cluster.conf");
        assert_eq!(
            configured(),
            ["target", "initiator", "cluster"],
            "the cluster engine is enabled without a key, so that it can report the missing key"
        );

        write("/etc/cluster/key");
        assert_eq!(
            configured(),
            ["target", "initiator", "cluster", "witness"],
            "a node is a witness for other clusters, too"
        );
    }

    #[test]
    fn each_operation_belongs_to_exactly_one_subsystem() {
        let operations: Vec<&str> =
            SUBSYSTEMS.iter().flat_map(|subsystem| subsystem.operations()).copied().collect();
        for (i, one) in operations.iter().enumerate() {
            let others = operations.iter().skip(i + 1);
            assert!(
                ![GetStatus::NAME, SetLogLevel::NAME].contains(one)
                    && others.clone().all(|other| other != one),
                "{one}"
            );
        }

        let is_handled = |view: &&str| operations.iter().any(|pattern| covers(pattern, view));
        let views: Vec<&str> = SUBSYSTEMS.iter().flat_map(|subsystem| subsystem.views()).copied().collect();
        assert!(!views.is_empty() && views.iter().all(is_handled), "{views:?}");
    }
}
