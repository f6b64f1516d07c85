//! Attaches the node's devices as block devices of the host, and lists all devices.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use attach::AttachmentManager;
use attach::api::{Attach, AttachRequest, Detach, DetachRequest, ListAttachments, ListDevices};
use attach::{AttachOptions, Attachment, AutomaticDevices};
use base::shell_command;
use block::BlockDevice;
use prometheus_client::encoding::DescriptorEncoder;
use runtime::control::{ControlRequest, Failure, Operation};
use runtime::journal_files;
use serde_json::Value;

use super::automatic_devices::DeviceUses;
use super::context::NodeContext;
use super::device_users;
use super::metrics::gauge;
use super::running::attachments::{AttachmentsState, automatic, manager, registered_name};
use super::running::restart;
use super::status::{DaemonStatus, Problems};
use super::subsystem::Subsystem;

/// The subsystem that manages attachments.
pub struct Attachments;

fn imported_disk_with_loss(context: &NodeContext, name: &str) -> Option<Arc<dyn BlockDevice>> {
    let is_imported = remote::is_name(name) || name.starts_with("/dev/disk/");

    context.registry.get(name).filter(|device| is_imported && device.write_loss().is_some())
}

/// Lets an imported disk's flushes succeed again, unless one of the writers that have lost data may remain.
fn accept_loss_of_unused_disk(context: &NodeContext, name: &str) {
    let Some(device) = imported_disk_with_loss(context, name) else { return };

    if device_users::of(context, name).is_empty() && super::remotes::users(context, name).is_empty() {
        tracing::warn!(device = %name, "accepting the disk's lost writes, because it was attached again");
        device.accept_loss();
    }
}

impl Subsystem for Attachments {
    fn name(&self) -> &'static str {
        "attachments"
    }

    fn is_required(&self) -> bool {
        true
    }

    fn start(&self, context: &Arc<NodeContext>) -> anyhow::Result<()> {
        let state = context.state::<AttachmentsState>();
        if state.0.get().is_none() {
            let manager =
                AttachmentManager::start(&context.reactor, &context.root, Arc::clone(&context.registry))
                    .context("cannot take over the existing attachments")?;
            let manager = Arc::new(manager);

            // Other nodes may have taken over a cluster node's disks, unless they have waited for its restart.
            let is_member = super::membership::is_configured(&context.root);
            let is_resuming = restart::resumption(context).is_some();
            if is_member && is_resuming {
                manager.hold_waiting();
            }

            let has_surviving_writers = !manager.list().is_empty() && (!is_member || is_resuming);
            journal_files::enable(&context.root, has_surviving_writers)
                .context("cannot open the directory of the write journals")?;

            manager.watch_files()?;
            let uses = Box::new(DeviceUses::new(Arc::downgrade(context)));
            let automatic =
                AutomaticDevices::new(Arc::clone(&manager), uses, !context.settings.no_automatic_devices);

            // This cannot fail, because nothing else sets it.
            let _ = state.0.set((manager, Arc::new(automatic)));
        }

        Ok(())
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        manager(context).is_some()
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
        let Some((manager, automatic)) = manager(context).zip(automatic(context)) else {
            return Err(request.unknown());
        };
        match request.op {
            ListDevices::NAME => request
                .serve::<ListDevices>(|(), _| Ok(manager.devices(|name| device_users::of(context, name)))),
            ListAttachments::NAME => request.serve::<ListAttachments>(|(), _| Ok(manager.list())),
            Attach::NAME => request.serve::<Attach>(|AttachRequest { name, backend, read_only }, _| {
                let name = registered_name(context, name);

                // drbdmeta needs the block device of a logical volume below a replica.
                if !read_only && context.registry.get(&name).is_none() {
                    replicator_api::guard::check_writable(&context.root, &name)
                        .map_err(|error| Failure::new(Failure::BUSY, format!("{name}: {error}")))?;
                }

                let existing = manager.list();
                let attachment = automatic.attach(&name, AttachOptions { backend, read_only })?;
                if existing.iter().all(|other| other.name != attachment.name) {
                    accept_loss_of_unused_disk(context, &attachment.name);
                }

                Ok(attachment)
            }),
            Detach::NAME => request.serve::<Detach>(|DetachRequest { name, force }, _| {
                Ok(automatic.detach(&registered_name(context, name), force)?)
            }),
            _ => Err(request.unknown()),
        }
    }

    fn status(&self, context: &NodeContext, status: &mut DaemonStatus, problems: &mut Problems) {
        let Some(manager) = manager(context) else { return };
        status.attachments = manager.list();

        let missing = automatic(context).map(|automatic| automatic.missing()).unwrap_or_default();
        if !missing.is_empty() {
            status.sections.insert("Without a block device".to_owned(), missing);
        }

        let failed = manager.failed().into_iter().map(|(name, reason)| {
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

        for Attachment { name, .. } in
            status.attachments.iter().filter(|a| imported_disk_with_loss(context, &a.name).is_some())
        {
            let problem = format!(
                "{name} has lost unflushed writes, so its flushes fail; to accept that, unmount it, run `{}`, and check its file system",
                shell_command!("plinth detach --force {} && plinth attach {}", name, name)
            );
            problems.failures.push(problems.subjects.device(name, problem));
        }
    }

    fn metrics(&self, context: &NodeContext, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let rows = manager(context).map(|manager| manager.list()).unwrap_or_default().into_iter().map(|a| {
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
        let began = Instant::now();
        for automatic in automatic(context).iter() {
            automatic.stop(limit / 2);
        }

        let limit = limit.saturating_sub(began.elapsed());
        match manager(context) {
            Some(manager) if super::membership::is_configured(&context.root) => {
                manager.sync_and_stop(limit);

                for a in manager.list().iter().filter(|_| restart::successor_deadline(context).is_none()) {
                    tracing::warn!(path = %a.path.display(), "the block device is still in use; on a cluster node, its requests wait for the next daemon, and then fail");
                }
            }
            Some(manager) => manager.stop(limit),
            None => {}
        }
    }
}
