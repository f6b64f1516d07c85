//! Tests packets recorded from a pair of stock nodes, and round trips of every packet type.

use base::Entropy;
use base::random::SeededRandom;

use super::*;
use crate::wire::auth::Challenge;
use crate::wire::policy::{AfterSb0pri, AfterSb1pri, AfterSb2pri, Protocol};
use crate::wire::state::{ConnectionState, DiskState, Role, StateChange, StateChangeReply};
use crate::wire::{
    AlgorithmName, BlockId, Digest, DpFlags, Extent, Features, ProtocolVersion, ReplicaState, Sector, Seq,
    SocketKind, Uuid, UuidFlags, Uuids,
};

const NEWEST_FORMAT: WireFormat = WireFormat::new(ProtocolVersion::MAX, Features::ALL);

fn bytes(hex: &str) -> Vec<u8> {
    let digits: Vec<u32> = hex.chars().filter_map(|c| c.to_digit(16)).collect();
    digits.chunks(2).map(|pair| (pair[0] * 16 + pair[1]) as u8).collect()
}

/// Decodes a packet without its payload, and checks that it encodes back to the same bytes.
fn round_trip_data(format: &WireFormat, hex: &str) -> (u16, DataPacket, Vec<u8>) {
    let all = bytes(hex);
    let (header, head) = all.split_at(format.header_len());
    let frame = Frame::decode(format, SocketKind::Data, header).unwrap();
    let packet = DataPacket::decode(format, &frame, head).unwrap();

    assert_eq!(packet.payload(), frame.payload);
    let digest = frame.digest_of(head);
    assert_eq!(packet.encode(format, frame.volume, digest, &mut PacketHead::default()).unwrap(), all);
    (frame.volume, packet, digest.to_vec())
}

fn round_trip_meta(hex: &str) -> MetaPacket {
    let all = bytes(hex);
    let frame = Frame::decode(&NEWEST_FORMAT, SocketKind::Meta, &all[..16]).unwrap();
    let packet = MetaPacket::decode(&frame, &all[16..]).unwrap();
    assert_eq!(packet.encode(&NEWEST_FORMAT, frame.volume, &mut PacketHead::default()).unwrap(), all);

    packet
}

#[test]
fn write_and_ack_packets_match_drbd() {
    let id = BlockId([0x40, 0xe5, 0x59, 0xd6, 0x7a, 0x8d, 0xff, 0xff]);
    let extent = Extent::new(80, 4096).unwrap();
    let flags = DpFlags::SYNC | DpFlags::SEND_WRITE_ACK;
    let write = "8620ec20 0000 0000 00001018 00000000 0000000000000050 40e559d67a8dffff 00000001 00000102";
    let head = DataHead { extent, id, seq: Seq(1), flags };

    assert_eq!(round_trip_data(&NEWEST_FORMAT, write), (0, DataPacket::Data(head), vec![]));
    let ack = "8620ec20 0000 0016 00000018 00000000 0000000000000050 40e559d67a8dffff 00001000 00000011";
    assert_eq!(round_trip_meta(ack), MetaPacket::WriteAck(BlockAck { extent, id, seq: Seq(17) }));

    let barrier = "8620ec20 0000 0003 00000008 00000000 0a000000 00000000";
    assert_eq!(round_trip_data(&NEWEST_FORMAT, barrier).1, DataPacket::Barrier(BarrierId([10, 0, 0, 0])));

    let ack = "8620ec20 0000 001c 00000008 00000000 0a000000 00000003";
    let done = BarrierAck { barrier: BarrierId([10, 0, 0, 0]), writes: 3 };
    assert_eq!(round_trip_meta(ack), MetaPacket::BarrierAck(done));

    let zeroes = "8620ec20 0000 0036 0000001c 00000000 \
        0000000000000060 a0b245d87a8dffff 00000006 00000502 00002000";
    let DataPacket::Zeroes(write) = round_trip_data(&NEWEST_FORMAT, zeroes).1 else { panic!() };
    assert_eq!((write.extent, write.seq), (Extent::new(96, 8192).unwrap(), Seq(6)));
    assert_eq!(write.flags, flags | DpFlags::ZEROES);

    let hole = "8620ec20 0000 0033 00000010 00000000 0000000000000880 00010000 00000000";
    assert_eq!(
        round_trip_data(&NEWEST_FORMAT, hole).1,
        DataPacket::RsDeallocated(Extent::new(2176, 65536).unwrap())
    );
}

