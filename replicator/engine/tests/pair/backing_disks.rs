//! Tests of backing disks: sector sizes, the page cache, errors, hangs and rollbacks.

use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use block::{FencedReads, Gate, GateState, GatedDevice, Op};
use reactor::{FileDevice, FileOptions};
use replicator_formats::conf::MetaDisk;
use replicator_formats::conf::options::{DiskOptions, Fencing, OnIoError};
use replicator_formats::conf::request::{DeviceAction, ReplicatorReply, ReplicatorRequest};
use runtime::{health, state};
use testkit::command::TestCommand;
use testkit::loop_device::LoopDevice;
use testkit::wait::wait_for;

use super::node::create;
use super::{HANDLER_CALLS, SIZE, TestNode, ports, synced};

/// Connects both nodes and copies the data of `primary`.
pub fn join(primary: &TestNode, secondary: &TestNode) {
    let [one, two] = ports();
    primary.device(DeviceAction::Primary { force: true });
    primary.connect([one, two], false);
    secondary.connect([two, one], false);

    for node in [primary, secondary] {
        node.wait_for("the first sync", synced);
    }
}

fn attach(node: &TestNode, disk: &str) -> ReplicatorReply {
    let disk = disk.to_owned();
    let options = DiskOptions::default();
    node.call(&ReplicatorRequest::Attach { minor: node.minor, disk, meta_disk: MetaDisk::Internal, options })
}

fn sector_bytes(node: &TestNode) -> u32 {
    node.registry.get(&format!("/dev/drbd{}", node.minor)).unwrap().geometry().logical_block_bytes
}

/// A node whose disk is `/dev/gated`, and the gate that makes it hang or fail.
fn gated(directory: &Path, minor: u32, options: DiskOptions) -> (TestNode, Arc<Gate>) {
    let node = TestNode::without_resources(directory, minor);
    let gate = Arc::new(Gate::new(FencedReads::Refused));
    assert!(gate.set(GateState::Open { epoch: 1 }));

    let file = FileDevice::open(&node.disk, FileOptions::default()).unwrap();
    node.registry
        .insert("/dev/gated", Arc::new(GatedDevice::new(Arc::new(file), Arc::clone(&gate))))
        .unwrap();

    (node.attached_to("/dev/gated".into(), options), gate)
}

/// A node whose disk has sectors of 4096 bytes.
fn with_large_sectors(directory: &Path, minor: u32) -> TestNode {
    let node = TestNode::without_resources(directory, minor);
    let options = FileOptions { block_bytes: 4096, ..FileOptions::default() };
    let file = FileDevice::open_at_startup(&node.disk, &options, Instant::now()).unwrap();
    node.registry.insert("/dev/4kn", Arc::new(file)).unwrap();

    node.attached_to("/dev/4kn".into(), DiskOptions::default())
}

#[test]
fn sector_size_follows_the_data_and_survives_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let a = TestNode::start(directory.path(), 0);
    let b = with_large_sectors(directory.path(), 1);
    wait_for("the device has the sectors of its disk", || sector_bytes(&b) == 4096);
    join(&a, &b);
    a.open().write(512, &[7; 512], true).unwrap();
    a.device(DeviceAction::Secondary);
    b.wait_for("the peer keeps its disk", synced);
    a.stop();
    b.stop();

    let b = with_large_sectors(directory.path(), 1);
    b.device(DeviceAction::Primary { force: true });
    assert_eq!(sector_bytes(&b), 512);

    b.open().write(1024, &[8; 512], true).unwrap();
    assert_eq!(b.open().read(512, 1024).unwrap()[..], [[7; 512], [8; 512]].concat());

    // In the other direction, the node with small sectors adopts the large ones.
    let c = with_large_sectors(directory.path(), 2);
    let d = TestNode::start(directory.path(), 3);
    join(&c, &d);
    assert_eq!(sector_bytes(&d), 4096);

    [b, c, d].into_iter().for_each(TestNode::stop);
}

#[test]
fn full_resync_replaces_the_sector_size_of_earlier_data() {
    let directory = tempfile::tempdir().unwrap();
    let a = TestNode::start(directory.path(), 0);
    let b = with_large_sectors(directory.path(), 1);

    for action in [DeviceAction::Primary { force: true }, DeviceAction::Secondary, DeviceAction::Invalidate] {
        b.device(action);
    }

    join(&a, &b);
    assert_eq!(sector_bytes(&b), 512);

    [a, b].into_iter().for_each(TestNode::stop);
}

