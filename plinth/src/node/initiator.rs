//! Connects the iSCSI initiator (initiator/engine/src/manager) to the node's other subsystems.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context as _;
use attach::Attachment;
use base::{NodeIncarnation, Root};
use block::Registry;
use initiator_engine::HeldPath;
use initiator_engine::api::{InitiatorError, InitiatorErrorKind, PathView, SessionView};
use initiator_engine::local::operations::{ListDisks, ListSessions};
pub use initiator_engine::manager::RunningInitiator;
use initiator_engine::manager::{
    AttachmentFailure, DetachError, DiskAttachments, INITIATOR_NAME_FILE, NodeResources, NodeServices,
    configuration_advice, degraded,
};
use prometheus_client::encoding::DescriptorEncoder;
use runtime::control::{ControlRequest, Failure, Operation};
use serde_json::Value;

use super::context::{NodeContext, names_of};
use super::membership::Membership;
use super::metrics::{Labels, counter, gauge};
use super::running::attachments::{self, AttachmentManager};
use super::running::target::RunningTarget;
use super::status::{DaemonStatus, Problems, SessionSummary};
use super::subsystem::{EnablingConfig, Subsystem};

/// The subsystem that runs the initiator.
pub struct Initiator;

impl Subsystem for Initiator {
    fn name(&self) -> &'static str {
        "initiator"
    }

    fn configuration(&self) -> Option<EnablingConfig> {
        let is_enabled_by = |root: &Root| root.join(INITIATOR_NAME_FILE).exists();
        Some(EnablingConfig {
            description: "The iSCSI initiator",
            is_enabled_by,
            advice: configuration_advice(),
        })
    }

    fn is_required(&self) -> bool {
        true
    }

    fn start(&self, context: &Arc<NodeContext>) -> anyhow::Result<()> {
        if self.is_running(context) {
            return Ok(());
        }

        let manager = attachments::manager(context)
            .context("the attachments subsystem must start before the initiator")?;
        let services = Services {
            context: Arc::downgrade(context),
            registry: Arc::clone(&context.registry),
            membership: context.state(),
            target: context.state(),
            mounts: context.state(),
        };

        context.state::<RunningInitiator>().start(NodeResources {
            root: context.root.clone(),
            reactor: context.reactor.clone(),
            registry: Arc::clone(&context.registry),
            services: Arc::new(services),
            attachments: Box::new(Attachments(manager)),
        })
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        context.state::<RunningInitiator>().engine().is_ok()
    }

    fn read_files(&self, context: &NodeContext) -> anyhow::Result<()> {
        context.state::<RunningInitiator>().relogin_sessions(&context.root, true);

        Ok(())
    }

    fn operations(&self) -> &'static [&'static str] {
        &["iscsi."]
    }

    fn views(&self) -> &'static [&'static str] {
        &[ListSessions::NAME, ListDisks::NAME]
    }

    fn serve_request(
        &self,
        context: &Arc<NodeContext>,
        request: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        context.state::<RunningInitiator>().serve(request)
    }

    fn status(&self, context: &NodeContext, status: &mut DaemonStatus, problems: &mut Problems) {
        let running = context.state::<RunningInitiator>();

        // Check this first, so that a login that ends in between appears as a session or as a problem.
        if running.is_first_login_pending() {
            status.pending.push("automatic iSCSI logins are in progress".into());
        }

        let (sessions, disks) = running.views();
        for (device, problem) in degraded(&sessions, &disks) {
            problems.subjects.add_all(device, &problem);
            problems.failures.push(problem);
        }
        problems.failures.extend(running.open_iscsi_problems(&context.root, &sessions));
        problems.missing.extend(running.problems());
        status.sessions = sessions.iter().map(summarize_session).collect();
        status.disks = disks;
    }

    fn metrics(&self, context: &NodeContext, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let (sessions, disks) = context.state::<RunningInitiator>().views();
        let up = sessions.iter().map(|s| {
            let SessionSummary { target, portal, sid, .. } = summarize_session(s);
            let labels = vec![("target", target), ("portal", portal), ("session", sid.to_string())];
            (labels, i64::from(s.is_logged_in()))
        });

        gauge(&mut encoder, "initiator_session_up", "Whether a session is logged in", up)?;
        let paths =
            || disks.iter().flat_map(|d| d.paths.iter().map(|p| (path_metric_labels(&d.device, p), p)));
        let up = paths().map(|(labels, p)| (labels, i64::from(p.is_usable())));

        gauge(&mut encoder, "initiator_path_up", "Whether a path to a disk is usable", up)?;
        let completed = paths().map(|(labels, p)| (labels, p.done));
        counter(&mut encoder, "initiator_path_commands", "Commands completed on a path", completed)?;

        let failed = paths().map(|(labels, p)| (labels, p.failed));
        let help = "Commands that failed on a path and were retried";
        counter(&mut encoder, "initiator_path_failures", help, failed)
    }

    fn quiesce(&self, context: &NodeContext) {
        context.state::<RunningInitiator>().stop_automatic_logins();
    }

    fn shutdown_stage(&self) -> String {
        "the initiator's sessions".into()
    }

    fn stop(&self, context: &NodeContext, limit: Duration) {
        context.state::<RunningInitiator>().stop(limit);
    }
}

