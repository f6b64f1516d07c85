//! Tests the transfer of whole bitmaps from sender to receiver.
#![allow(clippy::single_range_in_vec_init, reason = "one run is a bitmap too")]

use std::ops::Range;

use base::Entropy;
use base::random::SeededRandom;

use super::*;
use crate::wire::wire_format::BITMAP_PACKET_MAX;
use crate::wire::{DataPacket, Features, ProtocolVersion, WireFormat};

fn wire_format(version: u32) -> WireFormat {
    WireFormat::new(ProtocolVersion::new(version).unwrap(), Features::ALL)
}

/// Returns the first run that ends after `from`.
fn first_run_after(runs: &[Range<u64>], from: u64) -> Option<Range<u64>> {
    let at = runs.partition_point(|run| run.end <= from);
    runs.get(at).cloned()
}

/// Encodes a bitmap whose set bits are `runs` into packets.
fn packets(mut sender: BitmapEncoder, runs: &[Range<u64>]) -> Vec<(DataPacket, Vec<u8>)> {
    let mut out = [0xa5; BITMAP_PACKET_MAX];
    let mut packets = Vec::new();

    while let Some(packet) = sender.fill(&mut out, |from| first_run_after(runs, from)) {
        let payload = out[..packet.payload() as usize].to_vec();
        packets.push((packet, payload));
    }
    packets
}

fn received(bits: u64, packets: &[(DataPacket, Vec<u8>)]) -> Vec<Range<u64>> {
    let mut receiver = BitmapDecoder::new(bits).unwrap();
    let mut runs: Vec<Range<u64>> = Vec::new();

    for (packet, payload) in packets {
        assert!(!receiver.is_complete());
        for run in receiver.decode(packet, payload).unwrap() {
            match runs.last_mut() {
                // A switch from run lengths to plain words repeats some bits.
                Some(last) if last.end >= run.start => last.end = last.end.max(run.end),
                _ => runs.push(run),
            }
        }
    }

    assert!(receiver.is_complete());
    runs
}

#[test]
fn bitmap_encoding_matches_drbd_recordings() {
    type Case<'a> = (u64, &'a [Range<u64>], &'a [u8]);

    let cases: [Case<'_>; 4] = [
        (4086, &[10..11, 12..14, 1024..1025], &[0x72, 0x17, 0xf0, 0x27, 0x58, 0xf0, 0x43, 0xac, 0]),
        (4086, &[0..4086], &[0xb2, 0x3f, 0xc5, 0x0e]),
        (4086, &[0..2048], &[0xe2, 0x3f, 0xcf, 0xe6, 0xa7, 0xd8, 0]),
        (4096, &[], &[0x32, 0x3f, 0xcf, 0x0e]),
    ];

    for (bits, runs, bytes) in cases {
        let sent = packets(BitmapEncoder::new(&wire_format(101), bits, true).unwrap(), runs);
        assert_eq!(sent, [(DataPacket::CompressedBitmap(bytes.len() as u32), bytes.to_vec())]);
        assert_eq!(received(bits, &sent), runs);
    }

    let plain = packets(BitmapEncoder::new(&wire_format(101), 4086, false).unwrap(), &[10..11, 2000..2001]);
    let mut words = vec![0; 512];
    (words[1], words[250]) = (4, 1);
    assert_eq!(plain, [(DataPacket::Bitmap(512), words), (DataPacket::Bitmap(0), vec![])]);
}

/// Generates regions with many short runs, which plain words encode best, alongside regions with few runs.
fn random_runs(random: &mut SeededRandom, bits: u64) -> Vec<Range<u64>> {
    let mut at = 0;
    let mut runs = Vec::new();
    let mut scale = 1;

    while at < bits {
        if random.below(20_000) == 0 || scale > 4 {
            scale = 1 << (random.below(2) * random.below(18));
        }

        let start = at + random.below(scale) + u64::from(at > 0);
        let end = (start + 1 + random.below(scale)).min(bits);
        if start < end {
            runs.push(start..end);
        }

        at = end.max(start);
    }

    runs
}

