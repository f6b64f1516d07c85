//! Tests of requests that overlap with a change on another node.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use block::{Geometry, ResizeWatcher};
use clvm_engine::api::{CommitRequest, DeactivateRequest};
use clvm_engine::{MaintenanceWorker, VolumeEngine};
use clvm_formats::metadata::Uuid;
use clvm_formats::metadata::text::TextFormat;
use clvm_formats::metadata::vg::{Allocation, CreationInfo};
use clvm_formats::volume::pv_selection::PvSelection;
use clvm_formats::volume::pvmove::{PvMoveRequest, start_move};
use clvm_formats::volume::resize::{ExtendLv, extend};
use clvm_formats::volume::snapshot::{CreateSnapshot, create_snapshot};
use clvm_formats::volume::{SizeSpec, remove};
use reactor::BlockingDevice;

use crate::node::MIB;
use crate::node_pair::{NodePair, linear};

#[test]
fn late_reload_does_not_resume_next_change() {
    let mut pair = NodePair::new();
    pair.change(0, linear("one", 4)).unwrap();
    pair.activate(1, "one");

    let volumes = &pair.nodes[1].1;
    let group = pair.group.uuid;

    // A reload arrives late, after the next change has begun. This can happen if the cluster has stopped waiting for the reload's
    // sender.
    volumes.suspend_for_peer(group, &[], 105).unwrap();
    volumes.reload(group, 104).unwrap();
    assert_eq!(volumes.suspended_vgs(), ["vg"]);

    volumes.reload(group, 106).unwrap();
    assert_eq!(volumes.suspended_vgs(), Vec::<String>::new());

    // A suspend request that arrives after its change has finished.
    volumes.suspend_for_peer(group, &[], 103).unwrap();
    assert_eq!(volumes.suspended_vgs(), Vec::<String>::new());

    volumes.mark_suspends_processed(106);
    volumes.suspend_for_peer(group, &[], 107).unwrap();
    assert_eq!(volumes.suspended_vgs(), ["vg"]);
}

#[test]
fn next_suspend_does_not_resume_volumes_that_await_reload() {
    let mut pair = NodePair::new();
    for name in ["one", "two"] {
        pair.change(0, linear(name, 4)).unwrap();
        pair.activate(1, name);
    }

    let volumes = &pair.nodes[1].1;
    let group = pair.group.uuid;
    let [one, two] = ["one", "two"].map(|name| pair.group.lv(name).unwrap().uuid);

    // The reloads at positions 102 and 104 have failed or are still queued.
    for (volume, position) in [(one, 101), (two, 103), (two, 105)] {
        volumes.suspend_for_peer(group, &[volume], position).unwrap();
    }

    let is_reloading = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        for name in ["one", "two"] {
            let device = pair.device(1, name);
            scope.spawn(move || {
                BlockingDevice::open(device).unwrap().write(0, &[1; 4096], false).unwrap();
                assert!(is_reloading.load(Ordering::SeqCst), "{name} resumed before the reload");
            });
        }

        // Give the writes a chance to complete if a volume has resumed.
        std::thread::sleep(Duration::from_millis(200));
        is_reloading.store(true, Ordering::SeqCst);
        volumes.reload(group, 106).unwrap();
    });
    assert_eq!(volumes.suspended_vgs(), Vec::<String>::new());
}

/// Creates a pair whose first node has extended LV "one" to 20 MiB. The second node uses the LV, and has not reloaded it.
fn pair_awaiting_reload() -> NodePair {
    let mut pair = NodePair::new();
    pair.change(0, linear("one", 4)).unwrap();
    pair.activate(1, "one");
    pair.nodes[0].2.is_reload_delayed.store(true, Ordering::Relaxed);

    let result = pair.change(0, |group, context| {
        let size = SizeSpec::Extents(5);
        let choice = PvSelection::all(group);
        let stripes = None;
        let request = ExtendLv { name: "one", size, is_added: false, stripes, choice, allocation: None };

        extend(group, &request, context)
    });

    result.unwrap();
    pair
}

#[test]
fn late_reload_does_not_swap_table_that_next_change_has_suspended() {
    let pair = pair_awaiting_reload();
    let volumes = &pair.nodes[1].1;
    let group = pair.group.uuid;
    let device = pair.device(1, "one");

    volumes.suspend_for_peer(group, &[], 105).unwrap();
    volumes.reload(group, 104).unwrap();
    assert_eq!(device.geometry().size_bytes, 16 * MIB, "the late reload swapped the table and resumed I/O");

    volumes.reload(group, 106).unwrap();
    assert_eq!(device.geometry().size_bytes, 20 * MIB);
    assert_eq!(volumes.suspended_vgs(), Vec::<String>::new());
}

#[test]
fn suspend_is_refused_during_reload() {
    /// Sends the next change's suspend request during the table swap, and records whether the request was refused as busy.
    struct NextChange(Arc<VolumeEngine>, Uuid, AtomicBool);

    impl ResizeWatcher for NextChange {
        fn resized(&self, _: Geometry) {
            let result = self.0.suspend_for_peer(self.1, &[], 105);
            self.2.store(result.is_err_and(|e| e.is_busy), Ordering::Relaxed);
        }
    }

    let pair = pair_awaiting_reload();
    let volumes = &pair.nodes[1].1;
    let group = pair.group.uuid;
    let next_change = Arc::new(NextChange(Arc::clone(volumes), group, AtomicBool::new(false)));
    let watcher: Weak<NextChange> = Arc::downgrade(&next_change);

    pair.device(1, "one").watch_size(watcher);
    volumes.reload(group, 104).unwrap();
    assert!(next_change.2.load(Ordering::Relaxed), "the suspend request was accepted during the reload");

    volumes.suspend_for_peer(group, &[], 107).unwrap();
    assert_eq!(volumes.suspended_vgs(), ["vg"]);
}

