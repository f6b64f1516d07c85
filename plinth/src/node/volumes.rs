//! Logical volumes (clvm/engine/src/daemon). A volume stays active until it is explicitly deactivated, so after a restart the next daemon
//! restores the volumes that were active.

use std::collections::HashMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, OnceLock, Weak};
use std::time::Duration;

use attach::usage::DeviceUsage;
use backup::api::{Backup, Restore};
use backup::serve;
use base::NodeIncarnation;
use clvm_engine::api::ActiveVolume;
use clvm_engine::daemon::{
    ActivatedVolumes, BlockDeviceHost, ClusterHost, ClusterMembership, VolumeService, VolumeStatus,
};
use clvm_engine::{HostError, JoinError, ReplicatedDevice, VolumeEngine, VolumeError, VolumeHost};
use prometheus_client::encoding::DescriptorEncoder;
use runtime::control::{ControlRequest, Failure, Operation};
use serde_json::Value;

use super::context::{NodeContext, names_of};
use super::membership::Membership;
use super::metrics::{Labels, gauge};
use super::running::cluster::MembershipStatus;
use super::running::target::RunningTarget;
use super::running::volumes::running_engine;
use super::running::{attachments, cluster};
use super::status::{DaemonStatus, Problems};
use super::subsystem::Subsystem;
use super::{exclusive_locks, locks, replicas};

/// How long an activation waits for its block devices. Other nodes wait 60 s for this node's reply.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(40);
/// How long any other change waits for block devices.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a new snapshot waits for the kernel to write back its origin.
const WRITE_BACK_TIMEOUT: Duration = Duration::from_secs(30);

/// The subsystem that runs logical volumes.
pub struct LogicalVolumes;

/// The volume engine's interface to the node.
struct VolumeEnvironment(Weak<NodeContext>);

impl VolumeHost for VolumeEnvironment {
    fn stacked(&self) -> Vec<ReplicatedDevice> {
        self.0.upgrade().map(|context| replicas::replicated_devices(&context)).unwrap_or_default()
    }

    fn configured_backing_disks(&self) -> Result<Vec<String>, HostError> {
        Ok(replicator_engine::local::local_backing_disks(
            &self.0.upgrade().ok_or(JoinError::ShuttingDown)?.root,
        )?)
    }

    fn check_unreplicated(&self, path: &str) -> Result<(), HostError> {
        Ok(replicator_api::guard::check_writable(
            &self.0.upgrade().ok_or(JoinError::ShuttingDown)?.root,
            path,
        )?)
    }

    fn wait_for_join(&self, timeout: Duration) -> Result<bool, JoinError> {
        self.0.upgrade().ok_or(JoinError::ShuttingDown)?.state::<VolumeService>().wait_for_cluster(timeout)
    }

    fn check_fencing(&self, name: &str) -> Result<(), HostError> {
        let context = self.0.upgrade().ok_or(JoinError::ShuttingDown)?;

        Ok(super::fence_coverage::check_shared(&context, name)?)
    }

    fn reserve(&self, name: &str, mode: exclusive_locks::Mode, timeout: Duration) -> Result<(), HostError> {
        self.0
            .upgrade()
            .map_or(Ok(()), |context| Ok(exclusive_locks::acquire(&context, name, mode, timeout)?))
    }

    fn holds_reservation(&self, name: &str) -> bool {
        self.0.upgrade().is_some_and(|context| exclusive_locks::is_held(&context, name))
    }

    fn share_reservation(&self, name: &str) {
        if let Some(context) = self.0.upgrade() {
            exclusive_locks::share(&context, name);
        }
    }

    fn release_reservation(&self, name: &str) {
        if let Some(context) = self.0.upgrade() {
            exclusive_locks::release(&context, name);
        }
    }

    fn users(&self, name: &str) -> Vec<String> {
        let Some(context) = self.0.upgrade() else { return Vec::new() };
        let mut users = super::device_users::of(&context, name);
        users.extend(replicas::devices_on(&context, name));

        if let Some(manager) = attachments::manager(&context) {
            let attachments = manager.list().into_iter().filter(|entry| entry.name == name);
            let used = attachments.filter_map(|entry| {
                let usage = manager.describe_usage(name)?;
                Some(format!("{}, which {usage}", entry.path.display()))
            });

            users.extend(used);
        }

        users
    }

