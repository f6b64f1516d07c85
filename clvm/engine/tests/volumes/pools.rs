//! Changes to a thin pool while its volumes allocate chunks.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

use base::random::SeededRandom;
use clvm_formats::metadata::VolumeGroup;
use clvm_formats::metadata::vg::{Discards, SegmentKind};
use clvm_formats::volume::pv_selection::PvSelection;
use clvm_formats::volume::thin::{CreatePool, CreateThin, ThinSource, create_pool, create_thin};
use clvm_formats::volume::{ChangeContext, ChangeResult, SizeSpec, autoextend};
use reactor::BlockingDevice;
use testkit::wait::wait_for;

use crate::node::TestNode;
use crate::ownership::commit_from_other_host;

const CHUNK_BYTES: u64 = 64 << 10;
const POOL_EXTENTS: u32 = 16;
/// The maximum number of chunks that the writer allocates per round, so that the pool never fills up.
const CHUNKS_PER_ROUND: u64 = 64;
const ROUNDS: u64 = 12;

fn node_with_thin_volume() -> TestNode {
    let mut node = TestNode::new(&[200]);
    node.create("vgx");
    node.change("vgx", |group, context| {
        let request = CreatePool {
            name: Some("pool"),
            size: SizeSpec::Extents(POOL_EXTENTS),
            metadata_size: None,
            chunk_size: 128,
            discards: Discards::Passdown,
            zero_new_blocks: false,
            choice: PvSelection::all(group),
        };
        create_pool(group, &request, context)
    });

    node.change("vgx", |group, context| {
        let content = ThinSource::New(SizeSpec::Extents(POOL_EXTENTS));
        create_thin(group, &CreateThin { name: Some("thin"), pool: "pool", content }, context)
    });

    node.activate("vgx", &["thin"]).unwrap();
    node
}

/// Applies `change` repeatedly while a thread writes to new chunks with FUA. Every write must complete and survive a restart.
fn change_during_first_writes(mut change: impl FnMut(&mut TestNode)) {
    let mut node = node_with_thin_volume();
    let device = node.registry.get("/dev/vgx/thin").unwrap();
    let data = |chunk: u64| (chunk + 1).to_le_bytes().repeat(64);
    let allowed = AtomicU64::new(0);
    let written = AtomicU64::new(0);
    let is_done = AtomicBool::new(false);

    std::thread::scope(|scope| {
        scope.spawn(|| {
            let user = BlockingDevice::open(device).unwrap();
            for chunk in 0.. {
                wait_for("the next round", || chunk < allowed.load(SeqCst) || is_done.load(SeqCst));
                if is_done.load(SeqCst) {
                    return;
                }

                user.write(chunk * CHUNK_BYTES, &data(chunk), true).unwrap();
                written.store(chunk + 1, SeqCst);
            }
        });

        for _ in 0..ROUNDS {
            let before = written.load(SeqCst);
            allowed.store(before + CHUNKS_PER_ROUND, SeqCst);
            wait_for("a write", || written.load(SeqCst) > before);
            change(&mut node);
        }

        is_done.store(true, SeqCst);
    });

    node.restart();
    let user = node.open("/dev/vgx/thin");

    for chunk in 0..written.into_inner() {
        assert!(
            user.read(chunk * CHUNK_BYTES, 512).unwrap()[..] == data(chunk)[..],
            "chunk {chunk} was lost"
        );
    }
}

fn extend_pool(group: &VolumeGroup, context: &mut ChangeContext<'_>) -> ChangeResult {
    autoextend::grow(group, "pool", group.lv("pool").unwrap().extents() + 1, PvSelection::all(group), context)
}

#[test]
fn extending_a_pool_does_not_deadlock_with_a_commit() {
    change_during_first_writes(|node| drop(node.change("vgx", extend_pool)));
}

#[test]
fn extending_a_pool_from_another_node_does_not_deadlock_with_a_commit() {
    let mut position = 0;
    let mut random = SeededRandom::new(1);
    change_during_first_writes(|node| {
        let group = node.group("vgx");
        let changed = ["pool", "pool_tdata"].map(|name| group.lv(name).unwrap().uuid);
        node.volumes.suspend_for_peer(group.uuid, &changed, position).unwrap();

        commit_from_other_host(
            node,
            &extend_pool(&group, &mut ChangeContext::new(&mut random, 0, "node2")).unwrap(),
        );

        node.volumes.reload(group.uuid, position + 1).unwrap();
        position += 2;
    });
}

#[test]
fn changing_pool_options_loses_no_write() {
    let toggle_discards = |group: &VolumeGroup, _: &mut ChangeContext<'_>| {
        let mut next = group.clone();
        let lv = next.lvs.iter_mut().find(|lv| lv.name == "pool").unwrap();
        let SegmentKind::ThinPool(pool) = &mut lv.segments[0].kind else { panic!("not a pool") };
        pool.discards =
            if pool.discards == Discards::Passdown { Discards::NoPassdown } else { Discards::Passdown };
        next.seqno += 1;
        Ok(next)
    };
    change_during_first_writes(|node| drop(node.change("vgx", toggle_discards)));
}
