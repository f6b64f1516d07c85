//! Tests reads from a thread that runs its own ring, as a target's threads do. Such reads go directly to the disk, but must still
//! wait for overlapping writes, suspensions and the lease.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use block::{Buf, Bufs, Channel, CompletionHandler, Gate, GateState, GatedDevice};
use reactor::{FileDevice, FileOptions, Ring};
use replicator_formats::conf::options::DiskOptions;
use replicator_formats::conf::request::{DeviceAction, ReplicatorRequest};
use testkit::wait::wait_for;
use world::disk::contract;

use super::dual_primary::two_primaries;
use super::{TestNode, mock_clusters, ports, synced};

#[derive(Default)]
struct ReadResult(RefCell<Option<u8>>);

impl CompletionHandler for ReadResult {
    fn complete(&self, _: u64, request: block::Request) {
        assert_eq!(request.result, Ok(()));
        self.0.replace(Some(request.bufs[0][0]));
    }
}

struct RingReader {
    channel: Rc<dyn Channel>,
    ring: Rc<Ring>,
    result: Rc<ReadResult>,
}

impl RingReader {
    fn of(node: &TestNode) -> RingReader {
        let ring = Ring::new().unwrap();
        let device = node.registry.get(&format!("/dev/drbd{}", node.minor));
        RingReader {
            channel: device.unwrap().open(&ring.channel_context()).unwrap(),
            ring,
            result: Rc::default(),
        }
    }

    fn submit_read(&self, offset: u64) -> &RingReader {
        if let Some(block::FastRead::Bytes(data)) = self.channel.read_now(offset, 4096, false) {
            self.result.0.replace(Some(data[0]));
            return self;
        }

        let mut read = block::Request::read(offset, Bufs::from_iter([Buf::zeroed(4096)]));
        read.push_frame(self.result.clone(), 0);
        self.channel.submit(read);
        self
    }

    /// Returns the first byte of the read, if it completes within `time`.
    fn result_within(&self, time: Duration) -> Option<u8> {
        let began = Instant::now();
        loop {
            self.ring.complete();
            let reply = self.result.0.take();
            if reply.is_some() || began.elapsed() > time {
                return reply;
            }

            self.ring.submit_and_wait(reactor::clock::now() + Duration::from_millis(5)).unwrap();
            while self.ring.next_event().is_some() {}
        }
    }

    fn wait_for_byte(&self) -> u8 {
        self.result_within(Duration::from_secs(30)).unwrap()
    }

    fn is_blocked(&self) -> bool {
        self.result_within(Duration::from_millis(200)).is_none()
    }

    /// Reads while the replicator's thread is blocked.
    fn read_while_engine_blocked(&self, node: &TestNode, offset: u64) -> u8 {
        let (release, held) = std::sync::mpsc::channel::<()>();
        assert!(node.reactor_thread.run(move |_| _ = held.recv()));

        let first = self.submit_read(offset).wait_for_byte();
        drop(release);
        first
    }
}

/// Returns a primary and its peer, each with an I/O gate in front of its disk.
fn behind_gates(dir: &std::path::Path) -> [(TestNode, Arc<Gate>); 2] {
    let nodes = [0, 1].map(|minor| {
        let node = TestNode::without_resources(dir, minor);
        let gate = Arc::new(Gate::default());
        let file = FileDevice::open(&node.disk, FileOptions::default()).unwrap();
        node.registry
            .insert("/dev/slow", Arc::new(GatedDevice::new(Arc::new(file), Arc::clone(&gate))))
            .unwrap();

        (node.attached_to("/dev/slow".into(), DiskOptions::default()), gate)
    });

    let [(a, _), (b, _)] = &nodes;
    let [one, two] = ports();
    a.connect([one, two], false);
    b.connect([two, one], false);
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
    a.device(DeviceAction::NewCurrentUuid { clear_bitmap: true });
    a.wait_for("equal disks", synced);
    a.device(DeviceAction::Primary { force: false });
    nodes
}

#[test]
fn read_waits_only_for_overlapping_unreplicated_write() {
    let dir = tempfile::tempdir().unwrap();
    let [(a, _), (b, peer_gate)] = behind_gates(dir.path());
    a.open().write(1 << 20, &[1; 4096], false).unwrap();

    let user = RingReader::of(&a);
    assert!(peer_gate.set(GateState::Frozen { epoch: 1 }));

    std::thread::scope(|scope| {
        scope.spawn(|| a.open().write(0, &[2; 4096], false).unwrap());
        wait_for("the local write", || a.bytes(0, 1) == [2]);
        assert_eq!(user.read_while_engine_blocked(&a, 1 << 20), 1);

        let waits = user.submit_read(0).is_blocked();
        assert!(peer_gate.set(GateState::Open { epoch: 2 }));
        assert!(waits, "a read returned data that a failover would lose");
        assert_eq!(user.wait_for_byte(), 2);
    });
    assert_eq!(user.read_while_engine_blocked(&a, 0), 2);
    assert_eq!(a.replicator.view().unwrap()[0].volumes[0].done.read_bytes, 3 * 4096);

    drop(user);
    a.stop();
    b.stop();
}

