//! Tests nodes that lose power, their peer, or both, and the resulting disk states and handler calls.

use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::channel;
use std::time::Duration;

use replicator_formats::conf::options::{DiskOptions, Fencing, NetOptions};
use replicator_formats::conf::request::{DeviceAction, OptionChanges, ReplicatorRequest};
use replicator_formats::conf::{HostAddress, TransportFamily};

use super::{TestNode, ports, synced};

/// The minor whose fence-peer handlers block until the test releases them. `FENCES_RELEASED` counts the released runs.
pub const SLOW_FENCE_MINOR: u32 = 70;
/// The minor whose handlers fail.
pub const FAILING_FENCE_MINOR: u32 = 71;
static FENCES_RELEASED: AtomicUsize = AtomicUsize::new(0);
static FENCES_STARTED: AtomicUsize = AtomicUsize::new(0);

/// The fence-peer handler for `SLOW_FENCE_MINOR`.
pub fn fence_when_released() {
    let number = FENCES_STARTED.fetch_add(1, Ordering::SeqCst);
    while FENCES_RELEASED.load(Ordering::SeqCst) <= number {
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn unreplicated_writes_survive_crash_and_peer_promotion() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path(), 0);
    let b = TestNode::start(dir.path(), 1);
    let [one, two] = ports();

    a.connect([one, two], false);
    b.connect([two, one], false);
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
    a.device(DeviceAction::NewCurrentUuid { clear_bitmap: true });
    a.device(DeviceAction::Primary { force: false });
    b.stop();
    a.wait_for("the peer is gone", |s| s.contains("connection:Connecting"));
    a.open().write(1 << 20, &[7; 4096], false).unwrap();
    a.device(DeviceAction::Secondary);

    // Stop without updating the metadata, as in a crash.
    a.stop();
    let b = TestNode::start(dir.path(), 1);
    b.connect([two, one], false);

    let a = std::thread::scope(|scope| {
        scope.spawn(|| b.device(DeviceAction::Primary { force: false }));
        let a = TestNode::start(dir.path(), 0);
        a.connect([one, two], false);
        a
    });

    assert_eq!(b.open().read(1 << 20, 4096).unwrap()[..], [7; 4096]);
    b.wait_for("the resync", synced);
    assert_eq!(b.bytes(1 << 20, 4096), [7; 4096]);

    a.stop();
    b.stop();
}

#[test]
fn initial_sync_resumes_after_both_nodes_lose_power() {
    let dir = tempfile::tempdir().unwrap();
    let [one, two] = ports();
    let begin = || {
        let a = TestNode::start(dir.path(), 0);
        let b = TestNode::start(dir.path(), 1);
        a.connect([one, two], false);
        b.connect([two, one], false);
        (a, b)
    };

    let (a, b) = begin();
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));

    let file = std::fs::File::options().write(true).open(&a.disk).unwrap();
    file.write_all_at(&[3; 5000], 9 << 20).unwrap();
    a.device(DeviceAction::PauseSync);
    a.device(DeviceAction::Primary { force: true });
    a.wait_for("the resync", |s| s.contains("replication:PausedSyncS"));
    a.stop();
    b.stop();

    let (a, b) = begin();
    a.wait_for("the resync", synced);
    assert_eq!(b.bytes(9 << 20, 5000), [3; 5000]);

    a.stop();
    b.stop();
}

