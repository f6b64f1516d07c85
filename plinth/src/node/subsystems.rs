//! The list of the node's subsystems, and the operations on all of them.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use base::{Root, lock};
use clap::builder::{PossibleValue, PossibleValuesParser};
use control::{ControlRequest, Done, Failure, Operation, SetLogLevel};
use prometheus_client::registry::Registry;
use serde_json::Value;

use super::attachments::{self, Attachments};
use super::cluster::{Cluster, QuorumDisk};
use super::context::{NodeContext, NodeSettings};
use super::file_systems::FileSystems;
use super::initiator::Initiator;
use super::liveness::{self, StatusCollectors};
use super::locks::Locks;
use super::lun_state::LunStateStore;
use super::lvs::{IpvsCompatMetrics, Lvs};
use super::metrics::{gauge, written};
use super::remotes::Remotes;
use super::replicas::Replicas;
use super::services::Services;
use super::status::{DaemonStatus, EngineView, GetStatus, Problems};
use super::subsystem::Subsystem;
use super::target::Target;
use super::volumes::LogicalVolumes;
use super::web::Web;
use super::witness::Witness;

/// All subsystems in stop order: users of devices before their providers, and the cluster after everything that it protects. They
/// start in the same order, because users wait for devices that appear later.
pub static SUBSYSTEMS: &[&dyn Subsystem] = &[
    &Services,
    &Lvs,
    &IpvsCompatMetrics,
    &Attachments,
    &Target,
    &FileSystems,
    &LogicalVolumes,
    &Replicas,
    &QuorumDisk,
    &Remotes,
    &Initiator,
    &LunStateStore,
    &Locks,
    &Cluster,
    &Witness,
    &Web,
];

/// Each subsystem may take `1 / STOP_TIMEOUT_DIVISOR` of the shutdown timeout.
const STOP_TIMEOUT_DIVISOR: u32 = 3;

/// How long the status waits for a subsystem.
const STATUS_TIMEOUT: Duration = Duration::from_secs(8);

/// The values of `--engines`.
pub fn engines() -> PossibleValuesParser {
    let value =
        |part: &&dyn Subsystem| Some(PossibleValue::new(part.name()).help(part.configuration()?.about));
    SUBSYSTEMS.iter().filter_map(value).collect::<Vec<_>>().into()
}

/// Whether `op` changes nothing and reveals no secrets.
pub fn is_read_only_op(op: &str) -> bool {
    op == GetStatus::NAME || SUBSYSTEMS.iter().any(|part| part.views().contains(&op))
}

/// Whether `known` equals `op`, or is a prefix of it that ends in a dot.
fn covers(known: &str, op: &str) -> bool {
    op == known || (known.ends_with('.') && op.starts_with(known))
}

/// The subsystems of a running node.
pub struct Subsystems {
    started: Instant,
    /// The engines to run. `None` selects those that have a configuration.
    chosen: Option<Vec<String>>,
    context: Arc<NodeContext>,
    /// Held while subsystems are starting.
    starting: Mutex<()>,
    collectors: StatusCollectors,
}