    fn users_of_all(&self, names: &[String]) -> HashMap<String, Vec<String>> {
        let Some(context) = self.0.upgrade() else { return HashMap::new() };
        let in_daemon = |name: &String| (name.clone(), super::device_users::of(&context, name));
        let mut users: HashMap<String, Vec<String>> = names.iter().map(in_daemon).collect();

        for replica in replicas::replicated_devices(&context) {
            for disk in &replica.backing_devices {
                if let Some(users) = users.get_mut(disk).filter(|users| !users.contains(&replica.name)) {
                    users.push(replica.name.clone());
                }
            }
        }

        let (names, paths): (Vec<String>, Vec<PathBuf>) =
            self.attached().into_iter().filter(|(name, _)| users.contains_key(name)).unzip();
        for ((name, path), usage) in names.into_iter().zip(&paths).zip(attach::usage::of_all(&paths)) {
            users
                .entry(name)
                .or_default()
                .extend(usage.map(|usage| format!("{}, which {usage}", path.display())));
        }

        users
    }

    fn is_confined_to_host(&self, name: &str) -> bool {
        self.0.upgrade().is_some_and(|context| {
            !cluster::is_configured(&context.root)
                && super::device_users::of(&context, name).is_empty()
                && replicas::devices_on(&context, name).is_empty()
        })
    }

    fn attached(&self) -> Vec<(String, PathBuf)> {
        let Some(context) = self.0.upgrade() else { return Vec::new() };

        // While the daemon starts, the previous daemon's attachments are still in the kernel.
        let all = attachments::manager(&context)
            .map_or_else(|| attach::orphaned_attachments(&context.root), |manager| Ok(manager.list()));

        // The attachment manager fails with the same error, and then stops the daemon.
        let all = all
            .inspect_err(|e| tracing::error!(error = %e, "cannot list the block devices"))
            .unwrap_or_default();
        all.into_iter().map(|entry| (entry.name, entry.path)).collect()
    }

    fn mounts(&self, name: &str) -> Vec<String> {
        let Some(context) = self.0.upgrade() else { return Vec::new() };
        let mut mounts = context.state::<gfs2_engine::MountManager>().users(&[name.to_owned()]);
        let attachment = attachments::manager(&context)
            .and_then(|manager| manager.list().into_iter().find(|entry| entry.name == name));
        if let Some(DeviceUsage::Mounted(mount_point)) =
            attachment.and_then(|entry| attach::usage::of(&entry.path))
        {
            mounts.push(format!("the file system at {mount_point}"));
        }

        mounts
    }

    fn write_back(&self, name: &str) -> Result<(), VolumeError> {
        let Some(manager) = self.0.upgrade().and_then(|context| attachments::manager(&context)) else {
            return Ok(());
        };
        manager.write_back(name, WRITE_BACK_TIMEOUT).map_err(|e| VolumeError::new(e.to_string()))
    }

    /// Detaches the volume's block device, so that an unused attachment does not block a change.
    fn device_removing(&self, name: &str) {
        let Some(context) = self.0.upgrade() else { return };

        // A restore takes the volume out of the registry, and then announces its removal again.
        update_mapper_alias(&context, name);
        let Some((manager, automatic)) = attachments::manager(&context).zip(attachments::automatic(&context))
        else {
            return;
        };

        automatic.hold(name);
        if let Err(e) = manager.detach_registered(name) {
            tracing::info!(device = %name, error = %e, "cannot detach the volume; it remains attached");
        }
    }

    fn device_added(&self, name: &str) {
        let Some(context) = self.0.upgrade() else { return };
        update_mapper_alias(&context, name);

        let target = context.state::<RunningTarget>();
        let names = names_of(&context.registry, name);

        if let Some(target) = target.handle() {
            for name in names.iter() {
                target.replace_removed_device(name);
            }
        }

        target.on_device_added(&names);

        if let Some((manager, automatic)) =
            attachments::manager(&context).zip(attachments::automatic(&context))
        {
            manager.on_device_added(name);
            automatic.offer(name);
        }
    }

    fn device_removed(&self, name: &str) {
        let Some(context) = self.0.upgrade() else { return };
        update_mapper_alias(&context, name);

        if let Some((manager, automatic)) =
            attachments::manager(&context).zip(attachments::automatic(&context))
        {
            automatic.withdraw(name);
            manager.on_device_removed(name);
        }
    }

    fn lun_with_path(&self, name: &str) -> Option<String> {
        let context = self.0.upgrade()?;
        if context.state::<LunsRestored>().0.get().is_none() {
            return Some("a LUN that may not have been restored yet".to_owned());
        }

        let target = context.state::<RunningTarget>().handle()?;
        let mut luns = target.device_paths().into_iter();
        let (target, lun, _) =
            luns.find(|(.., path)| attach::leads_to_volume(&context.root, &context.registry, path, name))?;

        Some(format!("{target} LUN {lun}"))
    }

