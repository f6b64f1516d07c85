//! Tests a peer that sends arbitrary packets at any time. Nothing may panic or be written outside the data area, all user
//! requests must eventually complete, and memory use must stay bounded.

use std::rc::Rc;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono};
use block::{Bufs, Request};
use replicator_core::peer::{AdminAction, EngineAction, VolumeEvent};
use replicator_formats::wire::packet::{BlockRequest, DataHead};
use replicator_formats::wire::{
    BlockId, ConnectionState as Conn, DataPacket, DpFlags, Extent, Features, Frame, MetaPacket,
    ProtocolVersion, Seq, SocketKind, WireFormat,
};
use world::{RandomExt, each_seed};

use crate::invariants::Invariant;
use crate::sim_node::{CompletionCollector, SimNode};
use crate::simulation::{self as pair, PairSimulation, SimPlan, us};

const WIRE_FORMAT: WireFormat = WireFormat::new(ProtocolVersion::MAX, Features::ALL);

struct HostilePeer {
    random: SeededRandom,
    now: Mono,
    node: SimNode,
    users: Rc<CompletionCollector>,
    /// The number of requests submitted.
    submitted: u64,
    /// The number of requests that have completed.
    completed: u64,
}

/// Returns random packet fields, mostly with small values.
fn random_fields(random: &mut SeededRandom, len: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    while bytes.len() < len {
        let word = match random.below(12) {
            0..=4 => 0,
            5 | 6 => random.pick(&[8, 16, 24, 8192, 16384]),
            7 => random.pick(&[512, 4096, 16384, 1 << 20]),
            8 | 9 => random.below(64) as u32,
            10 => random.below(100_000) as u32,
            _ => random.next_u64() as u32,
        };
        bytes.extend(word.to_be_bytes());
    }

    bytes.truncate(len);
    bytes
}

/// Returns a random decodable frame, and the bytes of its fields.
fn random_packet(random: &mut SeededRandom, socket: SocketKind) -> (Frame, Vec<u8>) {
    loop {
        let len = random.pick(&[0, 4, 8, 16, 24, 25, 28, 32, 48, 56, 148, 24 + 4096, 24 + 8192, 100]);
        let code = random.below(0x38) as u16;
        let mut header = 0x8620_ec20_u32.to_be_bytes().to_vec();
        header.extend([0, 0]);
        header.extend(code.to_be_bytes());
        header.extend((len as u32).to_be_bytes());
        header.extend([0; 4]);

        if let Ok(frame) = Frame::decode(&WIRE_FORMAT, socket, &header) {
            return (frame, random_fields(random, frame.head_len()));
        }
    }
}

impl HostilePeer {
    fn new(seed: u64) -> HostilePeer {
        let mut random = SeededRandom::new(seed);
        let mut node = SimNode::start(pair::disk(random.next_u64()), pair::config(), seed, Mono::ZERO);
        node.drain();
        HostilePeer { random, now: Mono::ZERO, node, users: Rc::default(), submitted: 0, completed: 0 }
    }

    fn random_step(&mut self) {
        match self.random.below(20) {
            0 if !self.node.resource.is_connected() => {
                let parameters =
                    pair::connection_parameters(self.random.one_in(2), SimPlan::new(self.random.below(7)));
                if self.node.resource.can_connect() {
                    self.node.call(self.now, |r, cx| r.connected(cx, parameters));
                }
            }
            1 => self.submit_random_request(),
            2 => self.random_admin_action(),
            3 if self.random.one_in(10) => self.disconnect(),
            4..=6 => self.advance_time(us(300)),
            7..=10 => self.send_mirrored_state(),
            11..=13 => {
                let (frame, head) = random_packet(&mut self.random, SocketKind::Meta);
                if let Ok(packet) = MetaPacket::decode(&frame, &head) {
                    self.node.call(self.now, |r, cx| r.handle_meta_packet(cx, 0, &packet));
                }
            }
            _ => {
                let (frame, head) = random_packet(&mut self.random, SocketKind::Data);
                let Ok(packet) = DataPacket::decode(&WIRE_FORMAT, &frame, &head) else { return };
                self.send_packet(&packet, frame.payload);
            }
        }
        self.run_until_idle();
    }

    fn send_packet(&mut self, packet: &DataPacket, payload: u32) {
        let mut bytes = vec![0; payload as usize];
        self.random.fill(&mut bytes);

        if matches!(packet, DataPacket::OvReply(_) | DataPacket::CsumRsRequest(_)) {
            bytes = vec![7; 4];
        }

        let payload =
            if bytes.is_empty() { Bufs::new() } else { Bufs::from_iter([self.node.buffer(&bytes)]) };
        self.node.call(self.now, |r, cx| r.received(cx, 0, packet, payload));
    }