#[test]
fn random_bitmaps_round_trip() {
    let mut random = SeededRandom::new(11);
    let mut multi_packet_rounds = 0;

    for round in 0..60 {
        let max_bits = 1 << (10 + random.below(10));
        let bits = random.below(max_bits);
        let runs = random_runs(&mut random, bits);
        let version = [86, 95, 101][round % 3];
        let sent = packets(BitmapEncoder::new(&wire_format(version), bits, round % 4 != 0).unwrap(), &runs);

        assert_eq!(received(bits, &sent), runs, "round {round}");
        let plain = sent.iter().filter(|p| matches!(p.0, DataPacket::Bitmap(1..))).count();
        assert!(version >= 90 || plain + 1 == sent.len(), "version 86 has no run lengths");

        multi_packet_rounds += usize::from(sent.len() > 2);
    }

    assert!(multi_packet_rounds > 10, "{multi_packet_rounds}");
}

#[test]
fn encoder_switches_between_plain_and_run_length_packets() {
    // Alternating bits are smaller as plain words, and a long run is smaller as a run length.
    let alternating = |from: u64| (from..from + 50_000).step_by(2).map(|bit| bit..bit + 1);
    let runs: Vec<_> = alternating(70_001).chain(alternating(1_000_000)).collect();
    let sent = packets(BitmapEncoder::new(&wire_format(101), 2_000_003, true).unwrap(), &runs);
    let kinds: Vec<bool> = sent.iter().map(|p| matches!(p.0, DataPacket::Bitmap(_))).collect();

    assert!(kinds.windows(2).any(|k| k == [false, true]) && kinds.windows(2).any(|k| k == [true, false]));
    assert_eq!(received(2_000_003, &sent), runs);
}

#[test]
fn largest_sparse_bitmap_fits_in_one_packet() {
    let bits = crate::wire::block::BITS_MAX;
    let runs = [5..6, bits - 1..bits];
    let sent = packets(BitmapEncoder::new(&wire_format(101), bits, true).unwrap(), &runs);
    assert_eq!((sent.len(), received(bits, &sent)), (1, runs.to_vec()));
    assert!(
        BitmapEncoder::new(&wire_format(101), bits + 1, true).is_none()
            && BitmapDecoder::new(bits + 1).is_none()
    );
}

#[test]
fn bitmap_packet_of_wrong_size_is_rejected_entirely() {
    let decode_error = |bits, packet: &DataPacket, payload: &[u8]| {
        let mut receiver = BitmapDecoder::new(bits).unwrap();
        let refused = receiver.decode(packet, payload).err();
        assert!(refused.is_none() || receiver.decode(packet, &[]).is_err() || bits == 0);
        refused
    };

    let lengths = DataPacket::CompressedBitmap(4);
    let all = [0xb2, 0x3f, 0xc5, 0x0e];
    assert_eq!(decode_error(4086, &lengths, &all), None);
    assert_eq!(decode_error(4085, &lengths, &all), Some(BitmapError::TooLong { bits: 4085 }));
    assert_eq!(decode_error(4086, &lengths, &[0xb3, 0x3f]), Some(BitmapError::Code(3)));
    assert_eq!(decode_error(4086, &lengths, &[0x02, 0xff, 0xff]), Some(BitmapError::Truncated { at: 0 }));
    assert_eq!(decode_error(4086, &lengths, &[]), Some(BitmapError::Truncated { at: 0 }));

    let words = DataPacket::Bitmap(8);
    assert_eq!(decode_error(64, &words, &[0xff; 8]), None);
    assert_eq!(decode_error(64, &words, &[0xff; 16]), Some(BitmapError::TooLong { bits: 64 }));
    assert_eq!(decode_error(64, &words, &[]), Some(BitmapError::TooShort { at: 0, bits: 64 }));
    assert_eq!(decode_error(64, &DataPacket::UnplugRemote, &[]), Some(BitmapError::Packet));

    let mut receiver = BitmapDecoder::new(3).unwrap();
    assert_eq!(
        receiver.decode(&words, &[0xff; 8]).unwrap().collect::<Vec<_>>(),
        [0..3],
        "no bits after the end"
    );

    receiver.decode(&DataPacket::Bitmap(0), &[]).unwrap();
    assert_eq!(receiver.decode(&words, &[0; 8]).err(), Some(BitmapError::TooLong { bits: 3 }));
}
