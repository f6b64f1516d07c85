//! Connects NBD exports and Ceph images (`remote`) to the node's other subsystems.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use base::Root;
use block::Registry;
use prometheus_client::encoding::DescriptorEncoder;
use remote::api::{AddRemote, ListRemotes, RemoveRemote};
use remote::{AddedDisks, DiskHost};
use runtime::control::{ControlRequest, Done, Failure, Operation};
use serde_json::Value;

use super::context::NodeContext;
use super::device_users::RemoteUserFinder;
use super::metrics::gauge;
use super::replicas;
use super::running::target::RunningTarget;
use super::running::{attachments, volumes};
use super::status::{DaemonStatus, Problems};
use super::subsystem::Subsystem;

/// The subsystem that manages remote disks.
pub struct Remotes;

/// The LUNs, file systems, replicas and volumes on a remote disk.
pub(super) fn users(context: &NodeContext, name: &str) -> Vec<String> {
    let names = remote::aliases(name.to_owned());
    let mut users = context.state::<RunningTarget>().users(&names);
    users.extend(context.state::<gfs2_engine::MountManager>().users(&names));

    users.extend(
        names.iter().flat_map(|name| {
            [replicas::devices_on(context, name), volumes::active_on(context, name)].concat()
        }),
    );
    users
}

impl DiskHost for NodeContext {
    fn root(&self) -> &Root {
        &self.root
    }

    fn registry(&self) -> &Registry {
        &self.registry
    }

    fn disk_users(&self, name: &str) -> Vec<String> {
        let attached = attachments::manager(self).map(|manager| manager.list()).unwrap_or_default();
        let attached = attached.into_iter().filter(|a| remote::is_same(&a.name, name));
        attached.map(|a| a.path.display().to_string()).chain(users(self, name)).collect()
    }

    fn awaited_devices(&self) -> Vec<String> {
        let attached = attachments::manager(self).map(|manager| manager.list()).unwrap_or_default();
        attached.into_iter().filter(|a| a.waiting).map(|a| a.name).collect()
    }

    fn keep_registered(&self, name: &str) {
        if let Some(manager) = attachments::manager(self) {
            manager.keep_registered(name);
        }
    }

    fn disk_opened(&self, name: &str) {
        if let Some(manager) = attachments::manager(self) {
            manager.on_device_added(name);
        }
    }
}

impl Subsystem for Remotes {
    fn name(&self) -> &'static str {
        "remote disks"
    }

    fn start(&self, context: &Arc<NodeContext>) -> anyhow::Result<()> {
        context.state::<RemoteUserFinder>().0.get_or_init(|| users);
        Ok(context.state::<AddedDisks>().start(context)?)
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        context.state::<AddedDisks>().is_started()
    }

    fn operations(&self) -> &'static [&'static str] {
        &["remote."]
    }

    fn views(&self) -> &'static [&'static str] {
        &[ListRemotes::NAME]
    }

    fn serve_request(
        &self,
        context: &Arc<NodeContext>,
        request: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        let disks = context.state::<AddedDisks>();
        let host = &**context;

        match request.op {
            ListRemotes::NAME => request.serve::<ListRemotes>(|(), _| Ok(disks.list(host))),
            AddRemote::NAME => request.serve::<AddRemote>(|name, _| disks.add(host, &name).map(|()| Done {})),
            RemoveRemote::NAME => {
                request.serve::<RemoveRemote>(|name, _| disks.remove(host, &name).map(|()| Done {}))
            }
            _ => Err(request.unknown()),
        }
    }

    fn status(&self, context: &NodeContext, status: &mut DaemonStatus, problems: &mut Problems) {
        for disk in remote::all() {
            let view = disk.view();
            problems.failures.extend(
                view.problem.iter().map(|reason| {
                    problems.subjects.device(&disk.name(), format!("{}: {reason}", disk.name()))
                }),
            );

            status.remotes.push(view);
        }

        let missing = context.state::<AddedDisks>().missing();
        problems.missing.extend(missing.iter().map(|(name, reason)| {
            problems.subjects.device(name, format!("{name} is unavailable: {reason}"))
        }));
    }

    fn metrics(&self, context: &NodeContext, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let missing = context.state::<AddedDisks>().missing().into_keys().map(|name| (name, 0));
        let mut all: BTreeMap<String, i64> = missing.collect();
        all.extend(remote::all().iter().map(|disk| (disk.name(), i64::from(disk.view().problem.is_none()))));

        if all.is_empty() {
            return Ok(());
        }

        let rows = all.into_iter().map(|(name, is_up)| (vec![("device", name)], is_up));
        gauge(&mut encoder, "remote_up", "Whether an NBD export or Ceph RBD image is available", rows)
    }

    fn quiesce(&self, context: &NodeContext) {
        context.state::<AddedDisks>().stop_reopening();
    }

    fn shutdown_stage(&self) -> String {
        "remote disks".into()
    }

    fn stop(&self, _context: &NodeContext, limit: Duration) {
        remote::close_all(limit.min(remote::CLOSE_TIMEOUT));
    }
}
