//! Two test nodes that share a disk, with a mock connection between them.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use base::random::SeededRandom;
use block::{BlockDevice, MemoryDevice, Registry};
use clvm_engine::api::{ActivateRequest, CommitRequest};
use clvm_engine::{PeerNodes, VolumeEngine, VolumeError};
use clvm_formats::metadata::label::{Label, PvLayout};
use clvm_formats::metadata::text::TextFormat;
use clvm_formats::metadata::vg::CreationInfo;
use clvm_formats::metadata::{LogicalVolume, Uuid, VolumeGroup};
use clvm_formats::volume::create::{CreateLv, create};
use clvm_formats::volume::group::{CreateGroup, NewPv, create_group};
use clvm_formats::volume::{ChangeContext, SizeSpec};
use reactor::BlockingDevice;
use world::TestDir;

use crate::node::{MIB, MockVolumeHost};

pub const DISK: &str = "/dev/drbd0";

/// Adapts the shared disk so that a PV can be created on it.
struct SharedDisk(Arc<dyn BlockDevice>);

impl clvm_api::store::Device for SharedDisk {
    fn name(&self) -> &str {
        DISK
    }

    fn size_bytes(&self) -> u64 {
        self.0.geometry().size_bytes
    }

    fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        bytes.copy_from_slice(&BlockingDevice::open(Arc::clone(&self.0))?.read(offset, bytes.len()).unwrap());
        Ok(())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        BlockingDevice::open(Arc::clone(&self.0))?.write(offset, bytes, true).map_err(io::Error::other)
    }

    fn flush(&self) -> io::Result<()> {
        Ok(())
    }
}

