//! Fuzzes a DRBD peer after the handshake. For any packets in any order, the device's state machine must keep running and must
//! not issue I/O outside the device.

use base::Mono;
use base::random::SeededRandom;
use block::{Buf, Bufs, Geometry, Pool, Request};
use replicator_core::peer::{
    AdminAction, CallContext, ConnectionParameters, DiskAttachment, EngineAction, ReplicatedResource,
    VolumeConfig,
};
use replicator_formats::ondisk::{LogStripes, MetadataIoKind, MetadataLayout, MetadataLocation, Superblock};
use replicator_formats::wire::{
    ConnectionState, DataPacket, Features, Frame, MetaPacket, Protocol, ProtocolVersion, SocketKind,
    WireFormat,
};

use crate::FuzzTarget;

const DISK_BYTES: u64 = 16 << 20;
const WIRE_FORMAT: WireFormat = WireFormat::new(ProtocolVersion::MAX, Features::ALL);
/// The maximum number of outputs that one step may cause.
const OUTPUTS_MAX: usize = 100_000;

/// The input is a sequence of steps. Each starts with a byte that selects the action. If the action delivers a packet, the packet's
/// command code, its length in units of 4 bytes, and its fields follow.
pub const TARGET: FuzzTarget = FuzzTarget {
    name: "drbd-peer",
    description: "packets from a connected DRBD peer",
    input_bytes_max: 2048,
    run,
};

struct Node {
    resource: ReplicatedResource,
    random: SeededRandom,
    pool: Pool,
    layout: MetadataLayout,
}

fn run(input: &[u8]) {
    let Ok(layout) = MetadataLayout::new(MetadataLocation::Internal, DISK_BYTES, LogStripes::default())
    else {
        return;
    };

    let mut node = Node {
        resource: ReplicatedResource::new(),
        random: SeededRandom::new(1),
        pool: Pool::default(),
        layout,
    };

    node.resource.add(VolumeConfig { log_extents: 7, ..VolumeConfig::default() });
    node.attach();

    let mut rest = input;
    while let Some((&step, after)) = rest.split_first() {
        rest = after;
        node.step(step, &mut rest);
        node.process_outputs();
    }

    node.call(|r, cx| r.disconnected(cx, ConnectionState::StandAlone));
    node.process_outputs();
}

impl Node {
    fn call<T>(&mut self, call: impl FnOnce(&mut ReplicatedResource, &mut CallContext<'_>) -> T) -> T {
        let mut cx = CallContext { now: Mono::ZERO, entropy: &mut self.random, pool: &self.pool };
        call(&mut self.resource, &mut cx)
    }

    fn attach(&mut self) {
        let attachment = DiskAttachment {
            layout: self.layout,
            superblock: Superblock::default(),
            data_sectors: self.layout.data_sectors_max(),
            geometry: Geometry {
                size_bytes: DISK_BYTES,
                logical_block_bytes: 512,
                physical_block_bytes: 4096,
                optimal_io_bytes: 0,
                discard_granularity_bytes: 4096,
            },
            volatile_cache: true,
            discards: true,
        };

        let attached = self.call(|r, cx| r.attach(cx, 0, attachment));
        assert!(attached.is_ok(), "cannot attach a new disk");
    }

    fn step(&mut self, step: u8, rest: &mut &[u8]) {
        match step % 16 {
            0 if self.resource.can_connect() => {
                let agreed = ConnectionParameters {
                    dialect: WIRE_FORMAT,
                    has_copies: true,
                    resolves_conflicts: step & 16 == 0,
                    protocol: Protocol::C,
                    two_primaries: step & 32 == 0,
                    policies: Default::default(),
                    discard_my_data: step & 64 != 0,
                    tentative: false,
                    csums: None,
                    verify: None,
                };
                self.call(|r, cx| r.connected(cx, agreed));
            }
            0 => self.call(|r, cx| r.disconnected(cx, ConnectionState::WFConnection)),
            1 => self.call(|r, cx| r.promote(cx, 0, true)),
            2 => self.call(|r, cx| r.run_admin_action(cx, 0, AdminAction::SkipInitialSync)),
            3 => {
                let data = Bufs::from_iter([Buf::zeroed(4096)]);
                self.call(|r, cx| r.submit(cx, 0, Request::write(u64::from(step) * 4096, data, false)));
            }
            4..=7 => self.deliver_next_packet(SocketKind::Meta, rest),
            _ => self.deliver_next_packet(SocketKind::Data, rest),
        }
    }

    /// Delivers the next packet of the input, if there is one.
    fn deliver_next_packet(&mut self, socket: SocketKind, rest: &mut &[u8]) {
        let Some((&[code, words], after)) = rest.split_first_chunk() else { return };
        *rest = after;

        let mut header = [0; 16];
        header[..4].copy_from_slice(&0x8620_ec20_u32.to_be_bytes());
        (header[7], header[10], header[11]) = (code, words >> 6, words << 2);

        let Ok(frame) = Frame::decode(&WIRE_FORMAT, socket, &header) else { return };
        let Some((head, after)) = rest.split_at_checked(frame.head_len()) else { return };
        *rest = after;

        if socket == SocketKind::Meta {
            if let Ok(packet) = MetaPacket::decode(&frame, head) {
                self.call(|r, cx| r.handle_meta_packet(cx, 0, &packet));
            }
            return;
        }

        let Ok(packet) = DataPacket::decode(&WIRE_FORMAT, &frame, head) else { return };
        let payload = match (frame.payload, frame.digest_of(head)) {
            (0, []) => Bufs::new(),
            (0, digest) => Bufs::from_iter([Buf::copy_of(digest)]),
            (len, _) => Bufs::from_iter([Buf::zeroed(len as usize)]),
        };

        self.call(|r, cx| r.received(cx, 0, &packet, payload));
    }

    /// Processes all outputs, completing disk I/O immediately.
    fn process_outputs(&mut self) {
        for _ in 0..OUTPUTS_MAX {
            match self.resource.poll_output() {
                None => return,
                Some(EngineAction::Disk { token, mut request, .. }) => {
                    let end = self.layout.data_sectors_max() * 512;
                    assert!(
                        request.offset + request.len <= end,
                        "{request:?} extends beyond the data area of {end} bytes"
                    );

                    request.result = Ok(());
                    self.call(|r, cx| r.disk_done(cx, 0, token, request));
                }
                Some(EngineAction::Metadata { io, .. }) => {
                    let bytes = if let MetadataIoKind::Read(len) = io.kind {
                        vec![0; len as usize]
                    } else {
                        Vec::new()
                    };
                    self.call(|r, cx| r.metadata_done(cx, 0, io.id, Some(&bytes)));
                }
                Some(EngineAction::Superblock { number, .. }) => {
                    self.call(|r, cx| r.superblock_saved(cx, 0, number, true));
                }
                Some(EngineAction::Disconnect(_)) => {
                    self.call(|r, cx| r.disconnected(cx, ConnectionState::WFConnection));
                }
                Some(EngineAction::Finish { request, .. }) => request.abandon(),
                Some(_) => {}
            }
        }
        panic!("one step caused an unbounded number of outputs");
    }
}
