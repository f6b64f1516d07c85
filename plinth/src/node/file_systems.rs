//! The GFS2 file systems that are mounted on this node (gfs2_fs).

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base::Root;
use block::BlockDevice;
use gfs2_engine::api::{self, ClusterState, DeviceCheck};
use gfs2_engine::{MountHost, MountManager};
use ha_engine::cluster::PeerRestarts;
use ha_engine::cluster::operations::NOT_JOINED;
use prometheus_client::encoding::DescriptorEncoder;
use runtime::control::{ControlRequest, Failure};
use serde_json::Value;

use super::automatic_devices::MountedDevice;
use super::context::{NodeContext, names_of};
use super::locks;
use super::membership::Membership;
use super::metrics::{counter, gauge};
use super::running::cluster::{self, MembershipStatus};
use super::running::{attachments, restart};
use super::status::{DaemonStatus, Problems};
use super::subsystem::Subsystem;

/// The subsystem that serves GFS2 mounts.
pub struct FileSystems;

/// The mounts' interface to the node.
pub struct MountEnvironment<'a>(pub &'a Arc<NodeContext>);

/// The directory of the sockets through which mounts are handed over.
pub fn socket_directory(root: &Root) -> PathBuf {
    root.join("/run/plinth/gfs2")
}

impl MountHost for MountEnvironment<'_> {
    /// Resolves an attached device to its registry device, so that I/O bypasses the kernel.
    fn device(&self, name: &str) -> Option<(String, Arc<dyn BlockDevice>)> {
        let registry = &self.0.registry;
        let real = std::fs::canonicalize(name).ok();
        let attached_devices = attachments::manager(self.0).map(|manager| manager.list()).unwrap_or_default();
        let by_path = attached_devices
            .into_iter()
            .find(|attachment| Some(&attachment.path) == real.as_ref())
            .map(|attachment| attachment.name);

        let name = by_path.unwrap_or_else(|| attachments::registered_name(self.0, name.to_owned()));
        Some((names_of(registry, &name).into_iter().next()?, registry.get(&name)?))
    }

    fn locks(&self) -> Result<(Arc<ha_engine::locks::LockManager>, String), Failure> {
        let locks = locks::manager(self.0)?;
        let incarnation = self.0.state::<Membership>().for_session().ok().flatten();
        let not_joined = || Failure::new(NOT_JOINED, "this node has just left its cluster");
        Ok((locks, incarnation.ok_or_else(not_joined)?.cluster))
    }

    fn cluster(&self) -> ClusterState {
        let reason = match cluster::membership_status(self.0) {
            MembershipStatus::Out => return ClusterState::Outside,
            MembershipStatus::NoQuorum(reason) => reason,
            MembershipStatus::AwaitingAdmission => {
                "this node has not been admitted to its cluster yet".into()
            }
            MembershipStatus::In => match self.locks() {
                Ok((locks, cluster)) => return ClusterState::Member { locks, cluster },
                Err(failure) => failure.message,
            },
        };
        match ha_engine::cluster::configured(&self.0.root) {
            Ok(conf) => ClusterState::Inquorate { cluster: Some(conf.name), reason },
            Err(error) => ClusterState::Inquorate {
                cluster: None,
                reason: format!("{reason}; cannot read the cluster's name: {error}"),
            },
        }
    }

    fn check_registered(&self, name: &str, device: &Arc<dyn BlockDevice>) -> DeviceCheck {
        let registry = Arc::clone(&self.0.registry);
        let name = name.to_owned();
        let device = Arc::downgrade(device);
        Box::new(move || {
            let is_same_device = |name: &String| {
                registry
                    .get(name)
                    .is_some_and(|found| std::ptr::addr_eq(Arc::as_ptr(&found), device.as_ptr()))
            };
            is_same_device(&name) || registry.names().iter().any(is_same_device)
        })
    }

    fn hold_block_device(&self, name: &str) -> Box<dyn Send> {
        Box::new(MountedDevice::new(self.0, name))
    }

    fn check_fencing(&self, name: &str) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        Ok(super::fence_coverage::check_shared(self.0, name)?)
    }

    fn peer_restarts(&self) -> PeerRestarts {
        PeerRestarts::clone(&self.0.state())
    }

    fn socket_directory(&self) -> PathBuf {
        socket_directory(&self.0.root)
    }
}

fn format_mount(mount: &api::MountStatus) -> String {
    let jid = mount.jid.map(|jid| format!(", journal {jid}")).unwrap_or_default();
    format!("{} at {}, {}{jid}", mount.options.device, mount.options.path, mount.state)
}