#[test]
fn in_flight_read_is_held_when_io_is_suspended() {
    let dir = tempfile::tempdir().unwrap();
    let [(a, local_gate), (b, _)] = behind_gates(dir.path());
    let user = RingReader::of(&a);
    assert!(local_gate.set(GateState::Frozen { epoch: 1 }) && user.submit_read(0).is_blocked());
    assert_eq!(a.replicator.view().unwrap()[0].volumes[0].pending.upper, 1);

    std::thread::scope(|scope| {
        scope.spawn(|| a.device(DeviceAction::SuspendIo));
        a.wait_for("I/O is suspended", |s| s.contains("suspended:user"));
        assert!(local_gate.set(GateState::Open { epoch: 2 }));
    });
    assert!(user.is_blocked());

    a.device(DeviceAction::ResumeIo);
    assert_eq!(user.wait_for_byte(), 0);

    drop(user);
    a.stop();
    b.stop();
}

#[test]
fn detach_releases_disk_and_reads_use_newly_attached_disk() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b, _) = TestNode::two(dir.path());
    a.open().write(0, &[1; 4096], false).unwrap();

    let user = RingReader::of(&a);
    assert_eq!(user.read_while_engine_blocked(&a, 0), 1);

    a.call_ok(&ReplicatorRequest::Detach { minor: a.minor, force: false });
    a.open().write(0, &[2; 4096], false).unwrap();
    assert_eq!(user.submit_read(0).wait_for_byte(), 2);

    let began = Instant::now();
    while FileDevice::open(&a.disk, FileOptions::default()).is_err() {
        assert!(
            user.is_blocked() && began.elapsed() < Duration::from_secs(30),
            "a user's thread keeps the disk"
        );
    }

    let disk = a.disk.display().to_string();
    let options = DiskOptions::default();
    let meta_disk = replicator_formats::conf::MetaDisk::Internal;
    a.call_ok(&ReplicatorRequest::Attach { minor: a.minor, disk, meta_disk, options });
    assert_eq!(user.submit_read(0).wait_for_byte(), 2);

    a.wait_for("the disk is up to date", synced);

    // The source may not have acknowledged the end of the resync yet.
    a.open().write(0, &[3; 4096], false).unwrap();
    a.open().flush().unwrap();
    assert_eq!(user.read_while_engine_blocked(&a, 0), 3);

    drop(user);
    a.stop();
    b.stop();
}

#[test]
fn node_without_valid_lease_holds_reads() {
    let dir = tempfile::tempdir().unwrap();
    let mock_clusters = mock_clusters();
    let [a, b] = two_primaries(dir.path(), &mock_clusters);
    let user = RingReader::of(&a);

    b.open().write(0, &[1; 4096], false).unwrap();
    assert_eq!(user.read_while_engine_blocked(&a, 0), 1);

    mock_clusters[0].has_lease.store(false, Ordering::Release);
    assert!(user.submit_read(0).is_blocked());

    mock_clusters[0].has_lease.store(true, Ordering::Release);
    assert_eq!(user.wait_for_byte(), 1);

    drop(user);
    a.stop();
    b.stop();
}

#[test]
fn cached_read_needs_no_request_unless_a_write_is_unreplicated() {
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let [(a, _), (b, peer_gate)] = behind_gates(dir.path());
    a.open().write(0, &[1; 4096], false).unwrap();

    let user = RingReader::of(&a);
    let reads_at_once = || user.channel.read_now(0, 4096, false).is_some();
    wait_for("a read without a request", reads_at_once);
    assert!(peer_gate.set(GateState::Frozen { epoch: 1 }));

    std::thread::scope(|scope| {
        scope.spawn(|| a.open().write(0, &[2; 4096], false).unwrap());
        wait_for("the local write", || a.bytes(0, 1) == [2]);

        let has_read = reads_at_once();
        assert!(peer_gate.set(GateState::Open { epoch: 2 }));
        assert!(!has_read, "a read returned data that a failover would lose");
    });

    drop(user);
    a.stop();
    b.stop();
}

#[test]
fn primary_keeps_the_device_contract() {
    let dir = tempfile::tempdir().unwrap();
    let [(a, _), (b, _)] = behind_gates(dir.path());
    let device = a.registry.get(&format!("/dev/drbd{}", a.minor)).unwrap();
    let blocking = a.open();

    contract::check_from_outside(&*device, &contract::Client::new(move |request| blocking.run(request)));

    a.stop();
    b.stop();
}
