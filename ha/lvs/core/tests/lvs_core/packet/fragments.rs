//! Tests of reassembly and fragmentation.

use lvs_core::model::{ForwardMethod, Protocol, Tunnel};
use lvs_core::packet::{FRAGMENT_BYTES_MAX, PacketEgress, REASSEMBLY_TIMEOUT};
use proptest::prelude::*;

use crate::packet::fixture::{
    CLIENT, ForwarderFixture, SERVER, forwarding_info, fragment, host, packet, read, read_u16, reassemble,
    server_side_tuple, with_extras, with_fixed_header, with_ttl,
};
use crate::packet::protocols;

fn packets(sent: Vec<(PacketEgress, Vec<u8>)>) -> Vec<Vec<u8>> {
    sent.into_iter().map(|(_, packet)| packet).collect()
}

proptest! {
    #[test]
    fn fragments_reassemble_in_any_order_and_leave_no_larger(
        is_v4: bool, matches_connection: bool, protocol in protocols(), eighths in 1_usize..150, duplicate in 0_usize..7,
        order in Just(Vec::from_iter(0..8_usize)).prop_shuffle(),
    ) {
        let (forwarding, piece) = (forwarding_info(is_v4, protocol, ForwardMethod::Nat), eighths * 8);
        let (received, forwarded) = if matches_connection { (forwarding.tuple, server_side_tuple(&forwarding)) } else { (forwarding.tuple.reversed(), forwarding.tuple.reversed()) };
        let data = Vec::from_iter((0..8 * piece - if protocol == Protocol::Tcp { 23 } else { 11 }).map(|n| (n % 251) as u8));
        let (mut fixture, whole) = (ForwarderFixture::new(forwarding), packet(&received, &[], &data));
        let mut sent = Vec::new();
        for n in order[..7].iter().chain([&order[duplicate], &order[7]]) {
            prop_assert_eq!(&sent, &[]);
            fixture.origin.mark = *n as u32 + 1;
            sent = fixture.forward_all(&fragment(&whole, 77, n * piece, (n + 1) * piece));
        }
        let egress = if matches_connection { PacketEgress::To(host(is_v4, SERVER)) } else { PacketEgress::Pass };
        prop_assert!(sent.iter().all(|(packet_egress, packet)| *packet_egress == egress && packet.len() <= fragment(&whole, 77, 0, piece).len()));
        prop_assert_eq!(reassemble(&packets(sent)), read(&packet(&forwarded, &[], &data)).payload);
        prop_assert_eq!((fixture.flows.received.len(), fixture.flows.received[0].mark, fixture.forwarder.fragment_bytes()), (1, 1, 0));
    }
}

#[test]
fn conflicting_fragments_discard_their_datagram() {
    for is_v4 in [true, false] {
        let forwarding = forwarding_info(is_v4, Protocol::Udp, ForwardMethod::Nat);
        let [whole, longer] = [56, 100].map(|bytes| packet(&forwarding.tuple, &[], &vec![7; bytes]));
        for (bad, from, to) in [
            (&whole, 8, 24),
            (&whole, 0, 8),
            (&whole, 16, 21),
            (&whole, 16, 16),
            (&longer, 64, 72),
            (&longer, 64, 108),
        ] {
            let mut fixture = ForwarderFixture::new(forwarding);
            for (of, from, to) in [(&whole, 0, 16), (&whole, 32, 64), (bad, from, to), (&whole, 16, 32)] {
                assert_eq!(fixture.forward_all(&fragment(of, 1, from, to)), [], "{from}..{to}");
            }

            assert_eq!(fixture.forwarder.counts().incomplete, 1);
        }
    }
}

#[test]
fn reassembled_datagram_over_64_kib_is_dropped() {
    let forwarding = forwarding_info(true, Protocol::Udp, ForwardMethod::Nat);
    let mut fixture = ForwarderFixture::new(forwarding);
    let mut whole = packet(&forwarding.tuple, &[], b"");
    whole.resize(66_000, 0);
    assert_eq!(
        [(0, 60_000), (60_000, 66_000)]
            .map(|(from, to)| fixture.forward_all(&fragment(&whole, 1, from, to)))
            .concat(),
        []
    );
    assert_eq!((fixture.forwarder.counts().incomplete, fixture.forwarder.fragment_bytes()), (1, 0));
}

#[test]
fn reassembly_is_bounded_in_memory_and_time() {
    let forwarding = forwarding_info(true, Protocol::Udp, ForwardMethod::Nat);
    let mut fixture = ForwarderFixture::new(forwarding);
    let whole = packet(&forwarding.tuple, &[], &[7; 1500]);

    for id in 1..=5000 {
        fixture.forward_all(&fragment(&whole, id, 0, 1400));
        assert!(fixture.forwarder.fragment_bytes() <= FRAGMENT_BYTES_MAX);
    }

    assert_eq!(
        [1, 5000].map(|id| fixture.forward_all(&fragment(&whole, id, 1400, 2000)).len()),
        [0, 2],
        "the oldest datagram was evicted"
    );

    fixture.forwarder.expire(fixture.now + REASSEMBLY_TIMEOUT);
    assert_eq!(fixture.forwarder.fragment_bytes(), 0);
}

#[test]
fn ipv4_fragmentation_repeats_only_options_with_the_copy_flag() {
    let forwarding = forwarding_info(true, Protocol::Udp, ForwardMethod::Route);
    let mut whole = with_extras(packet(&forwarding.tuple, &[], &[7; 3000]));
    whole[6] = 0;

    let whole = with_fixed_header(whole);
    let sent = packets(ForwarderFixture::new(forwarding).forward_all(&whole));
    assert_eq!(sent.iter().map(Vec::len).collect::<Vec<_>>(), [1500, 1500, 92]);
    assert_eq!((&sent[0][20..28], &sent[1][20..28]), (&whole[20..28], &[1, 1, 1, 1, 148, 4, 0, 0][..]));
    assert_eq!(reassemble(&sent), read(&whole).payload);
}

#[test]
fn only_locally_generated_ipv6_is_fragmented() {
    let forwarding = forwarding_info(false, Protocol::Udp, ForwardMethod::Route);
    let mut fixture = ForwarderFixture::new(forwarding);
    let whole = with_extras(packet(&forwarding.tuple, &[], &[7; 3000]));
    assert_eq!(read_u16(&fixture.forward_one(&whole, host(false, CLIENT)), 46), 1500);

    fixture.origin.is_local = true;
    let sent = packets(fixture.forward_all(&whole));
    assert!(sent.iter().all(|fragment| fragment.len() <= 1500 && fragment[48] == 44 && fragment[56] == 60));
    assert_eq!(reassemble(&sent), whole[56..]);
}

#[test]
fn outer_packet_is_fragmented_if_tunnel_mtu_is_below_ipv6_minimum() {
    let forwarding = forwarding_info(false, Protocol::Udp, ForwardMethod::Tunnel(Tunnel::Ipip));
    let mut fixture = ForwarderFixture::new(forwarding);
    let min = packet(&forwarding.tuple, &[], &[7; 1232]);
    fixture.mtu.0 = Some(1280);
    assert_eq!(reassemble(&packets(fixture.forward_all(&min))), with_ttl(min, 63));
    assert_eq!(
        read_u16(&fixture.forward_one(&packet(&forwarding.tuple, &[], &[7; 1233]), host(false, CLIENT)), 46),
        1280
    );
}