#[test]
fn late_fence_handler_result_does_not_apply_to_next_peer_loss() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path(), SLOW_FENCE_MINOR);
    let b = TestNode::start(dir.path(), 1);
    let [one, two] = ports();

    a.connect([one, two], false);
    b.connect([two, one], false);
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
    a.device(DeviceAction::NewCurrentUuid { clear_bitmap: true });

    let settings = vec![("fencing".to_owned(), "resource-and-stonith".to_owned())];
    let changes = OptionChanges { set_defaults: false, settings };
    a.call_ok(&ReplicatorRequest::DiskOptions { minor: SLOW_FENCE_MINOR, changes });
    a.device(DeviceAction::Primary { force: false });
    b.stop();
    a.wait_for("the first loss", |s| s.contains("suspended:fencing"));

    let b = TestNode::start(dir.path(), 1);
    b.connect([two, one], false);
    a.wait_for("the peer is back", synced);
    b.stop();
    a.wait_for("the second loss", |s| s.contains("suspended:fencing"));

    let is_fenced = || a.replicator.view().unwrap()[0].has_fenced;
    assert!(!is_fenced());

    // The first handler outdated the peer, but the peer has been resynced since then.
    FENCES_RELEASED.store(1, Ordering::SeqCst);
    a.wait_for("the first handler has ended", |_| is_fenced());
    assert!(a.replicator.view().unwrap()[0].volumes[0].state.suspended_fencing);

    FENCES_RELEASED.store(2, Ordering::SeqCst);
    a.wait_for("the second handler has ended", |s| !s.contains("suspended"));
    a.stop();
}

#[test]
fn promotion_does_not_wait_for_failed_peer_to_time_out() {
    for was_primary in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let a = TestNode::start(dir.path(), 0);
        let b = TestNode::start(dir.path(), 1);
        let [one, two] = ports();

        a.device(DeviceAction::Primary { force: true });
        a.connect([one, two], false);
        b.connect([two, one], false);
        b.wait_for("the nodes are in sync", synced);

        // The target counts as outdated until the source has acknowledged the end of the resync. The negotiated promotion below can
        // complete only after that acknowledgement.
        a.wait_for("the source has finished the resync", synced);
        a.device(DeviceAction::Secondary);
        a.device(DeviceAction::Primary { force: false });
        b.wait_for("the peer is primary", |status| status.contains("role:Primary"));

        if !was_primary {
            a.device(DeviceAction::Secondary);
        }

        let (blocked, wait_until_blocked) = channel();
        let (release, released) = channel::<()>();
        assert!(a.reactor_thread.run(move |_| {
            blocked.send(()).unwrap();
            released.recv().unwrap_err();
        }));

        wait_until_blocked.recv().unwrap();

        // The peer has been silent for much less than the 10 s after which it would count as lost.
        b.device(DeviceAction::Primary { force: false });
        drop(release);
        a.stop();
        b.stop();
    }
}

#[test]
fn forced_promotion_succeeds_when_fence_handler_fails() {
    let dir = tempfile::tempdir().unwrap();
    let options = || DiskOptions { fencing: Fencing::ResourceOnly, ..DiskOptions::default() };
    let a = TestNode::without_resources(dir.path(), FAILING_FENCE_MINOR).attached(options());
    let b = TestNode::start(dir.path(), 1);
    let [one, two] = ports();

    a.device(DeviceAction::Primary { force: true });
    a.connect([one, two], false);
    b.connect([two, one], false);
    a.wait_for("the nodes are in sync", synced);
    a.device(DeviceAction::Secondary);
    b.stop();
    a.wait_for("the peer is gone", |s| s.contains("connection:Connecting"));

    let primary =
        |force| ReplicatorRequest::Device { minor: a.minor, action: DeviceAction::Primary { force } };
    assert_eq!(a.call(&primary(false)).code, 11);

    a.call_ok(&primary(true));
    a.open().write(0, &[7; 4096], true).unwrap();
    a.stop();
}

#[test]
fn discard_my_data_is_rejected_on_primary() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path(), 0);
    a.device(DeviceAction::Primary { force: true });

    let address = |port| HostAddress { family: TransportFamily::Ipv4, ip: "127.0.0.1".into(), port };
    let [one, two] = ports().map(address);
    let reply = a.call(&ReplicatorRequest::Connect {
        resource: "r0".into(),
        local: one,
        peer: two,
        options: NetOptions::default(),
        discard_my_data: true,
        tentative: false,
    });

    assert_eq!(reply.code, 10, "{reply:?}");
    assert!(reply.stderr.contains("(123) --discard-my-data not allowed when primary."), "{reply:?}");

    a.stop();
}
