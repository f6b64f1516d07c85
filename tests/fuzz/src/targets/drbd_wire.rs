//! Fuzzes the DRBD wire format: headers and packets of every version on both sockets, and bitmaps. Any input must be rejected or
//! decoded within its limits, and decoded data must round-trip.

use std::ops::Range;

use replicator_formats::wire::bitmap::{BitmapDecoder, BitmapEncoder};
use replicator_formats::wire::wire_format::BITMAP_PACKET_MAX;
use replicator_formats::wire::{
    Algorithm, DataPacket, Features, Frame, Hello, MetaPacket, PacketHead, ProtocolVersion, SocketKind,
    WireError, WireFormat,
};

use crate::FuzzTarget;

/// The input is one byte for the version (4 bits), socket and digests, one byte of features, and then a stream of packets.
pub const PACKETS: FuzzTarget = FuzzTarget {
    name: "drbd-packets",
    description: "packets on DRBD's data and meta sockets",
    input_bytes_max: 4096,
    run: packets,
};

/// The input is the number of bits (four bytes), followed by packets. Each has a type byte (odd for run-length encoding), a
/// two-byte length and the payload.
pub const BITMAPS: FuzzTarget = FuzzTarget {
    name: "drbd-bitmaps",
    description: "DRBD bitmap packets",
    input_bytes_max: 8192,
    run: bitmaps,
};

fn packets(input: &[u8]) {
    let Some((&[mode, features], mut rest)) = input.split_first_chunk() else { return };
    if let Ok(Some((hello, len))) = Hello::decode(rest) {
        let again = hello.encode();
        assert_eq!(Hello::decode(&again), Ok(Some((hello, len))));
    }

    let Some(version) = ProtocolVersion::new(86 + u32::from(mode & 15)) else { return };
    let socket = if mode & 16 == 0 { SocketKind::Data } else { SocketKind::Meta };
    let dialect = WireFormat::new(version, Features::from_bits(features.into()));
    let dialect = dialect.with_integrity((mode & 32 != 0).then_some(Algorithm::Md5));

    loop {
        let (frame, head, after) = match Frame::split(&dialect, socket, rest) {
            Ok(Some(parts)) => parts,
            Ok(None) => return,
            Err(error) => {
                assert!(!error.to_string().is_empty());
                return;
            }
        };

        assert!(frame.payload <= dialect.request_bytes_max() && frame.head_len() <= 148 + 64);
        match socket {
            SocketKind::Data => check_data_packet(&dialect, &frame, head),
            SocketKind::Meta => check_meta_packet(&dialect, &frame, head),
        }

        rest = after.get(frame.payload as usize..).unwrap_or_default();
    }
}

/// Splits encoded bytes into the decoded frame and the bytes after the header.
fn frame<'a>(
    dialect: &WireFormat,
    socket: SocketKind,
    bytes: &'a [u8],
) -> Result<(Frame, &'a [u8]), WireError> {
    let (header, head) = bytes.split_at(dialect.header_len());
    Ok((Frame::decode(dialect, socket, header)?, head))
}

fn check_data_packet(dialect: &WireFormat, first: &Frame, head: &[u8]) {
    let Ok(packet) = DataPacket::decode(dialect, first, head) else { return };
    let digest = first.digest_of(head);
    assert_eq!(packet.payload(), first.payload);

    let mut buffer = PacketHead::default();
    let mut second_buffer = PacketHead::default();
    let written = packet.encode(dialect, first.volume, digest, &mut buffer);
    let written = written.unwrap_or_else(|e| panic!("cannot encode the decoded packet {packet:?}: {e}"));

    // The first round trip drops flags that the version does not know. After that, the encoding must be stable.
    let (second, head) =
        frame(dialect, SocketKind::Data, written).unwrap_or_else(|e| panic!("{packet:?}: {e}"));
    let again = DataPacket::decode(dialect, &second, head).unwrap_or_else(|e| panic!("{packet:?}: {e}"));
    assert_eq!(
        (second.command, second.volume, second.digest_of(head)),
        (first.command, first.volume, digest)
    );
    assert_eq!(again.encode(dialect, first.volume, digest, &mut second_buffer), Ok(written));
}

fn check_meta_packet(dialect: &WireFormat, first: &Frame, head: &[u8]) {
    assert_eq!(first.payload, 0);
    let Ok(packet) = MetaPacket::decode(first, head) else { return };
    let mut buffer = PacketHead::default();
    let written = packet.encode(dialect, first.volume, &mut buffer);
    let written = written.unwrap_or_else(|e| panic!("cannot encode the decoded packet {packet:?}: {e}"));
    let (second, head) =
        frame(dialect, SocketKind::Meta, written).unwrap_or_else(|e| panic!("{packet:?}: {e}"));

    assert_eq!((second, MetaPacket::decode(&second, head)), (*first, Ok(packet)));
}

fn bitmaps(input: &[u8]) {
    let Some((&bits, mut rest)) = input.split_first_chunk() else { return };
    let bits = u64::from(u32::from_be_bytes(bits));
    let Some(mut receiver) = BitmapDecoder::new(bits) else { return };
    let mut set: Vec<Range<u64>> = Vec::new();

    while let Some((&[kind, l0, l1], after)) = rest.split_first_chunk() {
        let len = usize::from(u16::from_be_bytes([l0, l1])).min(after.len());
        let (payload, after) = after.split_at(len);
        let packet = match kind % 2 {
            1 => DataPacket::CompressedBitmap(len as u32),
            _ => DataPacket::Bitmap(len as u32),
        };

        let Ok(runs) = receiver.decode(&packet, payload) else { return };
        for run in runs {
            assert!(run.start < run.end && run.end <= bits, "{run:?} is empty or exceeds {bits} bits");
            match set.last_mut() {
                Some(last) if run.start <= last.end => last.end = last.end.max(run.end),
                _ => set.push(run),
            }
        }

        rest = after;
        if receiver.is_complete() {
            assert!(
                receiver.decode(&packet, payload).is_err(),
                "a packet after the end of the bitmap must be rejected"
            );
            assert_bitmap_round_trips(bits, &set);

            return;
        }
    }
}

/// Sends the whole bitmap and checks that the receiver gets at least as many set bits as `set` contains.
fn assert_bitmap_round_trips(bits: u64, set: &[Range<u64>]) {
    let dialect = WireFormat::new(ProtocolVersion::MAX, Features::ALL);
    let (Some(mut sender), Some(mut receiver)) =
        (BitmapEncoder::new(&dialect, bits, true), BitmapDecoder::new(bits))
    else {
        panic!("cannot create an encoder and a decoder for a received bitmap of {bits} bits");
    };

    let mut out = [0; BITMAP_PACKET_MAX];
    let next = |from| set.get(set.partition_point(|run| run.end <= from)).cloned();
    let mut count = 0;

    while let Some(packet) = sender.fill(&mut out, next) {
        let runs = receiver.decode(&packet, &out[..packet.payload() as usize]);
        let runs = runs.unwrap_or_else(|e| panic!("{packet:?}: {e}"));
        count += runs.map(|run| run.end - run.start).sum::<u64>();
    }

    assert!(receiver.is_complete() && count >= set.iter().map(|run| run.end - run.start).sum());
}