#[test]
fn resync_and_verify_packets_match_drbd() {
    let request = "8620ec20 0000 0021 00000028 00000000 0000000000000050 ffffffffffffffff 00001000 00000000 \
        58455c489b43aca90a7985b1db72a952";
    let expected = BlockRequest { extent: Extent::new(80, 4096).unwrap(), id: BlockId::SYNCER };
    let digest = bytes("58455c489b43aca90a7985b1db72a952");

    assert_eq!(round_trip_data(&NEWEST_FORMAT, request), (0, DataPacket::CsumRsRequest(expected), digest));
    let result = "8620ec20 0000 0020 00000018 00000000 0000000000000320 0000000000001268 00001000 00000066";
    let extent = Extent::new(800, 4096).unwrap();
    assert_eq!(
        round_trip_meta(result),
        MetaPacket::OvResult(OvResult { extent, equal: false, seq: Seq(102) })
    );

    let uuid = "8620ec20 0001 000f 00000008 00000000 4ecf1ee21e0364b5";
    assert_eq!(
        round_trip_data(&NEWEST_FORMAT, uuid),
        (1, DataPacket::SyncUuid(Uuid(0x4ecf_1ee2_1e03_64b5)), vec![])
    );
}

#[test]
fn connection_setup_and_state_packets_match_drbd() {
    let protocol = "8620ec20 0000 000b 00000019 00000000 \
        00000003 00000000 00000000 00000000 00000001 00000000 00";
    let settings = ProtocolSettings {
        protocol: Protocol::C,
        after_sb_0pri: AfterSb0pri::Disconnect,
        after_sb_1pri: AfterSb1pri::Disconnect,
        after_sb_2pri: AfterSb2pri::Disconnect,
        flags: ConnectFlags::DISCARD_MY_DATA,
        two_primaries: false,
        integrity: AlgorithmName::NONE,
    };

    assert_eq!(round_trip_data(&NEWEST_FORMAT, protocol).1, DataPacket::Protocol(Box::new(settings)));
    let sizes = "8620ec20 0000 000d 00000038 00000000 0000000000007fb0 0000000000000000 0000000000007fb0 \
        00100000 0000 0000 00000200 00000200 00000000 00000200 00000000 01000000";
    let DataPacket::Sizes(sizes) = round_trip_data(&NEWEST_FORMAT, sizes).1 else { panic!() };

    assert_eq!((sizes.disk.get(), sizes.user_limit, sizes.max_request), (32688, Sector::ZERO, 1 << 20));
    assert!(sizes.limits.discard && !sizes.limits.discard_zeroes && sizes.limits.physical_block == 512);

    let uuids = "8620ec20 0000 000c 00000030 00000000 856912a14d9d072e 0000000000000004 \
        0000000000000000 0000000000000000 0000000000000000 0000000000000008";
    let expected = Uuids {
        current: Uuid(0x8569_12a1_4d9d_072e),
        bitmap: Uuid::JUST_CREATED,
        flags: UuidFlags::SKIP_INITIAL_SYNC,
        ..Uuids::default()
    };

    assert_eq!(round_trip_data(&NEWEST_FORMAT, uuids).1, DataPacket::Uuids(expected));
    let DataPacket::State(state) =
        round_trip_data(&NEWEST_FORMAT, "8620ec20 0000 000e 00000004 00000000 00010ae6").1
    else {
        panic!()
    };

    assert_eq!((state.role, state.peer), (Role::Secondary, Role::Primary));
    assert_eq!((state.connection, state.disk), (ConnectionState::WFBitMapT, DiskState::Outdated));

    let change = round_trip_data(&NEWEST_FORMAT, "8620ec20 0000 002a 00000008 00000000 000001f0 00000010").1;
    let wanted = StateChange { connection: Some(ConnectionState::Disconnecting), ..StateChange::default() };
    assert_eq!(change, DataPacket::ConnStChgReq(wanted));

    let granted = round_trip_meta("8620ec20 0000 002b 00000004 00000000 00000001");
    assert_eq!(granted, MetaPacket::ConnStChgReply(StateChangeReply::GRANTED));
}

