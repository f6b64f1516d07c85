//! Logical volumes (clvm_engine). Active volumes stay active until they are deactivated, so the next daemon restores them.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use attach::usage::DeviceUsage;
use base::lock;
use clvm_backup::serve;
use clvm_engine::api::{self, ActiveVolume};
use clvm_engine::{MaintenanceWorker, ReplicatedDevice, VolumeEngine, VolumeError, VolumeHost};
use control::Failure;
use prometheus_client::encoding::DescriptorEncoder;
use serde_json::Value;

use super::context::{NodeContext, names_of};
use super::control_request::{ControlRequest, answer, done};
use super::membership::Membership;
use super::metrics::{Labels, gauge};
use super::shared_volumes::{self, SharedVolumes};
use super::status::{DaemonStatus, Problems};
use super::subsystem::Subsystem;
use super::{attachments, cluster, exclusive_locks, replicas, target};

/// The subsystem that runs logical volumes.
pub struct LogicalVolumes;

#[derive(Default)]
struct RunningVolumes {
    volumes: Option<Arc<VolumeEngine>>,
    /// The background worker, which runs while any volume is active or awaited.
    maintenance_worker: Option<MaintenanceWorker>,
    /// Set if this node is configured for a cluster.
    together: Option<SharedVolumes>,
}

type VolumesState = Mutex<RunningVolumes>;

/// The volume engine's interface to the node.
struct VolumeEnvironment(Weak<NodeContext>);

impl VolumeHost for VolumeEnvironment {
    fn stacked(&self) -> Vec<ReplicatedDevice> {
        self.0.upgrade().map(|context| replicas::stacked(&context)).unwrap_or_default()
    }

    fn promised(&self) -> Result<Vec<String>, String> {
        replicator_ctl::local_backing_disks(&self.0.upgrade().ok_or("the node daemon ends")?.root)
            .map_err(|e| format!("{e:#}"))
    }

    fn meet(&self, patience: Duration) -> Result<bool, String> {
        let context = self.0.upgrade().ok_or("the node daemon ends")?;
        let meeting = lock(&context.state::<VolumesState>()).together.as_ref().map(SharedVolumes::meeting);
        meeting.map_or(Ok(false), |meeting| meeting(&context, patience))
    }

    fn reserve(&self, name: &str, patience: Duration) -> Result<(), String> {
        self.0
            .upgrade()
            .map_or(Ok(()), |context| exclusive_locks::take(&context, name, patience))
            .map_err(|e| e.to_string())
    }

    fn give_back(&self, name: &str) {
        if let Some(context) = self.0.upgrade() {
            exclusive_locks::give_back(&context, name);
        }
    }

    fn users(&self, name: &str) -> Vec<String> {
        let Some(context) = self.0.upgrade() else { return Vec::new() };
        let mut users = super::device_users::of(&context, name);
        users.extend(replicas::on(&context, name));
        if let Some(attached) = attachments::attached(&context) {
            let attachments = attached.list().into_iter().filter(|one| one.name == name);
            let used = attachments.filter_map(|one| {
                let how = attached.in_use(name)?;
                Some(format!("{}, which {how}", one.path.display()))
            });
            users.extend(used);
        }
        users
    }

