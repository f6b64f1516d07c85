//! Tests of how the forwarder handles packets.

#![allow(clippy::unwrap_used)]

mod errors;
mod fixture;
mod fragments;

use fixture::{
    CLIENT, DIRECTOR, ForwarderFixture, SERVER, forwarding_info, host, packet, read, read_u16,
    server_side_tuple, with_extras, with_fixed_header, with_ttl,
};
use lvs_core::model::{ForwardMethod, PacketVerdict, Protocol, Tunnel, TunnelChecksum, Tuple};
use lvs_core::packet::{Headers, PacketEgress, build};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

const TUNNELS: [Tunnel; 6] = [
    Tunnel::Ipip,
    Tunnel::Gre { checksum: false },
    Tunnel::Gre { checksum: true },
    Tunnel::Gue { port: 6080, checksum: TunnelChecksum::None },
    Tunnel::Gue { port: 6080, checksum: TunnelChecksum::Outer },
    Tunnel::Gue { port: 6080, checksum: TunnelChecksum::Remote },
];

fn protocols() -> impl Strategy<Value = Protocol> {
    select(&[Protocol::Tcp, Protocol::Udp][..])
}

fn bytes(max: usize) -> impl Strategy<Value = Vec<u8>> {
    vec(any::<u8>(), 0..=max)
}

/// Returns the TCP options that a server would see, without padding.
fn options_of(segment: &[u8]) -> Vec<Vec<u8>> {
    let mut rest = &segment[20..usize::from(segment[12] >> 4) * 4];
    let mut all = Vec::new();

    loop {
        rest = match rest {
            [1, rest @ ..] => rest,
            [2..=255, n @ 2..=255, ..] if usize::from(*n) <= rest.len() => {
                all.push(rest[..usize::from(*n)].to_vec());
                &rest[usize::from(*n)..]
            }
            _ => return all,
        };
    }
}