    /// Sends what a well-behaved peer might send now: a state or UUIDs that mirror this node's.
    fn send_mirrored_state(&mut self) {
        let local = self.node.resource.state(0).unwrap();
        let packet = match (self.random.below(3), self.node.resource.uuids(0)) {
            (0, Some(uuids)) => DataPacket::Uuids(uuids),
            _ => DataPacket::State(replicator_formats::wire::ReplicaState {
                role: local.peer,
                peer: local.role,
                disk: self.random.pick(&[
                    local.disk,
                    local.peer_disk,
                    replicator_formats::wire::DiskState::UpToDate,
                ]),
                peer_disk: local.disk,
                ..local
            }),
        };

        self.send_packet(&packet, 0);
    }

    fn submit_random_request(&mut self) {
        let offset = pair::block_offset(self.random.below(48));
        let buf = self.node.buffer(&[9; 4096]);
        let mut request = match self.random.below(4) {
            0 => Request::flush(),
            1 => Request::read(offset, Bufs::from_iter([buf])),
            _ => Request::write(offset, Bufs::from_iter([buf]), false),
        };

        request.push_frame(self.users.clone(), self.submitted);
        self.submitted += 1;
        self.node.call(self.now, |r, cx| r.submit(cx, 0, request));
    }

    fn random_admin_action(&mut self) {
        let action = match self.random.below(9) {
            0 => return self.node.call(self.now, |r, cx| r.promote(cx, 0, true)),
            1 => return self.node.call(self.now, |r, cx| r.promote(cx, 0, false)),
            2 => return self.node.call(self.now, |r, cx| r.disconnect_gracefully(cx)),
            3 => return self.node.call(self.now, |r, cx| r.detach(cx, 0, false)),
            4 => AdminAction::Invalidate,
            5 => AdminAction::InvalidatePeer,
            6 => AdminAction::Verify(0..0),
            7 => AdminAction::SkipInitialSync,
            _ => AdminAction::NewGeneration { clear_bitmap: false },
        };
        self.node.call(self.now, |r, cx| r.run_admin_action(cx, 0, action));
    }

    fn disconnect(&mut self) {
        self.node.call(self.now, |r, cx| r.disconnected(cx, Conn::WFConnection));
    }

    fn advance_time(&mut self, time: Duration) {
        self.now = self.now + time;
        self.node.process_completions(self.now);
    }

    fn run_until_idle(&mut self) {
        loop {
            let outputs = self.node.drain();
            let is_quiet = outputs.is_empty();

            for output in outputs {
                match output {
                    EngineAction::Finish { request, result, .. } => {
                        request.complete(result);
                        self.completed += self.users.take().len() as u64;
                    }
                    EngineAction::Disconnect(_) => self.disconnect(),
                    EngineAction::Event { event: VolumeEvent::Detached, .. } => self.node.attach(self.now),
                    _ => {}
                }
            }

            if !self.node.process_completions(self.now) && is_quiet {
                return;
            }
        }
    }
}

#[test]
fn requests_complete_despite_hostile_peer() {
    each_seed(150, |seed| {
        let mut world = HostilePeer::new(seed);
        for _ in 0..600 {
            world.random_step();
        }

        world.disconnect();
        world.run_until_idle();
        world.node.call(world.now, |r, cx| r.mark_peer_fenced(cx));

        // A primary without data waits 10 s for its peer.
        for _ in 0..200 {
            world.advance_time(us(60_000));
            world.run_until_idle();
        }

        let state = world.node.resource.state(0);
        Invariant::Quiescence.check(world.submitted == world.completed, || {
            format!("{seed}: {} of {} requests: {state:?}", world.completed, world.submitted)
        });
    });
}

#[test]
fn flooding_peer_gets_backpressure() {
    let mut world = PairSimulation::new(SimPlan::new(1));
    world.connect_and_promote();

    let now = world.time.now();
    let node = &mut world.nodes[0];
    let mut count = 0_u64;

    while !node.resource.is_busy() {
        let extent = Extent::new(count, 512).unwrap();
        let packet = DataPacket::RsDataRequest(BlockRequest { extent, id: BlockId::from_u64(count) });
        node.call(now, |r, cx| r.received(cx, 0, &packet, Bufs::new()));
        node.drain();
        count += 1;
        Invariant::Bounds.check(count < 25_000, || "the peer's requests are not throttled".into());
    }

    let read: u64 = node.disk.in_flight().iter().map(|op| op.len).sum();
    Invariant::Bounds
        .check(read <= 32 << 20, || format!("{read} bytes are read for a peer that does not receive them"));
    world.reconnect();

    let now = world.time.now();
    let node = &mut world.nodes[0];
    let mut bytes = 0_u64;

    while !node.resource.is_busy() {
        let extent = Extent::new(bytes % (32 << 20) / 512, 1 << 20).unwrap();
        let seq = Seq(1000 + (bytes >> 20) as u32);
        let head = DataHead { extent, id: BlockId::from_u64(bytes), seq, flags: DpFlags::SEND_WRITE_ACK };
        let data = Bufs::from_iter([node.buffer(&vec![1; 1 << 20])]);

        node.call(now, |r, cx| r.received(cx, 0, &DataPacket::Data(head), data));
        node.drain();
        bytes += 1 << 20;
        Invariant::Bounds.check(bytes <= 65 << 20, || format!("{bytes} bytes wait for a slow disk"));
    }

    // Both nodes become idle once the peer behaves.
    world.reconnect();
}