    fn users_of_all(&self, names: &[String]) -> HashMap<String, Vec<String>> {
        let Some(context) = self.0.upgrade() else { return HashMap::new() };
        let (units, mounts) =
            (context.state::<target::RunningTarget>(), context.state::<gfs2_fs::MountManager>());
        // A volume has only one name in the registry.
        let in_daemon = |name: &String| {
            let names = std::slice::from_ref(name);
            (name.clone(), [units.users(names), mounts.users(names)].concat())
        };
        let mut users: HashMap<String, Vec<String>> = names.iter().map(in_daemon).collect();
        for replica in replicas::stacked(&context) {
            for disk in &replica.below {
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

    fn attached(&self) -> Vec<(String, PathBuf)> {
        let Some(context) = self.0.upgrade() else { return Vec::new() };
        // While the daemon starts, the previous daemon's attachments are still in the kernel.
        let all = attachments::attached(&context)
            .map_or_else(|| attach::left(&context.root), |attached| attached.list());
        all.into_iter().map(|one| (one.name, one.path)).collect()
    }

    fn mounts(&self, name: &str) -> Vec<String> {
        let Some(context) = self.0.upgrade() else { return Vec::new() };
        let mut mounts = context.state::<gfs2_fs::MountManager>().users(&[name.to_owned()]);
        let attachment = attachments::attached(&context)
            .and_then(|attached| attached.list().into_iter().find(|one| one.name == name));
        if let Some(DeviceUsage::Mounted(at)) = attachment.and_then(|one| attach::usage::of(&one.path)) {
            mounts.push(format!("the file system at {at}"));
        }
        mounts
    }

    /// Detaches the volume's block device, so that an unused attachment does not block a change.
    fn let_go(&self, name: &str) {
        let attached = self.0.upgrade().and_then(|context| attachments::attached(&context));
        if let Some(attached) = attached.filter(|a| a.list().iter().any(|one| one.name == name))
            && let Err(e) = attached.detach(name, false)
        {
            tracing::info!("{name} stays attached: {e}");
        }
    }

    fn came(&self, name: &str) {
        let Some(context) = self.0.upgrade() else { return };
        context.state::<target::RunningTarget>().came(&names_of(&context.registry, name));
        if let Some(attached) = attachments::attached(&context) {
            attached.came(name);
        }
    }

    fn went(&self, name: &str) {
        let attached = self.0.upgrade().and_then(|context| attachments::attached(&context));
        if let Some(attached) = attached {
            attached.went(name);
        }
    }

    fn renamed(&self, old: &str, new: &str) {
        let attached = self.0.upgrade().and_then(|context| attachments::attached(&context));
        if let Some(attached) = attached {
            attached.renamed(old, new);
        }
    }
}

fn refused(refused: &VolumeError) -> Failure {
    Failure::new(if refused.is_busy { "busy" } else { "volumes" }, refused.words.clone())
}

fn running(context: &NodeContext) -> Option<Arc<VolumeEngine>> {
    lock(&context.state::<VolumesState>()).volumes.clone()
}

/// The active volumes on the device `name`.
pub fn on(context: &NodeContext, name: &str) -> Vec<String> {
    running(context).map(|volumes| volumes.on(name)).unwrap_or_default()
}

/// Runs the background worker while there are volumes, and stops it otherwise.
pub fn update_background_worker(context: &NodeContext, volumes: &Arc<VolumeEngine>) {
    let state = context.state::<VolumesState>();
    let is_needed = !volumes.is_idle();
    let mut running = lock(&state);
    if !is_needed {
        let maintenance_worker = running.maintenance_worker.take();
        drop(running);
        // Drop it outside the lock, because it may be in the middle of a task.
        return drop(maintenance_worker);
    }
    if running.maintenance_worker.is_none() {
        match volumes.start_background_worker() {
            Ok(maintenance_worker) => running.maintenance_worker = Some(maintenance_worker),
            Err(e) => tracing::error!("nobody looks after the volumes, and moves do not end: {e}"),
        }
    }
}

/// Connects the volumes to the node's cluster, immediately if the node is a member.
fn join(context: &Arc<NodeContext>) -> std::io::Result<()> {
    let state = context.state::<VolumesState>();
    let mut running = lock(&state);
    match (&running.together, &running.volumes) {
        (Some(together), _) => together.came(),
        (None, Some(volumes)) => running.together = Some(shared_volumes::start(context, volumes)?),
        (None, None) => {}
    }
    Ok(())
}

/// A one-line summary of a volume.
fn line(active: &ActiveVolume) -> String {
    let percent = |share: u32| format!("{}.{:02}%", share / 100, share % 100);
    let mut line = format!("/dev/{}/{}", active.group, active.name);
    let mut say = |what: String| line.push_str(&format!(", {what}"));
    active
        .sync
        .filter(|sync| *sync < 10_000)
        .into_iter()
        .for_each(|sync| say(format!("{} copied", percent(sync))));
    active.data.into_iter().for_each(|data| say(format!("{} full", percent(data))));
    active.metadata.into_iter().for_each(|full| say(format!("metadata {} full", percent(full))));
    active.outlook.iter().for_each(|outlook| say(outlook.clone()));
    active.users.iter().for_each(|user| say(format!("used by {user}")));
    line
}

impl Subsystem for LogicalVolumes {
    fn name(&self) -> &'static str {
        "volumes"
    }

    fn prepare(&self, context: &Arc<NodeContext>) {
        let around = Arc::new(VolumeEnvironment(Arc::downgrade(context)));
        let volumes =
            Arc::new(VolumeEngine::new(context.root.clone(), Arc::clone(&context.registry), around));
        volumes.restore();
        lock(&context.state::<VolumesState>()).volumes = Some(volumes);
        // This also covers a cluster whose cluster.conf is created after the daemon has started.
        let node = Arc::downgrade(context);
        context.state::<Membership>().follow(move || {
            if let Some(Err(e)) = node.upgrade().map(|context| join(&context)) {
                tracing::error!("volumes of the cluster cannot be used: {e}");
            }
        });
    }

    fn start(&self, context: &Arc<NodeContext>) -> anyhow::Result<()> {
        if let Some(volumes) = running(context) {
            volumes.reannounce_devices();
            if cluster::is_configured(&context.root) {
                join(context)?;
            }
            // Volumes on other subsystems' devices are restored when those devices appear.
            update_background_worker(context, &volumes);
        }
        Ok(())
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        running(context).is_some()
    }

    fn operations(&self) -> &'static [&'static str] {
        &[
            api::DEVICES,
            api::READ,
            api::WRITE,
            api::COMMIT,
            api::COMMIT_ZEROING,
            api::OPEN_PVS,
            api::ACTIVATE,
            api::DEACTIVATE,
            api::LIST,
            api::SUSPENDED,
            api::AWAIT_CLUSTER,
            api::UNDERLYING_DEVICES,
            clvm_backup::api::BACKUP,
            clvm_backup::api::RESTORE,
        ]
    }

    /// Reporting commands must find the PVs and their groups. Read-only clients can read that metadata, but no data.
    fn views(&self) -> &'static [&'static str] {
        &[api::DEVICES, api::LIST, api::READ, api::UNDERLYING_DEVICES, api::OPEN_PVS]
    }

