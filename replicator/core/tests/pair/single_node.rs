//! Tests one state machine alone, checking its disk and peer outputs step by step.

use ::world::{FaultConfig, FaultDevice};
use base::Mono;
use block::{Buf, Bufs, Pool, Request};
use replicator_core::peer::state_rules::UNCONFIGURED_STATE;
use replicator_core::peer::{AdminAction, CallContext, EngineAction, VolumeEvent};
use replicator_formats::wire::{ConnectionState as Conn, DataPacket};

use crate::sim_node::{SimNode, create};
use crate::simulation::{self as pair, PairSimulation, SimPlan};

fn new_node() -> SimNode {
    SimNode::start(pair::disk(1), pair::config(), 1, Mono::ZERO)
}

fn outputs(node: &mut SimNode) -> Vec<EngineAction> {
    std::iter::from_fn(|| node.resource.poll_output()).collect()
}

#[test]
fn superblock_writes_are_serialized() {
    let mut node = new_node();
    let mut last = 0;

    for _ in 0..3 {
        for _ in 0..2 {
            node.call(Mono::ZERO, |r, cx| {
                r.run_admin_action(cx, 0, AdminAction::NewGeneration { clear_bitmap: false });
            });
        }

        let newest = node.resource.uuids(0).unwrap().current;
        let superblock_writes = |node: &mut SimNode| -> Vec<_> {
            let all = outputs(node).into_iter().filter_map(|output| match output {
                EngineAction::Superblock { number, superblock, .. } => Some((number, superblock.current)),
                _ => None,
            });
            all.collect()
        };

        let first = superblock_writes(&mut node);
        assert_eq!(first.len(), usize::from(last == 0), "{first:?}");

        last = first.first().map_or(last, |(number, _)| *number);
        node.call(Mono::ZERO, |r, cx| r.superblock_saved(cx, 0, last, true));

        let next = superblock_writes(&mut node);
        assert_eq!((next.len(), next[0].1), (1, newest.0));

        last = next[0].0;
    }
}

#[test]
fn disconnect_request_uses_packet_that_peer_version_supports() {
    for (seed, has_conn_packets) in [(3, false), (5, true)] {
        let mut world = PairSimulation::new(SimPlan::new(seed));
        world.connect_and_promote();

        let now = world.time.now();
        let node = &mut world.nodes[1];
        node.call(now, |r, cx| r.disconnect_gracefully(cx));

        let packet = outputs(node).into_iter().find_map(|output| match output {
            EngineAction::Data { packet, .. } => Some(packet),
            _ => None,
        });
        let (DataPacket::ConnStChgReq(requested) | DataPacket::StateChgReq(requested)) =
            packet.clone().unwrap()
        else {
            panic!("{packet:?}")
        };

        assert_eq!(requested.connection, Some(Conn::Disconnecting));
        assert_eq!(matches!(packet, Some(DataPacket::ConnStChgReq(_))), has_conn_packets, "{packet:?}");
    }
}

#[test]
fn write_during_clear_bitmap_keeps_its_bit() {
    let disk = FaultDevice::new(FaultConfig::harsh(32 << 30, 512, 1));
    create(&disk);

    let mut node = SimNode::start(disk, pair::config(), 1, Mono::ZERO);
    let mut now = Mono::ZERO;
    let mut settle = |node: &mut SimNode| {
        loop {
            node.drain();
            if !node.process_completions(now) {
                let Some(due) = node.next_deadline() else { return };
                now = now.max(due);
            }
        }
    };

    node.call(Mono::ZERO, |r, cx| r.promote(cx, 0, true));
    node.call(Mono::ZERO, |r, cx| r.run_admin_action(cx, 0, AdminAction::InvalidatePeer));
    settle(&mut node);

    // Clearing the bitmap reads and writes each of its 256 pages, and handles the final page after all the others.
    node.call(Mono::ZERO, |r, cx| {
        r.run_admin_action(cx, 0, AdminAction::NewGeneration { clear_bitmap: true });
    });

    let write = Request::write(node.data_bytes() - 4096, Bufs::from_iter([Buf::zeroed(4096)]), false);
    node.call(Mono::ZERO, |r, cx| r.submit(cx, 0, write));
    settle(&mut node);
    assert_eq!(node.resource.out_of_sync(0), Some(1));
}

#[test]
fn broken_invariant_stops_the_volume_and_fails_its_requests() {
    let mut pair = PairSimulation::new(SimPlan::new(0));
    pair.connect_and_promote();
    let node = &mut pair.nodes[0];
    let cx = &mut CallContext { now: Mono::ZERO, entropy: &mut node.random, pool: &Pool::default() };
    let read = || Request::read(0, Bufs::from_iter([Buf::zeroed(512)]));
    node.resource.submit(cx, 0, read());
    let Some(EngineAction::Disk { token, request, .. }) = node.resource.poll_output() else {
        panic!("the read is not at the disk")
    };

    // No superblock is being written.
    node.resource.superblock_saved(cx, 0, 1, true);
    node.resource.submit(cx, 0, read());
    node.resource.promote(cx, 0, true);
    node.resource.disk_done(cx, 0, token, request);
    node.resource.disconnected(cx, Conn::WFConnection);

    assert!(node.resource.violation(0).is_some() && !node.resource.can_connect());
    let actions = outputs(node);
    assert!(
        matches!(
            actions[..],
            [
                EngineAction::Disconnect(_),
                EngineAction::Event { event: VolumeEvent::Stopped(_), .. },
                EngineAction::Event { event: VolumeEvent::WritesLost, .. },
                EngineAction::Event { event: VolumeEvent::State { new: UNCONFIGURED_STATE, .. }, .. },
                EngineAction::Finish { result: Err(_), .. },
                EngineAction::Event { event: VolumeEvent::AdminResult(Err(_)), .. },
                EngineAction::Finish { result: Err(_), .. },
                EngineAction::Event { event: VolumeEvent::Detached, .. },
            ]
        ),
        "{actions:?}"
    );
}
