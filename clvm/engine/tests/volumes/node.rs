//! A test node with file-backed volumes, and helpers that change their groups as a command would.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::random::SeededRandom;
use block::Registry;
use clvm_api::store::scanner::{DEVICE_SCAN_TIMEOUT, ScanResult, scan_selected};
use clvm_engine::api::{ActivateRequest, ActiveVolume, CommitRequest, DeactivateRequest};
use clvm_engine::{
    HostError, JoinError, MaintenanceWorker, ReplicatedDevice, VolumeEngine, VolumeError, VolumeHost,
};
use clvm_formats::metadata::label::PvLayout;
use clvm_formats::metadata::text::TextFormat;
use clvm_formats::metadata::vg::CreationInfo;
use clvm_formats::metadata::{Uuid, VolumeGroup};
use clvm_formats::volume::group::{CreateGroup, NewPv, create_group};
use clvm_formats::volume::{ChangeContext, ChangeResult};
use reactor::BlockingDevice;
use testkit::wait::wait_for_state;
use world::TestDir;

pub const MIB: u64 = 1 << 20;

/// A mock of the rest of the node daemon, which answers the volume engine's queries and records its events.
#[derive(Default)]
pub struct MockVolumeHost {
    pub users: Mutex<Vec<(String, String)>>,
    pub events: Mutex<Vec<String>>,
    pub stacked: Mutex<Vec<ReplicatedDevice>>,
    pub configured_backing_disks: Mutex<Option<Result<Vec<String>, String>>>,
    /// The locks that this node holds.
    pub locks: Mutex<BTreeSet<String>>,
    /// Another node holds every lock whose name contains this string.
    pub held_by_peer: Mutex<Option<String>>,
    /// Runs the next time that the node waits for the other nodes or for a lock.
    pub wait_hook: Mutex<Option<Box<dyn FnOnce() + Send>>>,
    /// If the node is in a cluster, the reason why the other nodes cannot be reached.
    pub join_error: Mutex<Option<JoinError>>,
    /// Why fencing does not reach the disks.
    pub fence_gap: Mutex<Option<String>>,
}

impl MockVolumeHost {
    /// Runs `wait_hook` unless the timeout is zero, and returns whether it ran.
    fn wait(&self, timeout: Duration) -> bool {
        let hook = self.wait_hook.lock().unwrap().take_if(|_| !timeout.is_zero());
        hook.map(|hook| hook()).is_some()
    }
}

impl VolumeHost for MockVolumeHost {
    fn stacked(&self) -> Vec<ReplicatedDevice> {
        self.stacked.lock().unwrap().clone()
    }

    fn configured_backing_disks(&self) -> Result<Vec<String>, HostError> {
        self.configured_backing_disks
            .lock()
            .unwrap()
            .clone()
            .unwrap_or(Ok(Vec::new()))
            .map_err(HostError::from)
    }

    fn wait_for_join(&self, timeout: Duration) -> Result<bool, JoinError> {
        if self.wait(timeout) {
            return Ok(true);
        }
        self.join_error.lock().unwrap().clone().map_or(Ok(false), Err)
    }

    fn check_fencing(&self, _: &str) -> Result<(), HostError> {
        self.fence_gap.lock().unwrap().clone().map_or(Ok(()), |gap| Err(gap.into()))
    }

    fn reserve(&self, name: &str, _: ha_locks::Mode, timeout: Duration) -> Result<(), HostError> {
        self.wait(timeout);
        let held_by_peer = self.held_by_peer.lock().unwrap().clone();
        if held_by_peer.as_ref().is_some_and(|part| name.contains(part)) {
            return Err("in use on node 2".into());
        }

        self.locks.lock().unwrap().insert(name.to_owned());
        Ok(())
    }

    fn holds_reservation(&self, name: &str) -> bool {
        self.locks.lock().unwrap().contains(name)
    }

    fn share_reservation(&self, _: &str) {}

    fn release_reservation(&self, name: &str) {
        self.locks.lock().unwrap().remove(name);
    }

    fn users(&self, name: &str) -> Vec<String> {
        let users = self.users.lock().unwrap();
        users.iter().filter(|(device, _)| device == name).map(|(_, user)| user.clone()).collect()
    }

    fn is_confined_to_host(&self, name: &str) -> bool {
        self.users(name).is_empty()
    }

    fn device_removing(&self, _: &str) {}

    fn device_added(&self, name: &str) {
        self.events.lock().unwrap().push(format!("+{name}"));
    }

    fn device_removed(&self, name: &str) {
        self.events.lock().unwrap().push(format!("-{name}"));
    }

    fn renamed(&self, old: &str, new: &str) {
        self.events.lock().unwrap().push(format!("{old} is {new}"));
    }
}

pub struct TestNode {
    pub test_dir: TestDir,
    pub host: Arc<MockVolumeHost>,
    pub registry: Arc<Registry>,
    pub volumes: Arc<VolumeEngine>,
    pub disks: Vec<String>,
    maintenance_worker: Option<MaintenanceWorker>,
    random: SeededRandom,
}

impl Drop for TestNode {
    fn drop(&mut self) {
        self.shut_down();
    }
}

