//! Tests DRBD's rules for the handlers `fence-peer`, `unfence-peer` and `before-resync-source`.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, AtomicUsize, Ordering};

use replicator_formats::conf::options::{DiskOptions, Fencing};
use replicator_formats::conf::request::{DeviceAction, ReplicatorRequest};
use replicator_formats::wire::ConnectionState;
use testkit::wait::wait_for;

use super::backing_disks::join;
use super::{TestNode, ports, synced};

#[derive(Default)]
struct MockHandlers {
    fence_code: AtomicI32,
    unfenced: AtomicUsize,
}

fn start(directory: &Path, minor: u32, handlers: &Arc<MockHandlers>) -> TestNode {
    let handlers = Arc::clone(handlers);
    let run = move |name: &str, _: u32| {
        handlers.unfenced.fetch_add(usize::from(name == "unfence-peer"), Ordering::SeqCst);
        Some(if name == "fence-peer" { handlers.fence_code.load(Ordering::SeqCst) } else { 0 })
    };

    let options = DiskOptions { fencing: Fencing::ResourceOnly, ..DiskOptions::default() };
    TestNode::of_cluster(directory, minor, Arc::new(()), Arc::new(run)).attached(options)
}

#[test]
fn exit_code_of_fence_peer_decides_whether_a_consistent_disk_is_promoted() {
    for (code, exit, disks) in [
        (3, 0, "UpToDate/Inconsistent\n"),
        (4, 0, "UpToDate/Outdated\n"),
        (5, 17, "Consistent/DUnknown\n"),
        (6, 17, "Outdated/DUnknown\n"),
        (7, 0, "UpToDate/Outdated\n"),
        (1, 17, "Consistent/DUnknown\n"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let handlers = Arc::<MockHandlers>::default();
        let a = start(directory.path(), 0, &handlers);
        let b = TestNode::start(directory.path(), 1);
        let [one, two] = ports();

        a.connect([one, two], false);
        b.connect([two, one], false);
        a.wait_for("the nodes are connected", |status| status.contains("peer-disk:Inconsistent"));
        a.device(DeviceAction::NewCurrentUuid { clear_bitmap: true });
        a.stop();
        b.stop();

        let a = start(directory.path(), 0, &handlers);
        handlers.fence_code.store(code, Ordering::SeqCst);

        let reply =
            a.call(&ReplicatorRequest::Device { minor: 0, action: DeviceAction::Primary { force: false } });
        assert_eq!(
            (reply.code, a.device(DeviceAction::DiskState).as_str()),
            (exit, disks),
            "exit code {code}"
        );
        assert_eq!(a.open().read(0, 512).is_ok(), exit == 0, "only a primary can be read");

        a.stop();
    }
}

#[test]
fn peer_is_unfenced_after_daemon_restart() {
    let directory = tempfile::tempdir().unwrap();
    let before = Arc::<MockHandlers>::default();
    before.fence_code.store(4, Ordering::SeqCst);

    let a = start(directory.path(), 0, &before);
    let b = TestNode::start(directory.path(), 1);
    join(&a, &b);
    b.stop();
    a.wait_for("the peer is fenced", |_| a.device(DeviceAction::DiskState) == "UpToDate/Outdated\n");
    a.device(DeviceAction::Secondary);
    a.stop();

    let after = Arc::<MockHandlers>::default();
    let [one, two] = ports();
    let a = start(directory.path(), 0, &after);
    let b = TestNode::start(directory.path(), 1);

    a.connect([one, two], false);
    b.connect([two, one], false);
    a.wait_for("the peer is back", synced);
    wait_for("unfence-peer", || after.unfenced.load(Ordering::SeqCst) > 0);
    a.stop();
    b.stop();
}

#[test]
fn before_resync_source_aborts_the_resync_unless_it_exits_with_0_or_3() {
    for code in [3, 1] {
        let directory = tempfile::tempdir().unwrap();
        let run = move |name: &str, _: u32| Some(if name == "before-resync-source" { code } else { 0 });
        let a = TestNode::of_cluster(directory.path(), 0, Arc::new(()), Arc::new(run))
            .attached(DiskOptions::default());
        let b = TestNode::start(directory.path(), 1);
        let [one, two] = ports();

        a.device(DeviceAction::Primary { force: true });
        a.connect([one, two], false);
        b.connect([two, one], false);

        if code == 3 {
            a.wait_for("the resync has finished", synced);
        } else {
            wait_for("the source has disconnected", || {
                a.replicator.view().unwrap()[0].connection_state() == ConnectionState::StandAlone
            });
            b.wait_for("the target is unchanged", |status| status.contains("  disk:Inconsistent"));
        }

        a.stop();
        b.stop();
    }
}