    fn replica_with_path(&self, name: &str) -> Option<String> {
        let context = self.0.upgrade()?;
        let is_named = |disk: &String| attach::leads_to_volume(&context.root, &context.registry, disk, name);
        self.stacked()
            .into_iter()
            .find(|replica| replica.backing_devices.iter().any(is_named))
            .map(|replica| replica.name)
    }

    fn renamed(&self, old: &str, new: &str) {
        let Some(context) = self.0.upgrade() else { return };
        for name in [old, new] {
            update_mapper_alias(&context, name);
        }

        context.state::<gfs2_engine::MountManager>().device_renamed(old, new);
        super::device_users::device_renamed(&context, new);
        super::automatic_devices::device_renamed(&context, old, new);

        for automatic in attachments::automatic(&context).iter() {
            automatic.rename(old, new);
        }
    }
}

/// Set once the target has read its configuration. Volumes are reactivated before that.
#[derive(Default)]
struct LunsRestored(OnceLock<()>);

/// Registers or removes a volume's name in /dev/mapper.
fn update_mapper_alias(context: &NodeContext, name: &str) {
    for alias in attach::mapper_name(name).iter() {
        attach::update_alias(&context.registry, name, alias);
    }
}

impl BlockDeviceHost for VolumeEnvironment {
    fn finish_change(&self, activated: Option<ActivatedVolumes<'_>>) {
        let Some(automatic) = self.0.upgrade().and_then(|context| attachments::automatic(&context)) else {
            return;
        };

        automatic.end_holds();
        let Some(ActivatedVolumes { group, volumes }) = activated else {
            return automatic.settle(|name| !attach::is_replica_name(name), CHANGE_TIMEOUT);
        };

        let directory = format!("/dev/{group}/");
        for volume in volumes.iter() {
            automatic.renew(&format!("{directory}{volume}"));
        }

        automatic.settle(|name| name.starts_with(&directory), ACTIVATION_TIMEOUT);
    }
}

impl ClusterHost for VolumeEnvironment {
    fn membership(&self) -> ClusterMembership {
        match self.0.upgrade().map(|context| cluster::membership_status(&context)) {
            None | Some(MembershipStatus::Out) => ClusterMembership::NoCluster,
            Some(MembershipStatus::NoQuorum(reason)) => ClusterMembership::NoQuorum(reason),
            Some(MembershipStatus::AwaitingAdmission | MembershipStatus::In) => ClusterMembership::Quorate,
        }
    }

    fn join_group(&self, name: &str) -> Option<(NodeIncarnation, ha_engine::cluster::Group)> {
        let context = self.0.upgrade()?;
        let incarnation = context.state::<Membership>().for_session().ok()??;
        Some((incarnation, cluster::join(&context, name).ok()?))
    }

    fn is_peer_restarting(&self) -> bool {
        self.0
            .upgrade()
            .is_none_or(|context| context.state::<ha_engine::cluster::PeerRestarts>().is_in_progress())
    }

    fn lock_manager(&self) -> Result<Arc<ha_engine::locks::LockManager>, VolumeError> {
        let context = self.0.upgrade().ok_or_else(|| VolumeError::new("the node daemon is shutting down"))?;
        locks::manager(&context).map_err(|e| VolumeError::new(e.to_string()))
    }
}

/// Removes the previous daemon's block devices of volumes that will not be reactivated. Nothing would notice if another host changed them.
fn revoke_unknown_volumes(context: &NodeContext) {
    let Some((manager, engine)) = attachments::manager(context).zip(running_engine(context)) else { return };
    let waiting = engine.waiting_volumes();

    for name in manager.list().into_iter().filter(|a| a.waiting).map(|a| a.name) {
        if attach::mapper_name(&name).is_some()
            && !waiting.contains(&name)
            && context.registry.get(&name).is_none()
        {
            tracing::error!(device = %name, "the volume is not recorded as active; the users of its block device get I/O errors");
            manager.on_device_removed(&name);
        }
    }
}

fn join_cluster(context: &Arc<NodeContext>) -> std::io::Result<()> {
    context.state::<VolumeService>().join_cluster(Arc::new(VolumeEnvironment(Arc::downgrade(context))))
}