#[test]
fn hung_disk_is_detached_only_while_the_peer_is_up_to_date() {
    let directory = tempfile::tempdir().unwrap();
    let options = DiskOptions { disk_timeout_tenths: 30, ..DiskOptions::default() };
    let (a, gate) = gated(directory.path(), 80, options);
    let b = TestNode::start(directory.path(), 1);

    join(&a, &b);
    assert!(gate.set(GateState::Frozen { epoch: 2 }));

    // The write waits for the activity log, which is on the hung disk.
    a.open().write(0, &[1; 4096], true).unwrap();
    assert_eq!(
        (a.device(DeviceAction::DiskState).as_str(), b.bytes(0, 4096)),
        ("Diskless/UpToDate\n", vec![1; 4096])
    );
    assert!(!HANDLER_CALLS.lock().unwrap().contains(&("local-io-error".into(), 80)));

    let refused = attach(&a, "/dev/gated");
    assert!(refused.stderr.contains("still has requests in flight from its previous use"), "{refused:?}");
    assert!(gate.set(GateState::Open { epoch: 3 }));
    assert_eq!(attach(&a, "/dev/gated").code, 0);

    a.wait_for("the resync", synced);
    assert_eq!(a.bytes(0, 4096), [1; 4096]);

    // A disk that holds the only copy is not detached. Its health probe reports the stalled request.
    let options = DiskOptions { disk_timeout_tenths: 1, ..DiskOptions::default() };
    let (alone, gate) = gated(directory.path(), 81, options);
    alone.device(DeviceAction::Primary { force: true });
    assert!(gate.set(GateState::Frozen { epoch: 2 }));

    std::thread::scope(|scope| {
        let read = scope.spawn(|| alone.open().read(0, 4096).map(drop));
        wait_for("the probe has a request that is older than disk-timeout", || {
            let readings = health::verdict().readings;
            let mut own = readings
                .iter()
                .filter(|one| one.subject.scope == health::FailureScope::Device("/dev/drbd81".into()));

            own.any(|one| one.oldest_request.is_some_and(|age| age.as_secs() >= 2))
        });
        assert!(gate.set(GateState::Open { epoch: 3 }));

        read.join().unwrap().unwrap();
    });
    assert_eq!(alone.device(DeviceAction::DiskState), "UpToDate/DUnknown\n");

    [a, b, alone].into_iter().for_each(TestNode::stop);
}

#[test]
fn secondary_with_a_failed_disk_runs_its_handler_and_can_be_taken_down() {
    let directory = tempfile::tempdir().unwrap();
    let fencing = DiskOptions { fencing: Fencing::ResourceAndStonith, ..DiskOptions::default() };
    let a = TestNode::without_resources(directory.path(), 0).attached(fencing.clone());
    let (b, gate) =
        gated(directory.path(), 82, DiskOptions { on_io_error: OnIoError::CallLocalIoError, ..fencing });

    join(&a, &b);
    assert!(gate.set(GateState::Fenced { epoch: 2 }));

    a.open().write(0, &[1; 4096], true).unwrap();
    wait_for("local-io-error", || HANDLER_CALLS.lock().unwrap().contains(&("local-io-error".into(), 82)));
    a.wait_for("the peer's disk is gone", |status| status.contains("peer-disk:Diskless"));
    b.call_ok(&ReplicatorRequest::Down { resource: "r0".into() });
    a.open().write(0, &[2; 4096], true).unwrap();
    a.stop();
    b.stop();
}

#[test]
fn rolled_back_disk_is_refused_until_it_has_new_metadata() {
    let directory = tempfile::tempdir().unwrap();
    let a = TestNode::without_resources(directory.path(), 0);
    a.replicator.set_revision_dir(directory.path().join("revisions")).unwrap();

    let a = a.attached(DiskOptions::default());
    let b = TestNode::start(directory.path(), 1);
    join(&a, &b);

    let disk = a.disk.display().to_string();
    let snapshot = directory.path().join("snapshot");
    let detach = || a.call_ok(&ReplicatorRequest::Detach { minor: 0, force: false });
    detach();
    assert_eq!(attach(&a, &disk).code, 0, "a disk that was not rolled back");

    a.wait_for("the disk is back", synced);
    a.device(DeviceAction::SuspendIo);
    std::fs::copy(&disk, &snapshot).unwrap();
    a.device(DeviceAction::ResumeIo);
    a.open().write(32 << 20, &[1; 4096], true).unwrap();
    detach();
    std::fs::copy(&snapshot, &disk).unwrap();

    let refused = attach(&a, &disk);
    assert!(refused.stderr.contains("was rolled back"), "{refused:?}");

    create(&a.disk);
    assert_eq!(attach(&a, &disk).code, 0);

    a.wait_for("the full resync", synced);
    assert_eq!(a.bytes(32 << 20, 4096), [1; 4096]);

    a.stop();
    b.stop();
}