impl Subsystem for FileSystems {
    fn name(&self) -> &'static str {
        "gfs2"
    }

    fn prepare(&self, _: &Arc<NodeContext>) {
        gfs2_engine::release_killed_helpers();
    }

    fn start(&self, _: &Arc<NodeContext>) -> anyhow::Result<()> {
        Ok(())
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        !context.state::<MountManager>().list().is_empty()
    }

    fn operations(&self) -> &'static [&'static str] {
        MountManager::OPERATIONS
    }

    fn views(&self) -> &'static [&'static str] {
        MountManager::READ_ONLY_OPERATIONS
    }

    fn serve_request(
        &self,
        context: &Arc<NodeContext>,
        request: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        context.state::<MountManager>().handle_request(&MountEnvironment(context), request)
    }

    fn status(&self, context: &NodeContext, status: &mut DaemonStatus, problems: &mut Problems) {
        let mounts = context.state::<MountManager>();
        let inherited = restart::resumption(context).unwrap_or_default().mounts;
        let list = mounts.list();
        for (device, failure) in mounts.failures(&context.root, &list, &inherited) {
            problems.subjects.add_all(device, &failure);
            if !problems.failures.contains(&failure) {
                problems.failures.push(failure);
            }
        }

        for mount in list {
            status.sections.entry("File systems".into()).or_default().push(format_mount(&mount));
            let path = &mount.options.path;
            let blocked = mount
                .blocked_by
                .map(|blocker| format!("the GFS2 file system at {path} is waiting for {blocker}"));
            let corrupt = mount.corruption.map(|fault| {
                format!("the GFS2 file system at {path} is corrupt: {fault}; unmount it on all nodes and run `fsck.gfs2`")
            });

            for problem in blocked.into_iter().chain(corrupt) {
                problems.missing.push(problems.subjects.device(&mount.options.device, problem));
            }
        }
    }

    fn metrics_prefix(&self) -> &'static str {
        "plinth_gfs2"
    }

    fn metrics(&self, context: &NodeContext, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        type Getter = fn(&api::MountStatus) -> u64;

        let gauges: [(&str, &str, Getter); 7] = [
            ("withdrawn", "Whether the mount is withdrawn", |m| m.withdraw_reason.is_some().into()),
            ("frozen", "Whether this node has frozen the file system", |m| {
                (m.mount_state() == Some(api::MountState::Frozen)).into()
            }),
            (
                "waiting",
                "Whether new glock requests are waiting for fencing, journal replay, a thaw or quorum",
                |m| m.blocked_by.is_some().into(),
            ),
            ("glocks", "Glocks tracked by this node", |m| m.glocks as u64),
            ("cached_blocks", "Cached metadata blocks", |m| m.cached_blocks as u64),
            ("journal_used_blocks", "Used blocks in this node's journal", |m| m.journal_blocks.0 as u64),
            ("open_files", "Open files", |m| m.open_files),
        ];

        let counters: [(&str, &str, Getter); 7] = [
            ("requests", "Requests from the kernel", |m| m.counts.requests),
            ("blocks_read", "Metadata blocks read because of cache misses", |m| m.counts.blocks_read),
            ("commits", "Transactions", |m| m.counts.commits),
            ("lock_requests", "Requests to the lock manager", |m| m.counts.lock_requests),
            ("lock_waits", "Number of times that a request waited for a glock", |m| m.counts.lock_waits),
            ("lock_releases", "Glocks released", |m| m.counts.lock_releases),
            ("replays", "Journals replayed", |m| m.counts.replays),
        ];

        let mounts = context.state::<MountManager>().list();
        let rows = |getter: Getter| {
            mounts.iter().map(move |mount| (vec![("path", mount.options.path.clone())], getter(mount)))
        };

        for (name, help, getter) in gauges.into_iter().filter(|_| !mounts.is_empty()) {
            gauge(&mut encoder, name, help, rows(getter).map(|(labels, value)| (labels, value as i64)))?;
        }

        let mut counters = counters.into_iter().filter(|_| !mounts.is_empty());
        counters.try_for_each(|(name, help, getter)| counter(&mut encoder, name, help, rows(getter)))
    }

    fn shutdown_stage(&self) -> String {
        "the file systems".into()
    }

    fn stop(&self, context: &NodeContext, limit: Duration) {
        let mounts = context.state::<MountManager>();
        if let Some(deadline) = restart::successor_deadline(context) {
            mounts.hand_over(&context.registry, &socket_directory(&context.root), deadline, limit);
        }
        mounts.close(limit);
        // The LUNs and the mounts have now closed their image files.
        for manager in super::running::attachments::manager(context).iter() {
            manager.stop_remaining(limit);
        }
    }
}