/// A mock connection to the other node.
#[derive(Default)]
pub struct MockPeer {
    other: Mutex<Weak<VolumeEngine>>,
    position: AtomicU64,
    pub is_disconnected: AtomicBool,
    /// Whether the test delivers the reload requests itself.
    pub is_reload_delayed: AtomicBool,
    /// The volumes that were suspended on the other node.
    pub suspended: Mutex<Vec<Uuid>>,
    /// The volumes that this node has locked, and whether each lock is exclusive.
    pub locks: Mutex<BTreeMap<Uuid, bool>>,
    /// Runs while this node acquires its next activation lock.
    pub wait_hook: Mutex<Option<Box<dyn FnOnce() + Send>>>,
    /// Runs the next time that this node waits for the VG's change lock.
    pub change_lock_hook: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl MockPeer {
    fn next_position(&self) -> u64 {
        self.position.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn other(&self) -> Arc<VolumeEngine> {
        self.other.lock().unwrap().upgrade().unwrap()
    }
}

impl PeerNodes for MockPeer {
    fn step(&self, _: Uuid, step: clvm_core::cluster::BackupStep) -> Vec<String> {
        panic!("unexpected backup request: {step:?}")
    }

    fn nodes(&self) -> (u32, Vec<u32>) {
        panic!("unexpected backup request")
    }

    fn suspend(&self, group: Uuid, volumes: Vec<Uuid>) -> Result<(), VolumeError> {
        self.suspended.lock().unwrap().extend(&volumes);
        self.other().suspend_for_peer(group, &volumes, self.next_position())?;

        match self.is_disconnected.load(Ordering::Relaxed) {
            true => Err(VolumeError::new("node 2 is not responding")),
            false => Ok(()),
        }
    }

    fn reload(&self, group: Uuid) -> Vec<String> {
        if self.is_reload_delayed.load(Ordering::Relaxed) {
            return Vec::new();
        }
        self.other().reload(group, self.next_position()).err().map(|e| e.message).into_iter().collect()
    }

    fn claim(
        &self,
        _: &VolumeGroup,
        volume: &LogicalVolume,
        is_exclusive: bool,
    ) -> Result<Option<bool>, VolumeError> {
        let is_active = self.other().list().iter().any(|active| active.uuid == volume.uuid.to_string());
        if is_active && is_exclusive {
            return Err(VolumeError::busy(format!("{} is in use on the other node", volume.name)));
        }

        if let Some(hook) = self.wait_hook.lock().unwrap().take() {
            hook();
        }

        Ok(self.locks.lock().unwrap().insert(volume.uuid, is_exclusive))
    }

    fn release(&self, _: Uuid, volume: Uuid) {
        self.locks.lock().unwrap().remove(&volume);
    }

    fn activate(&self, group: &str, volumes: &[String]) -> Vec<String> {
        self.other().activate_for_peer(group, volumes).err().map(|e| e.message).into_iter().collect()
    }

    fn deactivate(&self, group: &str, volumes: &[String]) -> Vec<String> {
        self.other().deactivate_for_peer(group, volumes).err().map(|e| e.message).into_iter().collect()
    }

    fn lock_for_change(&self, group: &VolumeGroup, _: Duration) -> Result<Box<dyn Send>, VolumeError> {
        let hook = self.change_lock_hook.lock().unwrap().take();
        if let Some(hook) = hook {
            hook();
        }

        self.lock(group)
    }

    fn lock(&self, _: &VolumeGroup) -> Result<Box<dyn Send>, VolumeError> {
        Ok(Box::new(()))
    }
}

pub struct NodePair {
    pub nodes: [(Arc<Registry>, Arc<VolumeEngine>, Arc<MockPeer>); 2],
    pub host: [Arc<MockVolumeHost>; 2],
    pub label: Label,
    pub group: VolumeGroup,
    pub random: SeededRandom,
    pub test_dirs: [TestDir; 2],
}

impl NodePair {
    /// Creates two nodes that share a disk with a clustered group on it.
    pub fn new() -> NodePair {
        let disk: Arc<dyn BlockDevice> = Arc::new(MemoryDevice::new(256 * MIB, 512));
        let mut random = SeededRandom::new(5);
        let test_dirs = [TestDir::new(), TestDir::new()];

        // Do not scan the devices of the host that runs the test.
        for test_dir in &test_dirs {
            test_dir.write_file("/etc/lvm/lvm.conf", "devices { scan = [] }\n");
        }

        let host = [(); 2].map(|()| Arc::<MockVolumeHost>::default());
        let nodes = [0, 1].map(|node| {
            let test_dir = &test_dirs[node];
            let registry = Arc::<Registry>::default();
            assert!(registry.insert(DISK, Arc::clone(&disk)).is_ok());

            let host = Arc::clone(&host[node]);
            let volumes = Arc::new(VolumeEngine::new(test_dir.root().clone(), Arc::clone(&registry), host));
            (registry, volumes, Arc::<MockPeer>::default())
        });

        for (local, other) in [(0, 1), (1, 0)] {
            *nodes[local].2.other.lock().unwrap() = Arc::downgrade(&nodes[other].1);
            nodes[local].1.set_peer_nodes(Some(Arc::clone(&nodes[local].2) as Arc<dyn PeerNodes>));
        }

        let uuid = Uuid::random(&mut random);
        let device = SharedDisk(Arc::clone(&disk));
        let label = clvm_api::store::pv::create(&device, uuid, None, &PvLayout::default()).unwrap();
        let mut context = ChangeContext::new(&mut random, 1_800_000_000, "node1");
        let request = CreateGroup { is_clustered: true, ..CreateGroup::new("vg") };
        let group = create_group(&request, &[NewPv::of(&label, DISK)], &mut context).unwrap();
        let mut pair = NodePair { nodes, host, label, group: group.clone(), random, test_dirs };

        pair.commit(0, 0, group).unwrap();
        pair
    }

    pub fn commit(&mut self, node: usize, from: u32, next: VolumeGroup) -> Result<Vec<String>, VolumeError> {
        let text = next.print(&CreationInfo::default(), TextFormat::Disk);
        let group = next.uuid.to_string();
        let warnings = self.nodes[node].1.commit(&CommitRequest {
            group,
            from,
            text,
            devices: self.devices(),
            may_defer_merge: false,
        })?;

        self.group = next;
        Ok(warnings)
    }

    pub fn devices(&self) -> BTreeMap<String, String> {
        BTreeMap::from([(self.label.uuid.to_string(), DISK.to_owned())])
    }

    pub fn change(
        &mut self,
        node: usize,
        change: impl FnOnce(&VolumeGroup, &mut ChangeContext<'_>) -> clvm_formats::volume::ChangeResult,
    ) -> Result<Vec<String>, VolumeError> {
        let mut context = ChangeContext::new(&mut self.random, 1_800_000_000, "node1");
        let next = change(&self.group, &mut context).unwrap();
        self.commit(node, self.group.seqno, next)
    }

    pub fn activate(&self, node: usize, name: &str) {
        let group = "vg".to_owned();
        let volumes = vec![name.to_owned()];
        let devices = self.devices();
        let request = ActivateRequest { group, volumes, devices, ..ActivateRequest::default() };

        self.nodes[node].1.activate(&request).unwrap();
    }

    pub fn device(&self, node: usize, name: &str) -> Arc<dyn BlockDevice> {
        self.nodes[node].0.get(&format!("/dev/vg/{name}")).unwrap()
    }
}

pub fn linear(
    name: &'static str,
    extents: u32,
) -> impl FnOnce(&VolumeGroup, &mut ChangeContext<'_>) -> clvm_formats::volume::ChangeResult {
    move |group, context| {
        let request = CreateLv { name: Some(name), ..CreateLv::linear(group, SizeSpec::Extents(extents)) };
        create(group, &request, context)
    }
}