proptest! {
    #[test]
    fn translated_packet_equals_one_built_from_scratch(
        is_v4: bool, has_extras: bool, protocol in protocols(), port in 1_u16.., data in bytes(300),
        forward in select(&[ForwardMethod::Nat, ForwardMethod::FullNat, ForwardMethod::Route][..]),
    ) {
        let mut forwarding = forwarding_info(is_v4, protocol, forward);
        forwarding.tuple.source.set_port(port);
        let mut fixture = ForwarderFixture::new(forwarding);
        let make = |tuple: Tuple| if has_extras { with_extras } else { with_fixed_header }(packet(&tuple, &[], &data));
        let sent = fixture.forward_one(&make(forwarding.tuple), host(is_v4, SERVER));
        prop_assert_eq!(read(&sent).checksum_residue, 0);
        prop_assert_eq!(sent, with_ttl(make(server_side_tuple(&forwarding)), 63));
        if forward.translates() {
            let sent = fixture.forward_one(&make(server_side_tuple(&forwarding).reversed()), host(is_v4, CLIENT));
            prop_assert_eq!(sent, with_ttl(make(forwarding.tuple.reversed()), 63));
        }
    }

    #[test]
    fn translation_preserves_a_bad_checksum(
        is_v4: bool, is_in_handshake: bool, protocol in protocols(), options in bytes(40), data in bytes(99), flipped_bits in 1_u8..,
        forward in select(&[ForwardMethod::Nat, ForwardMethod::FullNat][..]),
    ) {
        let forwarding = forwarding_info(is_v4, protocol, forward);
        let mut fixture = ForwarderFixture::new(forwarding);
        fixture.flows.is_in_handshake = is_in_handshake;
        let mut corrupted = packet(&forwarding.tuple, &options, &[&data[..], b"x"].concat());
        *corrupted.last_mut().unwrap() ^= flipped_bits;
        let (received, forwarded) = (read(&corrupted).checksum_residue, read(&fixture.forward_one(&corrupted, host(is_v4, SERVER))).checksum_residue);
        prop_assert!(received != 0 && forwarded == received);
    }

    #[test]
    fn full_nat_address_option_carries_only_the_real_client_address(
        is_v4: bool, is_in_handshake: bool, data in bytes(40), headroom in 0_usize..40,
        options in vec(select(&[0_u8, 1, 1, 1, 2, 3, 4, 8, 20, 254, 254][..]), 0..=40),
    ) {
        let forwarding = forwarding_info(is_v4, Protocol::Tcp, ForwardMethod::FullNat);
        let (mut fixture, received) = (ForwarderFixture::new(forwarding), packet(&forwarding.tuple, &options, &data));
        (fixture.flows.is_in_handshake, fixture.mtu.0) = (is_in_handshake, Some(received.len() + headroom));
        let forwarded = read(&fixture.forward_one(&received, host(is_v4, SERVER)));
        let client_option: &[u8] = if is_v4 { &[254, 8, 156, 64, 10, 0, 0, 1] } else { &[254, 20, 156, 64, 0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1] };
        let fits = options.len().next_multiple_of(4) + client_option.len() <= 40 && client_option.len() <= headroom;
        let mut expected = Vec::from_iter((is_in_handshake && fits).then(|| client_option.to_vec()));
        expected.extend(options_of(&read(&received).payload).into_iter().filter(|option| option[0] != 254));
        prop_assert_eq!((forwarded.checksum_residue, options_of(&forwarded.payload)), (0, expected));
        prop_assert_eq!(&forwarded.payload[usize::from(forwarded.payload[12] >> 4) * 4..], data);
    }

    #[test]
    fn tunnel_encapsulation_writes_correct_headers(
        is_v4: bool, outer_is_v4: bool, protocol in protocols(), data in bytes(300), tunnel in select(&TUNNELS[..]),
    ) {
        let mut forwarding = forwarding_info(is_v4, protocol, ForwardMethod::Tunnel(tunnel));
        forwarding.destination.set_ip(host(outer_is_v4, SERVER));
        let inner = packet(&forwarding.tuple, &[], &data);
        let sent = ForwarderFixture::new(forwarding).forward_one(&inner, forwarding.destination.ip());
        let (outer, (kind, ether)) = (read(&sent), if is_v4 { (4, 0x0800) } else { (41, 0x86dd) });
        prop_assert_eq!((outer.endpoints, outer.ttl), ((host(outer_is_v4, DIRECTOR), host(outer_is_v4, SERVER)), 63));
        prop_assert!(!outer_is_v4 || (sent[6] == 0x40) == is_v4, "DF is the inner packet's");
        let (between, inside) = outer.payload.split_at(outer.payload.len() - inner.len());
        prop_assert_eq!(inside, with_ttl(inner, 63));
        let expected: Vec<_> = (0..between.len() / 2).map(|n| read_u16(between, 2 * n)).collect();
        match tunnel {
            Tunnel::Ipip => prop_assert_eq!((outer.protocol, expected), (kind, vec![])),
            Tunnel::Gre { checksum: false } => prop_assert_eq!((outer.protocol, expected), (47, vec![0, ether])),
            Tunnel::Gre { checksum: true } => prop_assert_eq!((outer.protocol, outer.checksum_residue, &expected[..]), (47, 0, &[0x8000, ether, expected[2], 0][..])),
            Tunnel::Gue { checksum, .. } => {
                prop_assert_eq!((outer.protocol, &expected[1..]), (17, &[6080, outer.payload.len(), expected[3], kind.into(), 0][..]));
                prop_assert_eq!(0, if checksum == TunnelChecksum::None { expected[3] } else { outer.checksum_residue });
            }
        }
    }

    #[test]
    fn corrupt_packets_do_not_panic(
        is_v4: bool, protocol in protocols(), choices: [u8; 2], shape in 0..5, data in bytes(1400),
        corruptions in vec((0_usize..130, any::<u8>()), 0..4), max_bytes in 0_usize..2000,
    ) {
        let tuple = forwarding_info(is_v4, protocol, ForwardMethod::Nat).tuple;
        let (plain, kind) = (packet(&tuple, &[254, 4, 0, 0], &data), if is_v4 { [3, 4] } else { [2, 0] });
        let mut packets = match shape {
            0 => vec![plain],
            1 => vec![with_extras(plain)],
            2 => vec![build::icmp(tuple.destination.ip(), tuple.source.ip(), kind, 1300, &with_extras(plain))],
            3 => vec![fixture::fragment(&plain, 1, 8, 2000), fixture::fragment(&plain, 1, 0, 8)],
            _ => vec![data],
        };
        for (at, byte) in corruptions {
            packets[0].iter_mut().skip(at).take(1).for_each(|old| *old = byte);
        }
        packets[0].truncate(max_bytes);
        let framed = |packet: &Vec<u8>| [&choices, &(packet.len() as u16).to_be_bytes(), &packet[..]].concat();
        lvs_core::packet::fuzz(&packets.iter().flat_map(framed).collect::<Vec<_>>());
    }
}