    fn answer(
        &self,
        context: &Arc<NodeContext>,
        question: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        let volumes = running(context).ok_or_else(|| Failure::new("volumes", "the node daemon ends"))?;
        let answered = match question.op {
            api::DEVICES => return answer(volumes.devices()),
            api::LIST => return answer(volumes.list()),
            api::OPEN_PVS => {
                let open = volumes.open_pvs().into_iter().map(|(pv, name)| (pv.to_string(), name));
                return answer(open.collect::<BTreeMap<String, String>>());
            }
            api::SUSPENDED => {
                let suspended = lock(&context.state::<VolumesState>())
                    .together
                    .as_ref()
                    .and_then(SharedVolumes::suspended);
                return answer(suspended.map(|time| time.as_millis() as u64));
            }
            api::AWAIT_CLUSTER => return answer(volumes.is_together().map_err(|e| refused(&e))?),
            api::UNDERLYING_DEVICES => {
                let (group, volume): (String, String) = question.body()?;
                return answer(volumes.below(&group, &volume));
            }
            api::READ => {
                let piece = question.body()?;
                let read = if question.is_read_only_client {
                    volumes.read_metadata(&piece)
                } else {
                    volumes.read(&piece)
                };
                return answer(read.map_err(|e| refused(&e))?);
            }
            api::WRITE => return volumes.write(&question.body()?).map(|()| done()).map_err(|e| refused(&e)),
            api::COMMIT => volumes.commit(&question.body()?).map(answer),
            api::COMMIT_ZEROING => {
                let api::ZeroingCommit { commit, zero } = question.body()?;
                volumes.commit_zeroing(&commit, &zero).map(answer)
            }
            api::ACTIVATE => volumes.activate_cluster_wide(&question.body()?).map(|()| Ok(done())),
            api::DEACTIVATE => volumes.deactivate_cluster_wide(&question.body()?).map(answer),
            clvm_backup::api::BACKUP => {
                let wish = question.body()?;
                serve::backup(&volumes, &context.root, &wish, &mut |socket| question.tell(socket)).map(answer)
            }
            clvm_backup::api::RESTORE => {
                let wish = question.body()?;
                serve::restore(&volumes, &context.root, &wish, &mut |socket| question.tell(socket))
                    .map(answer)
            }
            _ => return Err(question.unknown()),
        };
        update_background_worker(context, &volumes);
        answered.map_err(|e| refused(&e))?
    }

