//! Attaches the node's devices as block devices of the host, and lists all devices.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use attach::AttachOptions;
pub use attach::AttachmentManager;
use attach::api::{Attach, AttachRequest, Detach, DetachRequest, ListAttachments, ListDevices};
use control::{ControlRequest, Failure, Operation};
use prometheus_client::encoding::DescriptorEncoder;
use serde_json::Value;

use super::context::NodeContext;
use super::device_users;
use super::metrics::gauge;
use super::status::{DaemonStatus, Problems};
use super::subsystem::Subsystem;

/// The subsystem that manages attachments.
pub struct Attachments;

#[derive(Default)]
struct AttachmentsState(OnceLock<Arc<AttachmentManager>>);

/// The node's attachments, for other subsystems. This subsystem starts before them.
pub fn attached(context: &NodeContext) -> Option<Arc<AttachmentManager>> {
    context.state::<AttachmentsState>().0.get().cloned()
}

impl Subsystem for Attachments {
    fn name(&self) -> &'static str {
        "attachments"
    }

    fn is_required(&self) -> bool {
        true
    }

    fn start(&self, context: &Arc<NodeContext>) -> anyhow::Result<()> {
        let started = context.state::<AttachmentsState>();
        if started.0.get().is_none() {
            let attached =
                AttachmentManager::start(&context.reactor, &context.root, Arc::clone(&context.registry))
                    .context("cannot take over the existing attachments")?;
            let attached = Arc::new(attached);
            attached.watch_files()?;
            // This cannot fail, because nothing else sets it.
            let _ = started.0.set(attached);
        }
        Ok(())
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        attached(context).is_some()
    }

    fn operations(&self) -> &'static [&'static str] {
        &[ListDevices::NAME, ListAttachments::NAME, Attach::NAME, Detach::NAME]
    }

    fn views(&self) -> &'static [&'static str] {
        &[ListDevices::NAME, ListAttachments::NAME]
    }

    fn serve_request(
        &self,
        context: &Arc<NodeContext>,
        request: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        let Some(attached) = attached(context) else { return Err(request.unknown()) };
        match request.op {
            ListDevices::NAME => request
                .serve::<ListDevices>(|(), _| Ok(attached.devices(|name| device_users::of(context, name)))),
            ListAttachments::NAME => request.serve::<ListAttachments>(|(), _| Ok(attached.list())),
            Attach::NAME => request.serve::<Attach>(|AttachRequest { name, backend, read_only }, _| {
                Ok(attached.attach(&registered(context, name), AttachOptions { backend, read_only })?)
            }),
            Detach::NAME => request.serve::<Detach>(|DetachRequest { name, force }, _| {
                Ok(attached.detach(&registered(context, name), force)?)
            }),
            _ => Err(request.unknown()),
        }
    }

    fn status(&self, context: &NodeContext, status: &mut DaemonStatus, problems: &mut Problems) {
        let Some(attached) = attached(context) else { return };
        status.attachments = attached.list();
        let failed = attached.failed().into_iter().map(|(name, reason)| {
            problems.subjects.device(&name, format!("{name} is not attached: {reason}"))
        });
        problems.without_device.extend(failed);
        let waiting = status.attachments.iter().filter(|a| a.waiting).map(|a| {
            let problem = format!(
                "{} is waiting for the missing device {}; to stop waiting, run `plinth detach --force`",
                a.path.display(),
                a.name
            );
            problems.subjects.device(&a.name, problem)
        });
        problems.without_device.extend(waiting);
    }

    fn metrics(&self, context: &NodeContext, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let rows =
            attached(context).map(|attached| attached.list()).unwrap_or_default().into_iter().map(|a| {
                let labels = vec![("device", a.name), ("path", a.path.display().to_string())];
                (labels, i64::from(!a.waiting))
            });
        gauge(
            &mut encoder,
            "attached",
            "Whether the backing device of an attached block device is available",
            rows,
        )
    }

    fn shutdown_stage(&self) -> String {
        "attached devices".into()
    }

    fn stop(&self, context: &NodeContext, limit: Duration) {
        match attached(context) {
            Some(attached) if super::membership::is_configured(&context.root) => {
                attached.sync_and_stop(limit);
            }
            Some(attached) => attached.stop(limit),
            None => {}
        }
    }
}

/// Returns the registry's spelling of a name.
pub fn registered(context: &NodeContext, name: String) -> String {
    attach::registered_name(&context.registry, name)
}