#[test]
fn decode_error_names_the_invalid_field() {
    let refused = |hex: &str| {
        let all = bytes(hex);
        let frame = Frame::decode(&NEWEST_FORMAT, SocketKind::Data, &all[..16]).unwrap();
        DataPacket::decode(&NEWEST_FORMAT, &frame, &all[16..]).unwrap_err().to_string()
    };

    assert_eq!(
        refused("8620ec20 0000 0009 00000018 00000000 0000000000000050 ffffffffffffffff 00100200 00000000"),
        "RS_DATA_REQUEST: invalid size 0x100200, expected at most the negotiated maximum"
    );
    assert_eq!(
        refused("8620ec20 0000 0000 00000218 00000000 ffffffffffffffff ffffffffffffffff 00000000 00000000"),
        "DATA: invalid sector 0xffffffffffffffff, expected an extent that ends within 1 PiB"
    );
    assert_eq!(
        refused("8620ec20 0000 000e 00000004 00000000 00000003"),
        "STATE: invalid role 0x3, expected 0 to 2 (Unknown, Primary, Secondary)"
    );

    let short = Frame { command: Command::Uuids, volume: 0, fixed_len: 48, digest: 0, payload: 0 };
    let refused = DataPacket::decode(&NEWEST_FORMAT, &short, &[0; 47]).unwrap_err();
    assert_eq!(refused.to_string(), "UUIDS: got 47 bytes, expected 48");
}

fn random_extent(random: &mut SeededRandom, max: u32) -> Extent {
    let bytes = 512 * (1 + random.below(u64::from(max / 512))) as u32;
    Extent::new(random.below(1 << 40), bytes).unwrap()
}

fn random_sizes(random: &mut SeededRandom, format: &WireFormat) -> Sizes {
    let limits =
        QueueLimits { physical_block: 4096, logical_block: 512, discard: true, ..QueueLimits::default() };
    Sizes {
        disk: Sector::new(random.below(1 << 41)).unwrap(),
        user_limit: Sector::ZERO,
        current: Sector::new(1 << 41).unwrap(),
        max_request: format.request_bytes_max(),
        queue_order: 0,
        flags: SizesFlags::FORCED,
        limits: if format.features.has(Features::WSAME) { limits } else { QueueLimits::default() },
    }
}

