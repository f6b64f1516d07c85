//! Tests with two nodes that use one group on a shared disk.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use block::{BlockDevice, MemoryDevice};
use clvm_engine::api::{ActivateRequest, ClusterActivation, CommitRequest, DeactivateRequest, DeviceRange};
use clvm_engine::{BootActivation, VolumeEngine, VolumeError};
use clvm_formats::metadata::VolumeGroup;
use clvm_formats::metadata::text::TextFormat;
use clvm_formats::metadata::vg::{CreationInfo, Flags};
use clvm_formats::volume::pv_selection::PvSelection;
use clvm_formats::volume::resize::{ExtendLv, extend};
use clvm_formats::volume::snapshot::{CreateSnapshot, create_snapshot};
use clvm_formats::volume::{ChangeContext, SizeSpec, remove};
use reactor::BlockingDevice;

use crate::node::{MIB, MockVolumeHost};
use crate::node_pair::{DISK, NodePair, linear};

#[test]
fn extension_on_one_node_is_immediately_usable_on_peer() {
    let mut pair = NodePair::new();
    pair.change(0, linear("shared", 4)).unwrap();
    pair.change(1, linear("between", 1)).unwrap();

    for node in 0..2 {
        pair.activate(node, "shared");
    }

    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        // A user on the second node does I/O throughout.
        let device = pair.device(1, "shared");
        let stop = &stop;
        let writes = scope.spawn(move || {
            let user = BlockingDevice::open(device).unwrap();
            let mut rounds = 0u32;

            // Run at least once, however late this thread starts.
            while rounds == 0 || !stop.load(Ordering::Relaxed) {
                rounds += 1;
                user.write(0, &[rounds as u8; 4096], false).unwrap();
                assert_eq!(user.read(0, 4096).unwrap()[..], [rounds as u8; 4096]);
            }
        });

        for extents in 5..12 {
            let size = SizeSpec::Extents(extents);
            let warnings = pair.change(0, |group, context| {
                let choice = PvSelection::all(group);
                let stripes = None;
                let request =
                    ExtendLv { name: "shared", size, is_added: false, stripes, choice, allocation: None };

                extend(group, &request, context)
            });

            assert_eq!(warnings.unwrap(), Vec::<String>::new());
            let sizes = [0, 1].map(|node| pair.device(node, "shared").geometry().size_bytes);
            assert_eq!(sizes, [u64::from(extents) * 4 * MIB; 2]);

            let last = sizes[0] - 4096;
            BlockingDevice::open(pair.device(0, "shared"))
                .unwrap()
                .write(last, &[extents as u8; 4096], true)
                .unwrap();

            let peer_user = BlockingDevice::open(pair.device(1, "shared")).unwrap();
            assert_eq!(peer_user.read(last, 4096).unwrap()[..], [extents as u8; 4096]);
        }

        stop.store(true, Ordering::Relaxed);
        writes.join().unwrap();
    });
}

#[test]
fn change_is_refused_if_a_node_cannot_apply_it() {
    let mut pair = NodePair::new();
    pair.change(0, linear("one", 4)).unwrap();
    pair.change(0, linear("two", 4)).unwrap();

    for node in 0..2 {
        pair.activate(node, "two");
    }

    assert!(pair.nodes[0].2.suspended.lock().unwrap().is_empty(), "a new volume must not suspend any I/O");
    pair.nodes[0].2.is_disconnected.store(true, Ordering::Relaxed);

    let before = pair.group.clone();
    let refused = pair.change(0, |group, _| remove::remove(group, "one"));
    assert_eq!(refused.unwrap_err().message, "node 2 is not responding");
    assert!(pair.nodes[1].1.suspended_vgs().is_empty(), "the other node must resume I/O");

    pair.nodes[0].2.is_disconnected.store(false, Ordering::Relaxed);
    assert_eq!(pair.group, before);

    pair.change(0, |group, _| remove::remove(group, "one")).unwrap();

    // Outside a cluster, the node cannot know what the other nodes are doing.
    pair.nodes[0].1.set_peer_nodes(None);
    let message = pair.change(0, linear("three", 1)).unwrap_err().message;
    assert!(message.contains("not in a cluster"), "{message}");
}