impl Subsystem for LogicalVolumes {
    fn name(&self) -> &'static str {
        "volumes"
    }

    fn prepare(&self, context: &Arc<NodeContext>) {
        let host = Arc::new(VolumeEnvironment(Arc::downgrade(context)));
        let engine = VolumeEngine::new(context.root.clone(), Arc::clone(&context.registry), host);
        context.state::<VolumeService>().prepare(engine);

        // The subscription also covers a cluster whose cluster.conf is created after the daemon has started.
        let node = Arc::downgrade(context);
        context.state::<Membership>().subscribe(move || {
            if let Some(Err(e)) = node.upgrade().map(|context| join_cluster(&context)) {
                tracing::error!(error = %e, "cannot use clustered volumes");
            }
        });
    }

    fn start(&self, context: &Arc<NodeContext>) -> anyhow::Result<()> {
        revoke_unknown_volumes(context);
        let join_if_configured =
            || if cluster::is_configured(&context.root) { join_cluster(context) } else { Ok(()) };
        Ok(context.state::<VolumeService>().start(join_if_configured)?)
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        running_engine(context).is_some()
    }

    /// Runs after the target has read its files, so the devices of LUNs are known.
    fn read_files(&self, context: &NodeContext) -> anyhow::Result<()> {
        context.state::<LunsRestored>().0.get_or_init(|| ());
        attachments::start_automatic_devices(context);

        Ok(())
    }

    fn operations(&self) -> &'static [&'static str] {
        static ALL: LazyLock<Vec<&str>> =
            LazyLock::new(|| [clvm_engine::daemon::OPERATIONS, &[Backup::NAME, Restore::NAME]].concat());
        &ALL
    }

    fn views(&self) -> &'static [&'static str] {
        clvm_engine::daemon::READ_ONLY_OPERATIONS
    }

    fn serve_request(
        &self,
        context: &Arc<NodeContext>,
        request: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        let service = context.state::<VolumeService>();
        let devices = VolumeEnvironment(Arc::downgrade(context));
        let root = &context.root;

        match request.op {
            Backup::NAME => request.serve::<Backup>(|job, request| {
                let mut report = |socket: &Path| request.report_progress(socket);
                service.change(&devices, |engine| serve::backup(engine, root, &job, &mut report))
            }),
            Restore::NAME => request.serve::<Restore>(|job, request| {
                let mut report = |socket: &Path| request.report_progress(socket);
                service.change(&devices, |engine| serve::restore(engine, root, &job, &mut report))
            }),
            _ => service.handle(&devices, request),
        }
    }

    fn status(&self, context: &NodeContext, status: &mut DaemonStatus, problems: &mut Problems) {
        let Some(engine) = running_engine(context) else { return };
        let VolumeStatus { volumes, backups, degraded, awaiting_reactivation } =
            VolumeStatus::of(&engine, &context.registry);
        for (title, lines) in [("Backups", backups), ("Volumes", volumes)] {
            if !lines.is_empty() {
                status.sections.insert(title.to_owned(), lines);
            }
        }

        let mut about_device = |(path, message): (String, String)| problems.subjects.device(&path, message);
        problems.failures.extend(degraded.into_iter().map(&mut about_device));
        problems.missing.extend(awaiting_reactivation.into_iter().map(about_device));
    }

    fn metrics(&self, context: &NodeContext, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let active_volumes = running_engine(context).map(|volumes| volumes.list()).unwrap_or_default();
        let labels = |active: &ActiveVolume| -> Labels {
            vec![("group", active.group.clone()), ("volume", active.name.clone())]
        };

        let rows = |getter: fn(&ActiveVolume) -> Option<u32>| {
            let ratio =
                move |active: &ActiveVolume| Some((labels(active), f64::from(getter(active)?) / 10_000.0));
            active_volumes.iter().filter_map(ratio).collect::<Vec<_>>()
        };

        let encoder = &mut encoder;
        gauge(
            encoder,
            "volume_sync_ratio",
            "Progress of a RAID or mirror sync or a pvmove, from 0 to 1",
            rows(|a| a.sync),
        )?;

        gauge(
            encoder,
            "volume_data_ratio",
            "Data usage of a snapshot or thin pool, from 0 to 1",
            rows(|a| a.data),
        )?;

        gauge(
            encoder,
            "volume_metadata_ratio",
            "Metadata usage of a thin pool, from 0 to 1",
            rows(|a| a.metadata),
        )?;

        let degraded =
            active_volumes.iter().map(|active| (labels(active), i64::from(active.problem.is_some())));
        gauge(encoder, "volume_degraded", "Whether the volume is degraded or has another problem", degraded)
    }

    fn quiesce(&self, context: &NodeContext) {
        context.state::<VolumeService>().quiesce();
    }

    fn stop(&self, context: &NodeContext, _: Duration) {
        let names = context.registry.names();
        context.state::<VolumeService>().stop();

        let is_removed = |name: &&String| context.registry.get(name).is_none();
        for name in names.iter().filter(is_removed) {
            update_mapper_alias(context, name);
        }
    }
}