#[test]
fn translation_preserves_presence_or_absence_of_udp_checksum() {
    let forwarding = forwarding_info(true, Protocol::Udp, ForwardMethod::Nat);
    let mut fixture = ForwarderFixture::new(forwarding);
    let mut bare = packet(&forwarding.tuple, &[], b"abc");
    bare[26..28].fill(0);
    assert_eq!(read_u16(&fixture.forward_one(&bare, host(true, SERVER)), 26), 0);

    // This payload makes the checksum of the translated packet 0.
    let data = packet(&server_side_tuple(&forwarding), &[], &[0, 0])[26..28].to_vec();
    assert_eq!(
        read_u16(&fixture.forward_one(&packet(&forwarding.tuple, &[], &data), host(true, SERVER)), 26),
        0xffff
    );
}

#[test]
fn unrelated_packets_pass_unchanged_and_malformed_ones_are_dropped() {
    for is_v4 in [true, false] {
        let forwarding = forwarding_info(is_v4, Protocol::Tcp, ForwardMethod::Nat);
        let mut fixture = ForwarderFixture::new(forwarding);
        let matching = packet(&forwarding.tuple, &[], b"abc");
        let other = with_ttl(packet(&forwarding.tuple.reversed(), &[], b"abc"), 1);
        let short = with_fixed_header(matching[..matching.len() - 10].to_vec());

        let echo = build::icmp(
            host(is_v4, CLIENT),
            host(is_v4, DIRECTOR),
            [if is_v4 { 8 } else { 128 }, 0],
            1,
            &matching,
        );

        for packet in [&other, &short, &echo] {
            assert_eq!(
                fixture.forward_all(&[packet, &[0; 6][..]].concat()),
                [(PacketEgress::Pass, packet.clone())]
            );
        }

        fixture.flows.default_verdict = PacketVerdict::Drop;
        assert_eq!(
            (fixture.forward_all(&other), fixture.forward_all(&matching[..matching.len() - 1])),
            (vec![], vec![])
        );

        let counts = fixture.forwarder.counts();
        assert_eq!((counts.passed, counts.dropped, counts.malformed, counts.forwarded), (3, 1, 1, 0));
    }

    let mut bad_checksum = packet(&forwarding_info(true, Protocol::Tcp, ForwardMethod::Nat).tuple, &[], b"");
    bad_checksum[8] -= 1;
    assert_eq!(Headers::parse(&bad_checksum), None);

    let mut in_transit =
        with_extras(packet(&forwarding_info(false, Protocol::Tcp, ForwardMethod::Nat).tuple, &[], b""));
    in_transit[51] = 1;
    assert_eq!(Headers::parse(&in_transit), None, "a routing header with a segment left");
}