#[test]
fn retired_disk_is_refused_under_the_current_disks_name() {
    let directory = tempfile::tempdir().unwrap();
    let a = TestNode::without_resources(directory.path(), 0);
    a.replicator.set_revision_dir(directory.path().join("revisions")).unwrap();
    let a = a.attached(DiskOptions::default());
    let b = TestNode::start(directory.path(), 1);
    join(&a, &b);

    let disk = a.disk.display().to_string();
    let detach_and_copy = |name: &str| {
        a.call_ok(&ReplicatorRequest::Detach { minor: 0, force: false });
        std::fs::copy(&disk, directory.path().join(name)).unwrap();
    };
    let attach_copy = |name: &str| {
        std::fs::copy(directory.path().join(name), &disk).unwrap();
        attach(&a, &disk)
    };

    detach_and_copy("retired");
    create(&a.disk);
    assert_eq!(attach(&a, &disk).code, 0);
    a.wait_for("the full resync", synced);
    detach_and_copy("current");

    let refused = attach_copy("retired");
    assert!(refused.stderr.contains("is not the disk that this device last used"), "{refused:?}");

    // Release 0.3 recorded only the revision.
    let record = directory.path().join("revisions/minor-0.json");
    let old: EarlierRecord = state::read(&record).unwrap().unwrap();
    state::write(&record, &old, 0o644).unwrap();
    assert_eq!(attach_copy("retired").stderr, refused.stderr);

    assert_eq!(attach_copy("current").code, 0);
    a.stop();
    b.stop();
}

#[derive(serde::Serialize, serde::Deserialize)]
struct EarlierRecord {
    revision: u64,
}

impl state::Stored for EarlierRecord {
    const VERSION: u32 = 1;
}

#[test]
fn block_device_is_used_directly_and_stays_thin_needs_root_needs_losetup() {
    // A loop device on tmpfs can discard, but has no WRITE ZEROES: like a thin volume.
    let directory = tempfile::tempdir().unwrap();
    let memory = tempfile::tempdir_in("/dev/shm").unwrap();
    let image = memory.path().join("image");
    create(&image);

    let disk = LoopDevice::attach(&image, &["--sector-size", "4096"]).unwrap();
    let _ = TestCommand::new("blkdiscard").args(["--zeroout", "--length", "4096", disk.path()]).output();
    let a = TestNode::start(directory.path(), 0);
    let b = TestNode::without_resources(directory.path(), 1)
        .attached_to(disk.path().to_owned(), DiskOptions::default());

    join(&a, &b);
    let image = std::fs::File::options().read(true).write(true).open(image).unwrap();
    let used = || image.metadata().unwrap().blocks() * 512;
    assert!(used() < SIZE / 8, "the first sync allocated {} bytes", used());

    let device = a.open();
    device.write(0, &vec![7; 16 << 20], false).unwrap();

    let mut bytes = [0; 512];
    image.read_exact_at(&mut bytes, 1 << 20).unwrap();
    assert_eq!(bytes, [7; 512], "an acknowledged write is still in the page cache");

    image.write_all_at(b"rot", 1 << 20).unwrap();
    a.device(DeviceAction::Verify { start_sector: 0, stop_sector: 4096 });
    a.wait_for("the verify", |status| status.contains("replication:Established"));
    assert_eq!(a.replicator.view().unwrap()[0].volumes[0].out_of_sync_bytes, Some(4096));

    device.apply(Op::Discard, 0, 16 << 20).unwrap();
    assert!(used() < SIZE / 8, "{} bytes are allocated after a discard", used());

    drop(device);
    a.stop();
    b.stop();
}

#[test]
fn truncated_disk_is_detached_and_never_consistent_again() {
    for is_internal in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let a = TestNode::start(dir.path(), 0);
        let b = TestNode::without_resources(dir.path(), 1);
        let disk = b.disk.display().to_string();
        let metadata = dir.path().join("metadata");

        super::create_at(
            &metadata,
            1 << 20,
            replicator_formats::ondisk::MetadataLocation::Flexible,
            SIZE / 512,
        );
        let meta_disk = if is_internal {
            MetaDisk::Internal
        } else {
            MetaDisk::Dedicated(metadata.display().to_string())
        };

        let b = b.attached_on(disk.clone(), meta_disk.clone());
        join(&a, &b);

        let device = a.open();

        // A replicated write waits for the superblock write that ends the resync, which would otherwise restore the file's size.
        device.write(0, &[6; 4096], true).unwrap();
        let file = std::fs::File::options().write(true).open(&disk).unwrap();
        file.set_len(SIZE / 2).unwrap();

        // This write extends the file to the end of the data again.
        device.write(device.geometry().size_bytes - 4096, &[7; 4096], true).unwrap();
        a.wait_for("the peer has lost its disk", |status| status.contains("peer-disk:Diskless"));
        drop(device);
        a.stop();
        b.wait_for("the peer is gone", |status| status.contains("connection:Connecting"));
        file.set_len(SIZE).unwrap();

        let options = DiskOptions::default();
        let reply = b.call(&ReplicatorRequest::Attach { minor: 1, disk, meta_disk, options });
        let expected = if is_internal { "Diskless/" } else { "Inconsistent/" };
        assert!(b.device(DeviceAction::DiskState).starts_with(expected), "{reply:?}");

        b.stop();
    }
}