    fn status(&self, context: &NodeContext, status: &mut DaemonStatus, problems: &mut Problems) {
        let Some(volumes) = running(context) else { return };
        let all = volumes.list();
        let seen = |active: &&ActiveVolume| {
            // Include pools, which have no device, because a pool's problems show before those of its volumes.
            active.metadata.is_some()
                || context.registry.get(&format!("/dev/{}/{}", active.group, active.name)).is_some()
        };
        let lines: Vec<String> = all.iter().filter(seen).map(line).collect();
        let copies = volumes.copies();
        if !copies.is_empty() {
            status.more.insert("Backups".to_owned(), copies);
        }
        if !lines.is_empty() {
            status.more.insert("Volumes".to_owned(), lines);
        }
        let trouble = |active: &ActiveVolume| {
            let name = format!("/dev/{}/{}", active.group, active.name);
            Some(problems.subjects.device(&name, format!("{name}: {}", active.trouble.as_ref()?)))
        };
        problems.lost.extend(all.iter().filter(seen).filter_map(trouble));
        let awaited = volumes.awaited().into_iter();
        problems.missing.extend(awaited.map(|(name, why)| {
            problems.subjects.device(&name, format!("{name} was in use before, and is waited for: {why}"))
        }));
    }

    fn metrics(&self, context: &NodeContext, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let all = running(context).map(|volumes| volumes.list()).unwrap_or_default();
        let labels = |active: &ActiveVolume| -> Labels {
            vec![("group", active.group.clone()), ("volume", active.name.clone())]
        };
        let rows = |figure: fn(&ActiveVolume) -> Option<u32>| {
            let share =
                move |active: &ActiveVolume| Some((labels(active), f64::from(figure(active)?) / 10_000.0));
            all.iter().filter_map(share).collect::<Vec<_>>()
        };
        let to = &mut encoder;
        gauge(
            to,
            "volume_sync_ratio",
            "How far a raid, a mirror or a move is, from 0 to 1",
            rows(|a| a.sync),
        )?;
        gauge(to, "volume_data_ratio", "How full a snapshot or a pool is, from 0 to 1", rows(|a| a.data))?;
        gauge(
            to,
            "volume_metadata_ratio",
            "How full a pool's metadata are, from 0 to 1",
            rows(|a| a.metadata),
        )?;
        let unwell = all.iter().map(|active| (labels(active), i64::from(active.trouble.is_some())));
        gauge(to, "volume_degraded", "Whether a volume is not as it should be", unwell)
    }

    fn quiesce(&self, context: &NodeContext) {
        let maintenance_worker = lock(&context.state::<VolumesState>()).maintenance_worker.take();
        drop(maintenance_worker);
    }

    fn stop(&self, context: &NodeContext, _: Duration) {
        let RunningVolumes { volumes, maintenance_worker, together } =
            std::mem::take(&mut *lock(&context.state::<VolumesState>()));
        drop((maintenance_worker, together));
        if let Some(volumes) = volumes {
            volumes.stop();
        }
    }
}