struct Services {
    context: Weak<NodeContext>,
    registry: Arc<Registry>,
    membership: Arc<Membership>,
    target: Arc<RunningTarget>,
    mounts: Arc<gfs2_engine::MountManager>,
}

impl NodeServices for Services {
    fn incarnation(&self) -> Result<Option<NodeIncarnation>, InitiatorError> {
        self.membership.for_session()
    }

    fn check_path(&self, path: &HeldPath) -> Result<(), InitiatorError> {
        let Some(context) = self.context.upgrade() else { return Ok(()) };

        super::fence_coverage::check_path(&context, path)
            .map_err(|error| InitiatorError { kind: InitiatorErrorKind::Other, message: error.to_string() })
    }

    fn report_fenced(&self, incarnation: &NodeIncarnation) {
        self.membership.refused(incarnation);
    }

    fn disk_added(&self, device: &str) {
        self.target.on_device_added(&names_of(&self.registry, device));
    }

    fn user_of(&self, device: &str) -> Option<String> {
        let names = names_of(&self.registry, device);
        self.target.users(&names).into_iter().chain(self.mounts.users(&names)).next()
    }
}

struct Attachments(Arc<AttachmentManager>);

impl DiskAttachments for Attachments {
    fn list(&self) -> Vec<Attachment> {
        self.0.list()
    }

    fn attach(&self, device: &str) -> Result<Attachment, AttachmentFailure> {
        Ok(self.0.ensure_attached(device)?)
    }

    fn resume(&self, device: &str) -> Option<Attachment> {
        self.0.on_device_added(device)
    }

    fn in_use(&self, device: &str) -> Option<String> {
        self.0.describe_usage(device)
    }

    fn flush(&self, attachments: &[Attachment], timeout: Duration) -> Vec<String> {
        self.0.flush(attachments, timeout)
    }

    fn detach(&self, device: &str, force: bool) -> Result<(), DetachError> {
        match self.0.detach(device, force) {
            Ok(_) => Ok(()),
            Err(error) if error.is_busy() => Err(DetachError::InUse(error.into())),
            Err(error) if error.is_not_attached() => Err(DetachError::NotAttached(error.into())),
            Err(error) => Err(DetachError::Failed(error.into())),
        }
    }

    fn restore(&self, detached: &Attachment) {
        self.0.restore(detached);
    }

    fn disk_removed(&self, device: &str) {
        self.0.on_device_removed(device);
    }

    fn detach_removed(&self) -> Result<(), AttachmentFailure> {
        Ok(self.0.detach_removed_devices()?)
    }

    fn update_links(&self) {
        self.0.update_device_links();
    }
}

fn path_metric_labels(device: &str, path: &PathView) -> Labels {
    vec![("device", device.to_owned()), ("portal", path.portal.clone()), ("session", path.sid.to_string())]
}

fn summarize_session(s: &SessionView) -> SessionSummary {
    SessionSummary {
        sid: s.sid,
        target: s.connect.target.clone().unwrap_or_default(),
        portal: format!("{}:{}", s.current_host, s.current_port),
        state: s.session_state.clone(),
        incarnation: s.incarnation.clone(),
        down_reason: s.down_reason.clone(),
        disks: s.luns.iter().filter(|u| u.device.is_some()).count(),
    }
}