#[test]
fn commands_wait_for_node_to_join_cluster() {
    let mut pair = NodePair::new();
    let start_joining = |pair: &NodePair| {
        let (_, volumes, peer) = pair.nodes[0].clone();
        volumes.set_peer_nodes(None);
        *pair.host[0].join_error.lock().unwrap() = Some(clvm_engine::JoinError::NoQuorum("no quorum".into()));
        *pair.host[0].wait_hook.lock().unwrap() = Some(Box::new(move || volumes.set_peer_nodes(Some(peer))));
    };

    let is_active = |pair: &NodePair| [0, 1].map(|node| pair.nodes[node].0.get("/dev/vg/one").is_some());
    start_joining(&pair);
    pair.change(0, linear("one", 4)).unwrap();
    start_joining(&pair);

    let group = "vg".to_owned();
    let volumes = vec!["one".to_owned()];
    let devices = pair.devices();
    pair.nodes[0]
        .1
        .activate_cluster_wide(&ActivateRequest { group, volumes, devices, ..ActivateRequest::default() })
        .unwrap();
    assert_eq!(is_active(&pair), [true; 2]);

    // A node that fails to join reports why, and does not claim to have notified the others.
    pair.nodes[0].1.set_peer_nodes(None);
    let refused = pair.change(0, linear("two", 1)).unwrap_err();
    assert_eq!(refused.message, "VG vg is clustered, but this node has no quorum");

    let deactivation = DeactivateRequest { group: "vg".into(), ..DeactivateRequest::default() };
    let refused = pair.nodes[0].1.deactivate_cluster_wide(&deactivation).unwrap_err();
    assert_eq!(
        refused.message,
        "VG vg: cannot deactivate its volumes on the other nodes: this node has no quorum"
    );
    assert_eq!(is_active(&pair), [false, true]);

    start_joining(&pair);
    pair.nodes[0].1.deactivate_cluster_wide(&deactivation).unwrap();
    assert_eq!(is_active(&pair), [false; 2]);
}

/// lvm.conf as `lvmconf --enable-cluster` leaves it.
const CLUSTER_LVM_CONF: &str = "devices { scan = [] }\nglobal { locking_type = 3 }\n";

#[test]
fn groups_autoactivate_once_per_boot_not_on_daemon_restart() {
    let mut pair = NodePair::new();
    pair.change(0, linear("one", 4)).unwrap();
    pair.test_dirs[1].write_file("/etc/lvm/lvm.conf", CLUSTER_LVM_CONF);

    let (registry, volumes, peer) = pair.nodes[1].clone();
    BootActivation::default().poll(&volumes);

    let deactivated = volumes
        .deactivate(&DeactivateRequest { group: "vg".into(), ..DeactivateRequest::default() })
        .unwrap();
    assert_eq!(deactivated, ["/dev/vg/one"]);

    let next =
        VolumeEngine::new(pair.test_dirs[1].root().clone(), registry, Arc::<MockVolumeHost>::default());
    next.set_peer_nodes(Some(peer));
    BootActivation::default().poll(&next);
    assert_eq!(next.list(), []);
}

#[test]
fn backing_disk_of_pending_replicated_device_is_not_activated() {
    let mut pair = NodePair::new();
    pair.change(0, linear("one", 4)).unwrap();
    pair.test_dirs[1].write_file("/etc/lvm/lvm.conf", CLUSTER_LVM_CONF);

    let volumes = &pair.nodes[1].1;
    for (configured_backing_disks, active) in
        [(Ok(vec![DISK.to_owned()]), 0), (Err("drbd.conf: line 3".to_owned()), 0), (Ok(Vec::new()), 1)]
    {
        let is_known = configured_backing_disks.is_ok();
        *pair.host[1].configured_backing_disks.lock().unwrap() = Some(configured_backing_disks);
        BootActivation::default().poll(volumes);
        assert_eq!(volumes.list().len(), active);
        assert_eq!(volumes.activate_for_peer("vg", &["one".to_owned()]).is_ok(), is_known);
        assert_eq!(volumes.list().len(), active);
    }
}

#[test]
fn snapshot_is_refused_while_origin_is_active_on_two_nodes() {
    let mut pair = NodePair::new();
    pair.change(0, linear("one", 4)).unwrap();

    for node in 0..2 {
        pair.activate(node, "one");
    }

    let snapshot = |group: &VolumeGroup, context: &mut ChangeContext<'_>| {
        let size = SizeSpec::Extents(1);
        let choice = PvSelection::all(group);
        let chunk_size = 8;
        let is_read_only = false;
        let request =
            CreateSnapshot { name: Some("snap"), origin: "one", size, chunk_size, choice, is_read_only };

        create_snapshot(group, &request, context)
    };

    let refused = pair.change(0, snapshot).unwrap_err();
    assert!(refused.is_busy && refused.message.contains("in use on the other node"), "{refused}");

    pair.nodes[1]
        .1
        .deactivate(&DeactivateRequest { group: "vg".into(), ..DeactivateRequest::default() })
        .unwrap();

    pair.change(0, snapshot).unwrap();
}