impl TestNode {
    /// Creates a node with PVs of the given sizes in MiB.
    pub fn new(sizes: &[u64]) -> TestNode {
        let test_dir = TestDir::new();
        let mut random = SeededRandom::new(3);
        let mut disks = Vec::new();

        for (number, mib) in sizes.iter().enumerate() {
            let path = test_dir.write_file(&format!("disk{number}"), "");
            File::options().write(true).open(&path).unwrap().set_len(mib * MIB).unwrap();

            let device = clvm_api::store::open(&path).unwrap();
            clvm_api::store::pv::create(&*device, Uuid::random(&mut random), None, &PvLayout::default())
                .unwrap();
            disks.push(path.to_str().unwrap().to_owned());
        }

        let host = Arc::<MockVolumeHost>::default();
        let registry = Arc::<Registry>::default();
        let volumes = start(&test_dir, &registry, &host);
        TestNode { test_dir, host, registry, volumes, disks, maintenance_worker: None, random }
    }

    /// Starts the background worker.
    pub fn start_background_worker(&mut self) {
        self.maintenance_worker = Some(MaintenanceWorker::start(&self.volumes).unwrap());
    }

    fn shut_down(&mut self) {
        drop(self.maintenance_worker.take());
        self.volumes.stop();
    }

    /// Simulates a daemon restart.
    pub fn restart(&mut self) {
        self.restart_with(Arc::default());
    }

    /// Like [`Self::restart`], with the devices in `registry`.
    pub fn restart_with(&mut self, registry: Arc<Registry>) {
        self.shut_down();
        self.registry = registry;
        self.volumes = start(&self.test_dir, &self.registry, &self.host);
        self.volumes.restore();
    }

    pub fn scan(&self) -> ScanResult {
        scan_selected(
            self.disks.iter().filter_map(|path| clvm_api::store::open(&PathBuf::from(path)).ok()).collect(),
            DEVICE_SCAN_TIMEOUT,
        )
    }

    pub fn group(&self, name: &str) -> VolumeGroup {
        self.scan().groups_named(name).next().unwrap().group.clone()
    }

    pub fn devices(&self) -> std::collections::BTreeMap<String, String> {
        let scan = self.scan();
        let pvs = scan.devices.iter().zip(&scan.pvs);
        pvs.filter_map(|(device, pv)| Some((pv.as_ref()?.label.uuid.to_string(), device.name().to_owned())))
            .collect()
    }

    pub fn commit(&self, from: u32, next: &VolumeGroup) -> Result<Vec<String>, VolumeError> {
        self.commit_deferring(from, next, false)
    }

    pub fn commit_deferring(
        &self,
        from: u32,
        next: &VolumeGroup,
        may_defer_merge: bool,
    ) -> Result<Vec<String>, VolumeError> {
        let text = next.print(&CreationInfo::default(), TextFormat::Disk);
        self.volumes.commit(&CommitRequest {
            group: next.uuid.to_string(),
            from,
            text,
            devices: self.devices(),
            may_defer_merge,
        })
    }

    /// Creates a group from all PVs.
    pub fn create(&mut self, name: &str) -> VolumeGroup {
        let scan = self.scan();
        let pvs = scan.devices.iter().zip(&scan.pvs);
        let pvs: Vec<NewPv> =
            pvs.map(|(device, pv)| NewPv::of(&pv.as_ref().unwrap().label, device.name())).collect();
        let mut context = ChangeContext::new(&mut self.random, 1_800_000_000, "node1");
        let group = create_group(&CreateGroup::new(name), &pvs, &mut context).unwrap();

        self.commit(0, &group).unwrap();
        group
    }

    /// Changes a group as commands do.
    pub fn change(
        &mut self,
        name: &str,
        change: impl FnOnce(&VolumeGroup, &mut ChangeContext<'_>) -> ChangeResult,
    ) -> VolumeGroup {
        let group = self.group(name);
        let mut context = ChangeContext::new(&mut self.random, 1_800_000_000, "node1");
        let next = change(&group, &mut context).unwrap();
        self.commit(group.seqno, &next).unwrap();
        next
    }

    pub fn activate(&self, group: &str, volumes: &[&str]) -> Result<(), VolumeError> {
        let volumes = volumes.iter().map(|name| (*name).to_owned()).collect();
        let group = group.to_owned();
        let devices = self.devices();
        self.volumes.activate(&ActivateRequest {
            group,
            volumes,
            devices,
            degraded: true,
            ..ActivateRequest::default()
        })
    }

    pub fn deactivate(&self, group: &str) -> Result<Vec<String>, VolumeError> {
        self.volumes
            .deactivate(&DeactivateRequest { group: group.to_owned(), ..DeactivateRequest::default() })
    }

    pub fn open(&self, name: &str) -> BlockingDevice {
        BlockingDevice::open(self.registry.get(name).unwrap_or_else(|| panic!("{name} does not exist")))
            .unwrap()
    }

    pub fn active(&self, name: &str) -> ActiveVolume {
        self.volumes.list().into_iter().find(|active| active.name == name).unwrap()
    }

    pub fn wait_until(&self, description: &str, condition: impl Fn(&TestNode) -> bool) {
        wait_for_state(description, || self.volumes.list(), |_| condition(self));
    }
}

fn start(test_dir: &TestDir, registry: &Arc<Registry>, host: &Arc<MockVolumeHost>) -> Arc<VolumeEngine> {
    // Do not scan the host's devices: a read blocks if another test has attached the device and stopped its daemon. The setting is
    // in lvmlocal.conf because some tests replace lvm.conf.
    test_dir.write_file("/etc/lvm/lvmlocal.conf", "devices { scan = [] }\n");
    let host = Arc::clone(host) as Arc<dyn VolumeHost>;
    Arc::new(VolumeEngine::new(test_dir.root().clone(), Arc::clone(registry), host))
}
