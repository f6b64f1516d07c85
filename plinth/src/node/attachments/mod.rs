//! Attaches the node's devices as block devices of the host, and lists all devices.

mod device_locks;
mod identity;
mod manager;

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use attach::{AttachError, AttachOptions, Backend};
use block::BlockDevice;
use control::Failure;
use prometheus_client::encoding::DescriptorEncoder;
use serde::Deserialize;
use serde_json::Value;

pub use manager::{AttachmentError, AttachmentManager};

use super::context::{NodeContext, names_of};
use super::control_request::{ControlRequest, answer};
use super::metrics::gauge;
use super::status::{DaemonStatus, DeviceView, Problems};
use super::subsystem::Subsystem;

/// The subsystem that manages attachments.
pub struct Attachments;

#[derive(Default)]
struct AttachmentsState(OnceLock<Arc<AttachmentManager>>);

/// The node's attachments, for other subsystems. This subsystem starts before them.
pub fn attached(context: &NodeContext) -> Option<Arc<AttachmentManager>> {
    context.state::<AttachmentsState>().0.get().cloned()
}

#[derive(Deserialize)]
struct AttachRequest {
    name: String,
    #[serde(default)]
    backend: Option<Backend>,
    #[serde(default)]
    read_only: bool,
}

#[derive(Deserialize)]
struct DetachRequest {
    name: String,
    #[serde(default)]
    force: bool,
}

impl From<AttachmentError> for Failure {
    fn from(error: AttachmentError) -> Failure {
        let kind = match &error {
            _ if error.is_busy() => "busy",
            AttachmentError::Kernel(AttachError::NotAttached(_)) => "not_attached",
            AttachmentError::Kernel(AttachError::Unsupported(_)) => "unsupported",
            AttachmentError::NoDevice { .. } | AttachmentError::Remote(_) => "no_device",
            _ => "system",
        };
        Failure::new(kind, error.to_string())
    }
}

impl Subsystem for Attachments {
    fn name(&self) -> &'static str {
        "attachments"
    }

    fn is_vital(&self) -> bool {
        true
    }

    fn start(&self, context: &Arc<NodeContext>) -> anyhow::Result<()> {
        let started = context.state::<AttachmentsState>();
        if started.0.get().is_none() {
            let attached =
                AttachmentManager::start(&context.home, &context.root, Arc::clone(&context.registry))
                    .context("attached devices cannot be taken over")?;
            let attached = Arc::new(attached);
            let watched = Arc::downgrade(&attached);
            std::thread::Builder::new()
                .name("attach-health".into())
                .spawn(move || identity::watch(&watched))?;
            // This cannot fail, because nothing else sets it.
            let _ = started.0.set(attached);
        }
        Ok(())
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        attached(context).is_some()
    }

    fn operations(&self) -> &'static [&'static str] {
        &["devices", "attachments", "attach", "detach"]
    }

    fn views(&self) -> &'static [&'static str] {
        &["devices", "attachments"]
    }

    fn answer(
        &self,
        context: &Arc<NodeContext>,
        question: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        let Some(attached) = attached(context) else { return Err(question.unknown()) };
        match question.op {
            "devices" => answer(devices(context, &attached)),
            "attachments" => answer(attached.list()),
            "attach" => {
                let AttachRequest { name, backend, read_only } = question.body()?;
                answer(attached.attach(&registered(context, name), AttachOptions { backend, read_only })?)
            }
            "detach" => {
                let DetachRequest { name, force } = question.body()?;
                answer(attached.detach(&registered(context, name), force)?)
            }
            _ => Err(question.unknown()),
        }
    }

    fn status(&self, context: &NodeContext, status: &mut DaemonStatus, problems: &mut Problems) {
        let Some(attached) = attached(context) else { return };
        status.attachments = attached.list();
        let failed = attached
            .failed()
            .into_iter()
            .map(|(name, why)| problems.subjects.device(&name, format!("{name} is not attached: {why}")));
        problems.without_device.extend(failed);
        let waiting = status.attachments.iter().filter(|a| a.waiting).map(|a| {
            let problem = format!(
                "{} waits for {}, which is not there; `plinth detach --force` gives it up",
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
        gauge(&mut encoder, "attached", "Whether an attached device has its device behind it", rows)
    }

    fn ending(&self) -> String {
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

/// Returns the registry's spelling of a name: `/dev/VG/LV` for a volume's `/dev/mapper/VG-LV`, or a remote disk's registered
/// name. Other names are unchanged.
pub fn registered(context: &NodeContext, name: String) -> String {
    if remote::is_name(&name) {
        return context.registry.names().into_iter().find(|own| remote::is_same(own, &name)).unwrap_or(name);
    }
    let Some(mapped) = name.strip_prefix("/dev/mapper/") else { return name };
    let is_it = |own: &String| {
        let parts = own.strip_prefix("/dev/").and_then(|rest| rest.split_once('/'));
        parts.is_some_and(|(group, lv)| [group, lv].map(|part| part.replace('-', "--")).join("-") == mapped)
    };
    context.registry.names().into_iter().find(is_it).unwrap_or(name)
}

/// Lists the registry's devices and the remote disks, with their users.
fn devices(context: &NodeContext, attached: &AttachmentManager) -> Vec<DeviceView> {
    let (registry, list) = (&context.registry, attached.list());
    let describe = |name: String, aliases: &[String], device: &dyn BlockDevice| {
        let (geometry, features) = (device.geometry(), device.features());
        let path = list.iter().find(|a| a.name == name).map(|a| a.path.clone());
        DeviceView {
            size_bytes: geometry.size_bytes,
            block_bytes: geometry.logical_block_bytes,
            read_only: features.read_only,
            discard: features.discard,
            links: path.as_ref().map(|path| attached.links(path)).unwrap_or_default(),
            attached: path,
            users: super::device_users::of(context, &name),
            aliases: aliases.to_vec(),
            name,
        }
    };
    let view = |name: String| {
        let names = names_of(registry, &name);
        // An alias is listed with its device, not separately.
        let (first, aliases) = names.split_first()?;
        if *first != name {
            return None;
        }
        Some(describe(name.clone(), aliases, &*registry.get(&name)?))
    };
    let open = remote::all().into_iter().filter_map(|disk| {
        let names = disk.view().names;
        let (name, aliases) = names.split_first()?;
        names.iter().all(|name| registry.get(name).is_none()).then(|| describe(name.clone(), aliases, &*disk))
    });
    registry.names().into_iter().filter_map(view).chain(open).collect()
}