#[test]
fn volume_in_use_on_another_node_cannot_be_removed_or_reduced() {
    let mut pair = NodePair::new();
    pair.change(0, linear("one", 4)).unwrap();
    pair.activate(1, "one");

    let remove = |group: &VolumeGroup, _: &mut ChangeContext<'_>| remove::remove(group, "one");
    let reduce = |group: &VolumeGroup, _: &mut ChangeContext<'_>| {
        clvm_formats::volume::resize::reduce(group, "one", 1, None)
    };
    let refused = [pair.change(0, remove).unwrap_err(), pair.change(0, reduce).unwrap_err()];

    assert!(
        refused.iter().all(|e| e.is_busy && e.message.contains("in use on the other node")),
        "{refused:?}"
    );

    let text = String::new();
    let group = pair.group.uuid.to_string();
    let from = pair.group.seqno;
    let devices = pair.devices();
    let error = pair.nodes[0]
        .1
        .commit(&CommitRequest { group, from, text, devices, may_defer_merge: false })
        .unwrap_err();

    assert!(error.message.contains("in use on the other node"), "{error}");
    assert!(pair.nodes[0].2.locks.lock().unwrap().is_empty(), "the refused changes left a lock behind");

    // The node that uses the volume may reduce and remove it.
    pair.change(1, reduce).unwrap();
    let one = pair.group.lvs[0].uuid;
    assert_eq!(
        pair.nodes[1].2.locks.lock().unwrap().get(&one),
        Some(&false),
        "the lock must be shared again"
    );

    pair.change(1, remove).unwrap();
    assert!(pair.nodes[1].2.locks.lock().unwrap().is_empty());
}

#[test]
fn refused_exclusive_activation_keeps_all_existing_locks() {
    let mut pair = NodePair::new();
    pair.change(0, linear("one", 4)).unwrap();
    pair.change(0, linear("two", 4)).unwrap();
    pair.activate(0, "one");

    for node in 0..2 {
        pair.activate(node, "two");
    }

    let before = pair.nodes[0].2.locks.lock().unwrap().clone();
    assert_eq!(before.values().collect::<Vec<_>>(), [&false; 2]);

    let volumes = vec!["one".to_owned(), "two".to_owned()];
    let group = "vg".to_owned();
    let devices = pair.devices();
    let cluster_activation = ClusterActivation::Exclusive;
    let request =
        ActivateRequest { group, volumes, devices, cluster_activation, ..ActivateRequest::default() };

    assert!(pair.nodes[0].1.activate(&request).unwrap_err().is_busy);
    assert_eq!(*pair.nodes[0].2.locks.lock().unwrap(), before);

    pair.nodes[1]
        .1
        .deactivate(&DeactivateRequest { group: "vg".into(), ..DeactivateRequest::default() })
        .unwrap();

    pair.nodes[0].1.activate(&request).unwrap();
    assert_eq!(pair.nodes[0].2.locks.lock().unwrap().values().collect::<Vec<_>>(), [&true; 2]);
}

#[test]
fn exclusive_lock_is_weakened_only_after_the_volume_is_recorded_as_shared() {
    let mut pair = NodePair::new();
    pair.change(0, linear("one", 4)).unwrap();

    let (_, engine, peer) = &pair.nodes[0];
    let activate = |cluster_activation| {
        let group = "vg".to_owned();
        let volumes = vec!["one".to_owned()];
        let devices = pair.devices();
        engine
            .activate(&ActivateRequest {
                group,
                volumes,
                devices,
                cluster_activation,
                ..ActivateRequest::default()
            })
            .unwrap();
    };

    activate(ClusterActivation::Exclusive);
    let observer = Arc::clone(engine);
    *peer.wait_hook.lock().unwrap() = Some(Box::new(move || assert!(observer.list()[0].is_shared)));
    activate(ClusterActivation::Local);
    assert_eq!(peer.locks.lock().unwrap().values().collect::<Vec<_>>(), [&false]);
}