/// Collects each subsystem's status, calling `step` with its name first.
fn collect_status(
    context: &NodeContext,
    mut status: DaemonStatus,
    step: &dyn Fn(&'static str),
) -> DaemonStatus {
    let (stopped, mut problems) = (context.stopped(), Problems::default());
    for part in SUBSYSTEMS {
        step(part.name());
        part.status(context, &mut status, &mut problems);
        let Some(configuration) = part.configuration() else { continue };
        let running = part.is_running(context);
        let why = stopped.iter().find(|(name, _)| *name == part.name()).map(|(_, why)| why.clone());
        let why = why.unwrap_or_else(|| format!("not configured: {}", configuration.advice));
        let why = (!running).then_some(why);
        status.engines.push(EngineView { engine: part.name().into(), running, why });
    }
    let stopped = stopped.iter().map(|(name, why)| format!("the {name} does not run: {why}"));
    status.problem_subjects = std::mem::take(&mut problems.subjects);
    status.degraded = stopped.chain(problems.into_lines()).collect();
    status
}

impl Subsystems {
    /// Starts the enabled subsystems.
    pub fn start(root: Root, settings: NodeSettings, chosen: Option<Vec<String>>) -> Result<Arc<Subsystems>> {
        let context = NodeContext::new(root, settings)
            .map_err(crate::uring_diagnosis::explain)
            .context("the node's thread cannot be started")?;
        let (starting, collectors) = Default::default();
        let parts =
            Subsystems { started: Instant::now(), chosen, context: Arc::new(context), starting, collectors };
        liveness::watch_reactor(&parts.context)?;
        SUBSYSTEMS.iter().for_each(|part| part.prepare(&parts.context));
        parts.start_enabled_subsystems(true)?;
        Ok(Arc::new(parts))
    }

    fn wants(&self, part: &dyn Subsystem) -> bool {
        match (part.configuration(), &self.chosen) {
            (None, _) => true,
            (Some(_), Some(chosen)) => chosen.iter().any(|name| name == part.name()),
            (Some(configuration), None) => (configuration.is_there)(&self.context.root),
        }
    }

    /// Starts the enabled subsystems. After the `first` start, not even a vital subsystem's failure keeps the others from
    /// starting.
    fn start_enabled_subsystems(&self, first: bool) -> Result<()> {
        let _alone = lock(&self.starting);
        for part in SUBSYSTEMS.iter().filter(|part| self.wants(**part)) {
            match part.start(&self.context) {
                Ok(()) => self.context.set_running(part.name()),
                Err(e) if first && part.is_vital() => return Err(e),
                Err(e) => {
                    tracing::error!("the {} does not run: {e:#}", part.name());
                    self.context.set_stopped(part.name(), format!("{e:#}"));
                }
            }
        }
        SUBSYSTEMS.iter().for_each(|part| part.read_files(&self.context));
        Ok(())
    }

    /// Handles SIGHUP: starts newly configured engines and rereads the files. It uses a separate thread, so that a subsequent
    /// SIGTERM does not wait for it.
    pub fn reread(self: &Arc<Self>) {
        tracing::info!("SIGHUP: reading the configuration again");
        let parts = Arc::clone(self);
        let body = move || {
            if let Err(e) = parts.start_enabled_subsystems(false) {
                tracing::error!("{e:#}");
            }
        };
        if let Err(e) = task::detach("reread", body) {
            tracing::error!("the configuration is not read again: {e}");
        }
    }

    /// Dispatches a control socket request.
    pub fn answer(&self, request: &mut ControlRequest<'_>) -> Result<Value, Failure> {
        let op = request.op;
        match SUBSYSTEMS.iter().find(|part| part.operations().iter().any(|known| covers(known, op))) {
            Some(part) => part.answer(&self.context, request),
            None if op == GetStatus::NAME => request.serve::<GetStatus>(|(), _| Ok(self.status())),
            None if op == SetLogLevel::NAME => request.serve::<SetLogLevel>(|level, _| {
                service::logging::set_debug(level.debug);
                Ok(Done {})
            }),
            None => Err(request.unknown()),
        }
    }

    /// The current status. If a subsystem does not respond, it contains only the health verdict and that subsystem's name.
    pub fn status(&self) -> DaemonStatus {
        let base = DaemonStatus {
            version: env!("CARGO_PKG_VERSION").into(),
            pid: std::process::id(),
            root: self.context.root.dir().display().to_string(),
            uptime_s: self.started.elapsed().as_secs(),
            ..DaemonStatus::default()
        };
        let (context, status) = (Arc::clone(&self.context), base.clone());
        let collected =
            self.collectors.run(STATUS_TIMEOUT, move |step| collect_status(&context, status, step));
        let mut status = collected.unwrap_or_else(|part| {
            let problem = format!(
                "the daemon's {part} part does not report its status; if that lasts, run `systemctl restart plinthd`"
            );
            DaemonStatus { degraded: vec![problem], ..base }
        });
        let mut stalled: Vec<String> = health::verdict().problems().map(ToString::to_string).collect();
        stalled.dedup();
        status.degraded.splice(..0, stalled);
        status
    }

    /// A one-line summary of the status.
    pub fn status_line(&self) -> String {
        let status = self.status();
        let running = status.engines.iter().filter(|e| e.running).map(|e| e.engine.as_str());
        let engines = running.collect::<Vec<_>>().join(" and ");
        let engines = if engines.is_empty() { "no engine is configured" } else { &engines };
        let (sessions, attached) = (status.sessions.len(), status.attachments.len());
        let degraded = match status.degraded.first() {
            Some(first) => format!("; degraded: {first}"),
            None => String::new(),
        };
        format!("{engines}; sessions: {sessions}, attached devices: {attached}{degraded}")
    }

    /// Checks that the node's reactor still responds.
    pub fn is_alive(&self, limit: Duration) -> Result<(), reactor::ReactorCallError> {
        self.context.home.ask(limit, |_| ())
    }

    /// The metrics of all subsystems.
    pub fn metrics(self: &Arc<Self>) -> Registry {
        let mut registry = Registry::default();
        let parts = Arc::downgrade(self);
        let degraded = written(move |mut encoder| {
            let count = parts.upgrade().map(|parts| parts.status().degraded.len() as i64);
            let rows = count.map(|count| (Vec::new(), count));
            liveness::metrics(&mut encoder)?;
            gauge(&mut encoder, "degraded", "Things that are not as they should be", rows)
        });
        registry.sub_registry_with_prefix("plinth").register_collector(degraded);
        // The status above is collected first, with a timeout. If a subsystem is stuck, skip these metrics, or it would block the
        // scrape that should report it.
        for part in SUBSYSTEMS {
            let parts = Arc::downgrade(self);
            let metrics = written(move |encoder| match parts.upgrade() {
                Some(parts) if !parts.collectors.is_stuck() => part.metrics(&parts.context, encoder),
                _ => Ok(()),
            });
            let own = registry.sub_registry_with_prefix(part.metrics_prefix());
            own.register_collector(metrics);
        }
        registry
    }

    /// Calls [`Subsystem::hand_over`] on every subsystem, and then runs the shutdown unmounts.
    pub fn hand_over(&self) {
        SUBSYSTEMS.iter().for_each(|part| part.hand_over(&self.context));
        let Some(attached) = attachments::attached(&self.context) else { return };
        service::host_shutdown::unmount(|| {
            // Skip attachments that are waiting for their device, because the unmount would hang.
            let disks = attached.list().into_iter().filter(|disk| !disk.waiting);
            disks.flat_map(|disk| attach::usage::places(&disk.path)).collect()
        });
    }

    /// Stops all subsystems within about `limit`. Reports each stage to `waits_for`.
    pub fn stop(&self, limit: Duration, waits_for: &dyn Fn(String)) {
        SUBSYSTEMS.iter().for_each(|part| part.quiesce(&self.context));
        for part in SUBSYSTEMS {
            waits_for(part.ending());
            part.stop(&self.context, limit / STOP_TIMEOUT_DIVISOR);
        }
        waits_for("the node's thread".into());
        self.context.home.stop();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_files_determine_which_subsystems_run() {
        let folder = world::TestDir::new();
        let configured = || {
            let is_there =
                |part: &&&dyn Subsystem| part.configuration().is_some_and(|c| (c.is_there)(folder.root()));
            SUBSYSTEMS.iter().filter(is_there).map(|part| part.name()).collect::<Vec<_>>()
        };
        let write = |path: &str| folder.put(path, "");
        assert!(configured().is_empty());
        write("/etc/iscsi/initiatorname.iscsi");
        assert_eq!(configured(), ["initiator"]);
        write("/var/lib/plinth/tgtd.0.json");
        assert_eq!(configured(), ["target", "initiator"]);
        write("/etc/cluster/cluster.conf");
        assert_eq!(configured(), ["target", "initiator", "cluster"], "it says that it needs a key");
        write("/etc/cluster/key");
        assert_eq!(
            configured(),
            ["target", "initiator", "cluster", "witness"],
            "a node is a witness for other clusters, too"
        );
    }

    #[test]
    fn each_operation_belongs_to_exactly_one_subsystem() {
        let operations: Vec<&str> = SUBSYSTEMS.iter().flat_map(|part| part.operations()).copied().collect();
        for (i, one) in operations.iter().enumerate() {
            let others = operations.iter().skip(i + 1);
            assert!(
                ![GetStatus::NAME, SetLogLevel::NAME].contains(one)
                    && others.clone().all(|other| other != one),
                "{one}"
            );
        }
        let answers = |view: &&str| operations.iter().any(|known| covers(known, view));
        let views: Vec<&str> = SUBSYSTEMS.iter().flat_map(|part| part.views()).copied().collect();
        assert!(!views.is_empty() && views.iter().all(answers), "{views:?}");
    }
}
