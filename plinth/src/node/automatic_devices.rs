//! Tells the automatic block devices ([`attach::AutomaticDevices`]) how the other subsystems use the node's devices.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use attach::{AutomaticHost, LunUse};
use base::lock;
use pool_engine::ha_target::agents::{LUN_AGENT, POOL_AGENT};

use super::context::NodeContext;
use super::replicas;
use super::running::target::RunningTarget;
use super::running::{attachments, cluster, volumes};

/// How long a GFS2 mount or unmount waits until its block device is claimed or released.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);

/// The current names of the devices under GFS2 mounts, by the ID of their [`MountedDevice`].
#[derive(Default)]
struct MountedDevices(Mutex<BTreeMap<u64, String>>);

/// The current names of the replicas' backing disks that were renamed, by the name under which the replicator opened them.
#[derive(Default)]
struct RenamedBackingDisks(Mutex<BTreeMap<String, String>>);

/// Keeps holding a device that was renamed while it is under a GFS2 mount or a replica.
pub fn device_renamed(context: &NodeContext, old: &str, new: &str) {
    let mounted = context.state::<MountedDevices>();
    let renamed = context.state::<RenamedBackingDisks>();
    let rename = |name: &mut String| {
        if name == old {
            new.clone_into(name);
        }
    };

    lock(&mounted.0).values_mut().for_each(rename);
    let mut renamed = lock(&renamed.0);
    renamed.values_mut().for_each(rename);
    renamed.entry(old.to_owned()).or_insert_with(|| new.to_owned());
}

/// The current names of the replicas' backing disks.
fn replica_disks(context: &NodeContext) -> Vec<String> {
    let opened = replicas::backing_devices(context);
    let renamed = context.state::<RenamedBackingDisks>();
    let mut renamed = lock(&renamed.0);
    renamed.retain(|name, _| opened.contains(name));

    opened.iter().chain(renamed.values()).cloned().collect()
}

/// A device under a GFS2 mount. While this value exists, the device's block device is held open exclusively.
pub struct MountedDevice {
    context: Weak<NodeContext>,
    id: u64,
}

impl MountedDevice {
    pub fn new(context: &Arc<NodeContext>, name: &str) -> MountedDevice {
        let devices = context.state::<MountedDevices>();
        let mut names = lock(&devices.0);
        let id = names.last_key_value().map_or(0, |(id, _)| id + 1);
        names.insert(id, name.to_owned());
        drop(names);
        settle_claim(context, name);

        MountedDevice { context: Arc::downgrade(context), id }
    }
}

impl Drop for MountedDevice {
    fn drop(&mut self) {
        let Some(context) = self.context.upgrade() else { return };
        let Some(name) = lock(&context.state::<MountedDevices>().0).remove(&self.id) else { return };
        settle_claim(&context, &name);
    }
}

fn settle_claim(context: &NodeContext, name: &str) {
    if let Some(automatic) = attachments::automatic(context).filter(|_| attach::is_volume_or_replica(name)) {
        automatic.settle(|_| false, CLAIM_TIMEOUT);
    }
}

/// The daemon, as the automatic block devices see it.
pub struct DeviceUses {
    context: Weak<NodeContext>,
    /// The last text of cluster.conf, and the backing stores of its LUNs.
    service_luns: Mutex<(String, Vec<String>)>,
}

impl DeviceUses {
    pub fn new(context: Weak<NodeContext>) -> DeviceUses {
        DeviceUses { context, service_luns: Mutex::default() }
    }

    fn service_luns(&self, context: &NodeContext) -> Vec<String> {
        let text = cluster::configuration(context).unwrap_or_default();
        let mut cached = lock(&self.service_luns);
        if cached.0 != text {
            let paths = lun_paths(&text);
            *cached = (text, paths);
        }

        cached.1.clone()
    }
}

/// The backing stores of the cluster's built-in LUNs and pools. The service manager reports an invalid file.
fn lun_paths(cluster_conf: &str) -> Vec<String> {
    let resources = ha_conf::rm::read(cluster_conf).map(|parsed| parsed.rm.resources).unwrap_or_default();
    let luns = resources.iter().filter(|resource| [LUN_AGENT, POOL_AGENT].contains(&resource.agent.as_str()));
    let paths = luns.flat_map(|lun| &lun.parameters).filter(|(name, _)| name == "path" || name == "device");
    paths.map(|(_, path)| path.trim().to_owned()).collect()
}

impl AutomaticHost for DeviceUses {
    fn luns(&self) -> BTreeMap<String, LunUse> {
        let Some(context) = self.context.upgrade() else { return BTreeMap::new() };
        let summary = context.state::<RunningTarget>().handle().and_then(|target| target.summary());
        let units = summary.into_iter().flat_map(|summary| summary.targets).flat_map(|target| target.units);
        let local = units.filter_map(|unit| Some((unit.path?, LunUse::Local)));
        let services = self.service_luns(&context).into_iter().map(|path| (path, LunUse::ClusterService));
        let canonical = |(path, lun_use)| (attach::registered_name(&context.registry, path), lun_use);

        local.chain(services).map(canonical).collect()
    }

    fn backing_devices(&self) -> BTreeSet<String> {
        let Some(context) = self.context.upgrade() else { return BTreeSet::new() };
        let pvs = volumes::open_pvs(&context).into_iter();
        let pvs = pvs.map(|name| attach::registered_name(&context.registry, name));
        let mounted = lock(&context.state::<MountedDevices>().0).clone();

        replica_disks(&context).into_iter().chain(pvs).chain(mounted.into_values()).collect()
    }

    fn is_suspended(&self, name: &str) -> bool {
        let resources = self.context.upgrade().and_then(|context| replicas::replicator(&context)?.view());
        let mut volumes = resources.iter().flatten().flat_map(|resource| &resource.volumes);
        volumes.any(|volume| volume.device == name && volume.is_io_suspended())
    }
}