#[test]
fn read_only_observer_can_read_pv_metadata_but_not_data() {
    /// A device as a read-only observer sees it.
    struct ObserverDevice(Arc<VolumeEngine>, &'static str);

    impl clvm_api::store::Device for ObserverDevice {
        fn name(&self) -> &str {
            self.1
        }
        fn size_bytes(&self) -> u64 {
            256 * MIB
        }
        fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
            let device = self.1.to_owned();
            let len = bytes.len() as u64;
            let range = DeviceRange { device, offset, bytes: len, data: String::new() };
            let data = self.0.read_metadata(&range).map_err(|e| io::Error::other(e.message))?.data;

            for (at, byte) in bytes.iter_mut().enumerate() {
                *byte = u8::from_str_radix(&data[2 * at..2 * at + 2], 16).unwrap();
            }
            Ok(())
        }
        fn write(&self, _: u64, _: &[u8]) -> io::Result<()> {
            Err(io::ErrorKind::PermissionDenied.into())
        }
        fn flush(&self) -> io::Result<()> {
            Ok(())
        }
    }

    let mut pair = NodePair::new();
    pair.change(0, linear("one", 4)).unwrap();

    let plain: Arc<dyn BlockDevice> = Arc::new(MemoryDevice::new(256 * MIB, 512));
    BlockingDevice::open(Arc::clone(&plain)).unwrap().write(0, &[7; 4096], true).unwrap();
    assert!(pair.nodes[0].0.insert("/dev/plain", plain).is_ok());

    let view = |name| ObserverDevice(Arc::clone(&pair.nodes[0].1), name);
    let found = clvm_api::store::scan_selected(
        vec![Arc::new(view(DISK))],
        clvm_api::store::scanner::DEVICE_SCAN_TIMEOUT,
    );
    assert_eq!(found.group(pair.group.uuid).unwrap().group.lvs.len(), 1);

    let read = |name, offset: u64| {
        let mut bytes = [1; 512];
        clvm_api::store::Device::read(&view(name), offset, &mut bytes).map(|()| bytes)
    };

    assert_eq!(read("/dev/plain", 0).unwrap(), [0; 512], "a device that is not a PV must read as zeroes");
    for (name, offset) in [(DISK, 8 * MIB), ("/dev/plain", 8 * MIB)] {
        let refused = read(name, offset).unwrap_err().to_string();
        assert!(refused.contains("can read only PV metadata"), "{refused}");
    }
}

#[test]
fn fenced_node_stops_writing() {
    let mut pair = NodePair::new();
    pair.change(0, linear("one", 4)).unwrap();
    pair.activate(1, "one");

    let user = BlockingDevice::open(pair.device(1, "one")).unwrap();
    user.write(0, &[1; 4096], true).unwrap();
    pair.nodes[1].1.fence_clustered_volumes("this node was fenced");
    assert!(user.write(0, &[2; 4096], true).is_err());
    assert!(pair.nodes[1].0.get("/dev/vg/one").is_none());

    let awaited = pair.nodes[1].1.awaiting_reactivation();
    assert_eq!(awaited, [("/dev/vg/one".to_owned(), "this node was fenced".to_owned())]);

    pair.activate(0, "one");
    assert_eq!(BlockingDevice::open(pair.device(0, "one")).unwrap().read(0, 4096).unwrap()[..], [1; 4096]);
}

#[test]
fn volume_activated_during_self_fencing_is_also_released() {
    let mut pair = NodePair::new();
    for name in ["one", "two"] {
        pair.change(0, linear(name, 4)).unwrap();
    }

    pair.activate(1, "one");
    let volumes = Arc::clone(&pair.nodes[1].1);
    let first = pair.device(1, "one");
    let (sender, receiver) = std::sync::mpsc::channel();

    let wait_hook = move || {
        let user = BlockingDevice::open(first).unwrap();
        sender
            .send(std::thread::spawn(move || volumes.fence_clustered_volumes("this node was fenced")))
            .unwrap();

        while user.write(0, &[1; 4096], true).is_ok() {}
    };

    *pair.nodes[1].2.wait_hook.lock().unwrap() = Some(Box::new(wait_hook));
    pair.activate(1, "two");
    receiver.recv().unwrap().join().unwrap();
    assert!(pair.nodes[1].0.get("/dev/vg/two").is_none() && pair.nodes[1].1.list().is_empty());
    assert_eq!(pair.nodes[1].1.awaiting_reactivation().len(), 2);
}