/// Returns one packet of each kind, with fields that suit the version and features.
fn one_of_each(random: &mut SeededRandom, format: &WireFormat) -> Vec<DataPacket> {
    let max = format.request_bytes_max();
    let id = BlockId::from_u64(random.next_u64());
    let name = |name| AlgorithmName::new(name).unwrap();
    let flags = DpFlags::from_bits(random.next_u64() as u32).supported_in_version(format.version);
    let seq = Seq(random.next_u64() as u32);
    let mut head = || DataHead { extent: random_extent(random, max), id, seq, flags };
    let write = head();

    let reply = head();
    let resync = head();
    let request = BlockRequest { extent: random_extent(random, max), id };
    let range_write = random_extent(random, format.discard_bytes_max());
    let range_write = DataHead { extent: range_write, id, seq, flags };
    let version = format.version.get();

    let settings = ProtocolSettings {
        protocol: Protocol::ALL[random.below(3) as usize],
        after_sb_0pri: AfterSb0pri::ALL[random.below(7) as usize],
        after_sb_1pri: AfterSb1pri::ALL[random.below(5) as usize],
        after_sb_2pri: AfterSb2pri::ALL[random.below(3) as usize],
        flags: ConnectFlags::from_bits(random.below(4) as u32),
        two_primaries: random.below(2) == 1,
        integrity: if version >= 87 { name("sha1") } else { AlgorithmName::NONE },
    };

    let controller = ResyncController { plan_ahead: 20, delay_target: 10, fill_target: 100, max_rate: 4096 };
    let param = SyncParam {
        resync_rate: random.next_u64() as u32,
        verify: if version >= 88 { name("md5") } else { AlgorithmName::NONE },
        csums: if version >= 89 { name("crc32c") } else { AlgorithmName::NONE },
        controller: if version >= 95 { controller } else { ResyncController::default() },
    };

    let state = ReplicaState::unpack(0x0001_10a9).unwrap();
    let change =
        StateChange { disk: Some(DiskState::ALL[random.below(9) as usize]), ..StateChange::default() };
    let probe = DelayProbe { number: 1, offset: random.next_u64() as u32 };

    vec![
        DataPacket::Data(write),
        DataPacket::DataReply(reply),
        DataPacket::RsDataReply(resync),
        DataPacket::Barrier(BarrierId([1, 2, 3, 4])),
        DataPacket::Bitmap(format.bitmap_bytes_max() as u32),
        DataPacket::IntegrityReport(2 + random.below(4000) as u32),
        DataPacket::CompressedBitmap(2 + random.below(4000) as u32),
        DataPacket::UnplugRemote,
        DataPacket::DataRequest(request),
        DataPacket::RsDataRequest(request),
        DataPacket::RsThinReq(request),
        DataPacket::CsumRsRequest(request),
        DataPacket::OvRequest(request),
        DataPacket::OvReply(request),
        DataPacket::SyncParam(Box::new(param)),
        DataPacket::Protocol(Box::new(settings)),
        DataPacket::ProtocolUpdate(Box::new(settings)),
        DataPacket::Uuids(Uuids { current: Uuid(random.next_u64()), bits_set: 7, ..Uuids::default() }),
        DataPacket::Sizes(random_sizes(random, format)),
        DataPacket::State(state),
        DataPacket::SyncUuid(Uuid(random.next_u64())),
        DataPacket::AuthChallenge(Box::new(Challenge::random(random))),
        DataPacket::AuthResponse(Box::new(Digest::new(&[7; 20]).unwrap())),
        DataPacket::StateChgReq(change),
        DataPacket::ConnStChgReq(change),
        DataPacket::DelayProbe(probe),
        DataPacket::OutOfSync(request.extent),
        DataPacket::RsDeallocated(request.extent),
        DataPacket::Trim(range_write),
        DataPacket::Zeroes(range_write),
        DataPacket::WriteSame(range_write, 512),
        DataPacket::Copy(CopyWrite {
            head: DataHead { extent: request.extent, ..write },
            source: write.extent.sector(),
            patch_offset: request.extent.bytes() - 512,
            patch_bytes: 512,
            checksum: 7,
        }),
    ]
}

/// Returns the length of a packet's digest.
fn digest_len(packet: &DataPacket, format: &WireFormat) -> usize {
    match packet {
        DataPacket::CsumRsRequest(_) | DataPacket::OvReply(_) => 16,
        DataPacket::Data(_)
        | DataPacket::DataReply(_)
        | DataPacket::RsDataReply(_)
        | DataPacket::WriteSame(..) => format.integrity.map_or(0, crate::wire::Algorithm::digest_len),
        _ => 0,
    }
}

#[test]
fn data_packets_round_trip_in_every_supporting_version() {
    let mut random = SeededRandom::new(5);
    let mut buffer = PacketHead::default();

    for version in 86..=101 {
        let format = WireFormat::new(
            ProtocolVersion::new(version).unwrap(),
            Features::from_bits(random.below(16) as u32),
        );

        let format = format.with_integrity(Some(crate::wire::Algorithm::Sha1).filter(|_| version % 2 == 0));
        let volume = if version >= 100 { random.below(65536) as u16 } else { 0 };
        let mut sent = 0;

        for packet in one_of_each(&mut random, &format) {
            let digest = vec![0xd1; digest_len(&packet, &format)];
            let head = match packet.encode(&format, volume, &digest, &mut buffer) {
                Ok(head) => head,
                Err(WireError::NotNegotiated { .. }) => continue,
                Err(other) => panic!("{packet:?} in {version}: {other}"),
            };

            let (header, rest) = head.split_at(format.header_len());
            let frame = Frame::decode(&format, SocketKind::Data, header).unwrap();
            assert_eq!((frame.volume, frame.payload), (volume, packet.payload()));
            assert_eq!(DataPacket::decode(&format, &frame, rest), Ok(packet), "version {version}");
            assert_eq!(frame.digest_of(rest), digest);

            sent += 1;
        }

        assert!(sent >= 15 + usize::from(version >= 100) * 7, "{sent} packets in version {version}");
    }
}