#[test]
fn activation_reads_metadata_only_after_it_has_the_change_lock() {
    let mut pair = NodePair::new();
    pair.change(0, linear("one", 4)).unwrap();

    // The first node shrinks the volume while the second waits for the lock. The reload has not arrived yet.
    let mut next = pair.group.clone();
    (next.seqno, next.lvs[0].segments[0].extent_count) = (next.seqno + 1, 2);

    let group = next.uuid.to_string();
    let text = next.print(&CreationInfo::default(), TextFormat::Disk);
    let request = CommitRequest {
        group,
        from: pair.group.seqno,
        text,
        devices: pair.devices(),
        may_defer_merge: false,
    };

    let first = Arc::clone(&pair.nodes[0].1);
    pair.nodes[0].2.is_reload_delayed.store(true, Ordering::Relaxed);
    *pair.nodes[1].2.change_lock_hook.lock().unwrap() =
        Some(Box::new(move || drop(first.commit(&request).unwrap())));
    pair.activate(1, "one");
    assert_eq!(pair.device(1, "one").geometry().size_bytes, 8 * MIB);
}

#[test]
fn activation_for_peer_does_not_swap_suspended_tables() {
    let mut pair = pair_awaiting_reload();
    pair.change(0, linear("two", 1)).unwrap();

    let volumes = &pair.nodes[1].1;
    let two = ["two".to_owned()];
    assert!(volumes.activate_for_peer("vg", &two).unwrap_err().is_busy);
    assert_eq!(pair.device(1, "one").geometry().size_bytes, 16 * MIB);

    volumes.reload(pair.group.uuid, 106).unwrap();
    volumes.activate_for_peer("vg", &two).unwrap();
}

#[test]
fn snapshots_of_origin_cannot_change_while_another_node_merges_into_it() {
    let mut pair = NodePair::new();
    pair.change(0, linear("one", 2)).unwrap();

    for name in ["merged", "other"] {
        let created = pair.change(0, |group, context| {
            let size = SizeSpec::Extents(2);
            let name = Some(name);
            let choice = PvSelection::all(group);
            let request =
                CreateSnapshot { name, origin: "one", size, chunk_size: 8, choice, is_read_only: false };

            create_snapshot(group, &request, context)
        });
        created.unwrap();
    }

    let mut backup = pair.group.clone();
    pair.change(1, |group, _| clvm_formats::volume::convert::merge_snapshot(group, "merged")).unwrap();
    pair.activate(1, "one");
    backup.seqno = pair.group.seqno + 1;

    for next in [backup, remove::remove(&pair.group, "other").unwrap()] {
        let refused = pair.commit(0, pair.group.seqno, next).unwrap_err();
        assert_eq!(refused.message, "one is in use on the other node");
    }

    pair.change(1, |group, _| remove::remove(group, "other")).unwrap();
}

#[test]
fn move_is_not_finished_if_volume_was_deactivated_after_the_copy() {
    let mut pair = NodePair::new();
    pair.change(0, linear("one", 1)).unwrap();
    pair.activate(0, "one");

    let started = pair.change(0, |group, context| {
        let from = (0, std::iter::once(0..1).collect());
        let choice = PvSelection::all(group).only(&[0]);
        let allocation = Some(Allocation::Anywhere);
        start_move(group, &PvMoveRequest { from, lv: None, choice, allocation }, context)
    });

    started.unwrap();

    // The worker has planned the switch to the destination by the time it takes the lock.
    let volumes = Arc::clone(&pair.nodes[0].1);
    let (sender, deactivations) = std::sync::mpsc::channel();
    *pair.nodes[0].2.change_lock_hook.lock().unwrap() = Some(Box::new(move || {
        let request = DeactivateRequest { group: "vg".into(), ..DeactivateRequest::default() };
        sender.send(volumes.deactivate(&request)).unwrap();
    }));

    let worker = MaintenanceWorker::start(&pair.nodes[0].1).unwrap();
    deactivations.recv().unwrap().unwrap();
    drop(worker);

    let next = clvm_formats::volume::group::tag_group(&pair.group, &["tag"], &[]).unwrap();
    pair.commit(0, pair.group.seqno, next).expect("the worker committed the move");
}

#[test]
fn deactivation_cancels_a_reactivation_that_waits_for_the_change_lock() {
    let mut pair = NodePair::new();
    pair.change(0, linear("one", 1)).unwrap();
    pair.activate(0, "one");

    let (_, volumes, peer) = pair.nodes[0].clone();
    volumes.fence_clustered_volumes("the node was evicted");
    assert_eq!(volumes.awaiting_reactivation().len(), 1);

    *peer.change_lock_hook.lock().unwrap() = Some(Box::new(move || {
        volumes
            .deactivate(&DeactivateRequest { group: "vg".into(), ..DeactivateRequest::default() })
            .unwrap();
    }));

    pair.nodes[0].1.restore();
    assert!(pair.nodes[0].1.is_idle(), "the volume is active or still pending");
}