#[test]
fn activation_mode_determines_nodes_where_volume_is_active() {
    let mut pair = NodePair::new();
    pair.change(0, linear("one", 4)).unwrap();

    let request = |cluster_activation| {
        let group = "vg".to_owned();
        let volumes = vec!["one".to_owned()];
        ActivateRequest {
            group,
            volumes,
            devices: pair.devices(),
            cluster_activation,
            ..ActivateRequest::default()
        }
    };

    let is_active = || [0, 1].map(|node| pair.nodes[node].0.get("/dev/vg/one").is_some());
    let deactivation = DeactivateRequest { group: "vg".into(), ..DeactivateRequest::default() };

    for (cluster_activation, expected) in [
        (ClusterActivation::Automatic, [true; 2]),
        (ClusterActivation::Shared, [true; 2]),
        (ClusterActivation::Exclusive, [true, false]),
        (ClusterActivation::Local, [true, false]),
    ] {
        pair.nodes[0].1.activate_cluster_wide(&request(cluster_activation)).unwrap();
        assert_eq!(is_active(), expected, "{cluster_activation:?}");
        pair.nodes[0].1.deactivate_cluster_wide(&deactivation).unwrap();
        assert_eq!(is_active(), [false; 2], "{cluster_activation:?}");
    }
}

impl NodePair {
    /// Renames the disk on each node to that node's entry in `names`.
    fn rename_disk(&self, names: [&str; 2]) -> [BTreeMap<String, String>; 2] {
        [0, 1].map(|node| {
            let registry = &self.nodes[node].0;
            let disk = registry.remove(DISK).unwrap();
            assert!(registry.insert(names[node], disk).is_ok());
            BTreeMap::from([(self.label.uuid.to_string(), names[node].to_owned())])
        })
    }

    fn set_clustered(
        &mut self,
        devices: &BTreeMap<String, String>,
        is_clustered: bool,
    ) -> Result<(), VolumeError> {
        let mut next = self.group.clone();
        next.flags.set(&Flags::CLUSTERED, is_clustered);
        next.seqno += 1;

        let text = next.print(&CreationInfo::default(), TextFormat::Disk);
        let group = next.uuid.to_string();
        self.nodes[0].1.commit(&CommitRequest {
            group,
            from: self.group.seqno,
            text,
            devices: devices.clone(),
            may_defer_merge: false,
        })?;

        self.group = next;
        Ok(())
    }

    fn activate_with_devices(
        &self,
        node: usize,
        devices: &BTreeMap<String, String>,
    ) -> Result<(), VolumeError> {
        let group = "vg".to_owned();
        let volumes = vec!["one".to_owned()];
        let devices = devices.clone();
        self.nodes[node].1.activate(&ActivateRequest {
            group,
            volumes,
            devices,
            ..ActivateRequest::default()
        })
    }
}

#[test]
fn active_group_does_not_start_to_share_a_disk_that_fencing_misses() {
    let mut pair = NodePair::new();
    let devices = pair.devices();
    pair.change(0, linear("one", 4)).unwrap();
    pair.activate(0, "one");

    *pair.host[0].fence_gap.lock().unwrap() = Some("no fence".into());
    pair.set_clustered(&devices, false).unwrap();

    assert_eq!(pair.set_clustered(&devices, true).unwrap_err().message, "VG vg: no fence");
}

#[test]
fn nbd_export_is_refused_as_pv_of_clustered_group() {
    let mut pair = NodePair::new();
    pair.change(0, linear("one", 4)).unwrap();

    let [export, image] = pair.rename_disk(["nbd://store1/pv", "rbd:disks/pv"]);
    let is_refused =
        |result: Result<(), VolumeError>| result.unwrap_err().message.contains("for one node at a time");
    assert!(is_refused(pair.activate_with_devices(0, &export)));
    assert!(is_refused(pair.set_clustered(&export, true)));

    pair.set_clustered(&export, false).unwrap();
    assert!(is_refused(pair.set_clustered(&export, true)));

    pair.activate_with_devices(1, &image).unwrap();
}

#[test]
fn unclustered_volume_on_remote_disk_is_active_on_one_node_only() {
    for names in [
        ["nbd://store1/pv", "nbd://192.0.2.1:10809/pv?x-timeout=9"],
        ["rbd:disks/pv:id=web1", "rbd:disks/pv:id=web2:conf=/etc/other.conf"],
    ] {
        let mut pair = NodePair::new();
        pair.change(0, linear("one", 4)).unwrap();

        let [first, second] = pair.rename_disk(names);
        pair.set_clustered(&first, false).unwrap();
        pair.activate_with_devices(0, &first).unwrap();

        let lock_name = pair.host[0].locks.lock().unwrap().first().cloned();
        *pair.host[1].held_by_peer.lock().unwrap() = Some(lock_name.expect("the first node holds a lock"));

        let refused = pair.activate_with_devices(1, &second).unwrap_err();
        assert_eq!(refused.message, "Logical volume vg/one is in use on node 2");
    }
}