#[test]
fn meta_packets_round_trip_in_every_supporting_version() {
    let mut random = SeededRandom::new(6);
    let mut buffer = PacketHead::default();

    for version in 86..=101 {
        let format = WireFormat::new(ProtocolVersion::new(version).unwrap(), Features::ALL);
        let extent = random_extent(&mut random, 1 << 20);
        let ack =
            BlockAck { extent, id: BlockId::from_u64(random.next_u64()), seq: Seq(random.next_u64() as u32) };
        let packets = [
            MetaPacket::Ping,
            MetaPacket::PingAck,
            MetaPacket::RecvAck(ack),
            MetaPacket::WriteAck(ack),
            MetaPacket::RsWriteAck(ack),
            MetaPacket::Superseded(ack),
            MetaPacket::NegAck(ack),
            MetaPacket::NegDreply(ack),
            MetaPacket::NegRsDreply(ack),
            MetaPacket::BarrierAck(BarrierAck { barrier: BarrierId([9; 4]), writes: 3 }),
            MetaPacket::StateChgReply(StateChangeReply::TWO_PRIMARIES),
            MetaPacket::OvResult(OvResult { extent, equal: version % 2 == 0, seq: ack.seq }),
            MetaPacket::RsIsInSync(ack),
            MetaPacket::DelayProbe(DelayProbe { number: 7, offset: 8 }),
            MetaPacket::RsCancel(ack),
            MetaPacket::RetryWrite(ack),
            MetaPacket::ConnStChgReply(StateChangeReply::GRANTED),
        ];

        let mut sent = 0;
        for packet in packets {
            let all = match packet.encode(&format, 0, &mut buffer) {
                Ok(all) => all,
                Err(WireError::NotNegotiated { .. }) => continue,
                Err(other) => panic!("{packet:?} in {version}: {other}"),
            };

            let (frame, head, rest) = Frame::split(&format, SocketKind::Meta, all).unwrap().unwrap();
            assert_eq!((MetaPacket::decode(&frame, head), rest), (Ok(packet), &[][..]), "version {version}");

            sent += 1;
        }

        let known = [(100, 17), (96, 15), (93, 14), (89, 13), (88, 12), (86, 11)];
        let known = known.iter().find(|(first, _)| version >= *first).map(|(_, known)| *known);
        assert_eq!(Some(sent), known, "version {version}");
    }
}

#[test]
fn invalid_packet_fails_to_encode() {
    let buffer = &mut PacketHead::default();
    let old = WireFormat::new(ProtocolVersion::new(94).unwrap(), Features::NONE);
    let extent = Extent::new(0, 64 * 1024).unwrap();
    let write = DataHead { extent, id: BlockId::SYNCER, seq: Seq(0), flags: DpFlags::NONE };
    let refused = DataPacket::Data(write).encode(&old, 0, &[], buffer);

    assert!(matches!(refused, Err(WireError::Length { command: Command::Data, len: 65560, .. })));
    assert!(DataPacket::Data(write).encode(&NEWEST_FORMAT, 0, &[], buffer).is_ok());

    let refused = DataPacket::Data(write).encode(&NEWEST_FORMAT, 0, &[0; 4], buffer);
    assert!(matches!(refused, Err(WireError::Length { .. })), "unexpected digest");

    let refused = DataPacket::OvReply(BlockRequest { extent, id: BlockId::SYNCER }).encode(
        &NEWEST_FORMAT,
        0,
        &[],
        buffer,
    );

    assert!(matches!(refused, Err(WireError::Length { .. })), "no digest");
}
