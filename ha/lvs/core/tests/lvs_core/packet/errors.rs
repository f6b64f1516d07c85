//! Tests of forwarded and generated ICMP errors.

use std::net::IpAddr;
use std::time::Duration;

use lvs_core::model::{ForwardMethod, PacketVerdict, Protocol, Tunnel};
use lvs_core::packet::{ERROR_BURST_MAX, PacketEgress, build, tunnel_bytes};
use proptest::prelude::*;
use proptest::sample::select;

use crate::packet::fixture::{
    CLIENT, DIRECTOR, ForwarderFixture, ROUTER, SERVER, VIRTUAL, forwarding_info, host, packet, read,
    server_side_tuple, with_extras, with_fixed_header, with_ttl,
};
use crate::packet::{TUNNELS, bytes, protocols};

fn too_big(from: IpAddr, to: IpAddr, mtu: usize, quote: &[u8]) -> Vec<u8> {
    build::icmp(from, to, if from.is_ipv4() { [3, 4] } else { [2, 0] }, mtu as u32, quote)
}

/// Returns as much of the packet as fits into an ICMP error.
fn quote(packet: &[u8]) -> &[u8] {
    &packet[..packet.len().min(if packet[0] >> 4 == 4 { 576 - 28 } else { 1280 - 48 })]
}

proptest! {
    #[test]
    fn icmp_errors_are_translated_like_their_connection(
        is_v4: bool, has_extras: bool, protocol in protocols(), data in bytes(60), missing_bytes in 0_usize..60,
        forward in select(&[ForwardMethod::Nat, ForwardMethod::FullNat, ForwardMethod::Route][..]),
    ) {
        let (forwarding, host) = (forwarding_info(is_v4, protocol, forward), |last| host(is_v4, last));
        let mut fixture = ForwarderFixture::new(forwarding);
        let error = |from, tuple: lvs_core::model::Tuple| {
            let quoted = if has_extras { with_extras } else { with_fixed_header }(packet(&tuple, &[], &data));
            // Quote whole 16-bit words after the ports.
            let bytes = quoted.len() - read(&quoted).payload.len() + (read(&quoted).payload.len().saturating_sub(missing_bytes).max(8) & !1);
            too_big(host(from), tuple.source.ip(), 1300, &quoted[..bytes])
        };
        let sent = fixture.forward_one(&error(ROUTER, forwarding.tuple.reversed()), host(SERVER));
        let from = if forward == ForwardMethod::FullNat { DIRECTOR } else { ROUTER };
        prop_assert_eq!(read(&sent).checksum_residue, 0);
        prop_assert_eq!(sent, with_ttl(error(from, server_side_tuple(&forwarding).reversed()), 63));
        if forward.translates() {
            let sent = fixture.forward_one(&error(ROUTER, server_side_tuple(&forwarding)), host(CLIENT));
            prop_assert_eq!(sent, with_ttl(error(VIRTUAL, forwarding.tuple), 63));
        }
        prop_assert_eq!(&fixture.flows.received, &[]);
    }

    #[test]
    fn tunnel_mtu_is_reported_to_the_client_and_cached(is_v4: bool, outer_is_v4: bool, tunnel in select(&TUNNELS[..])) {
        let mut forwarding = forwarding_info(is_v4, Protocol::Tcp, ForwardMethod::Tunnel(tunnel));
        let (server, director, router) = (host(outer_is_v4, SERVER), host(outer_is_v4, DIRECTOR), host(outer_is_v4, ROUTER));
        forwarding.destination.set_ip(server);
        let (mut fixture, client) = (ForwarderFixture::new(forwarding), host(is_v4, CLIENT));
        let (large, inner_mtu) = (packet(&forwarding.tuple, &[], &[7; 1380]), 1400 - tunnel_bytes(tunnel, server));
        let outer = fixture.forward_one(&large, server);
        let icmp_error = fixture.forward_one(&too_big(router, director, 1400, &outer[..200]), client);
        let inside = &outer[tunnel_bytes(tunnel, server)..200];
        prop_assert_eq!(icmp_error, too_big(host(is_v4, VIRTUAL), client, inner_mtu, inside));
        prop_assert_eq!(fixture.forward_one(&large, client), too_big(host(is_v4, VIRTUAL), client, inner_mtu, quote(&large)));
        fixture.now = fixture.now + Duration::from_secs(600);
        fixture.forward_one(&large, server);

        let delivery_error = build::icmp(router, director, if outer_is_v4 { [11, 0] } else { [3, 0] }, 0, &outer[..200]);
        prop_assert_eq!(&read(&fixture.forward_one(&delivery_error, client)).payload[..2], if is_v4 { [3, 1] } else { [1, 3] });
        fixture.flows.forwarding.destination.set_ip(router);
        prop_assert_eq!(fixture.forward_all(&delivery_error), [(PacketEgress::Pass, delivery_error)]);
    }
}

#[test]
fn icmp_error_for_tunneled_server_is_encapsulated() {
    let forwarding = forwarding_info(true, Protocol::Tcp, ForwardMethod::Tunnel(Tunnel::Ipip));
    let error = too_big(
        host(true, ROUTER),
        host(true, VIRTUAL),
        1300,
        &packet(&forwarding.tuple.reversed(), &[], b""),
    );

    assert_eq!(
        read(&ForwarderFixture::new(forwarding).forward_one(&error, host(true, SERVER))).payload,
        with_ttl(error, 63)
    );
}

#[test]
fn corrupt_or_misdirected_icmp_errors_pass_unchanged() {
    for is_v4 in [true, false] {
        let forwarding = forwarding_info(is_v4, Protocol::Udp, ForwardMethod::Nat);
        let quoted = packet(&forwarding.tuple.reversed(), &[], b"abc");
        let mut corrupted = too_big(host(is_v4, ROUTER), host(is_v4, VIRTUAL), 1300, &quoted);
        *corrupted.last_mut().unwrap() ^= 1;

        for error in [corrupted, too_big(host(is_v4, ROUTER), host(is_v4, DIRECTOR), 1300, &quoted)] {
            assert_eq!(ForwarderFixture::new(forwarding).forward_all(&error), [(PacketEgress::Pass, error)]);
        }
    }
}

#[test]
fn undeliverable_packet_returns_icmp_error_to_sender() {
    for is_v4 in [true, false] {
        let forwarding = forwarding_info(is_v4, Protocol::Tcp, ForwardMethod::Nat);
        let host = |last| host(is_v4, last);
        let mut fixture = ForwarderFixture::new(forwarding);

        for (tuple, from) in
            [(forwarding.tuple, VIRTUAL), (server_side_tuple(&forwarding).reversed(), DIRECTOR)]
        {
            let large = packet(&tuple, &[], &[7; 1461]);
            let to = tuple.source.ip();
            assert_eq!(fixture.forward_one(&large, to), too_big(host(from), to, 1500, quote(&large)));

            let last = with_ttl(packet(&tuple, &[], b""), 1);
            assert_eq!(
                fixture.forward_one(&last, to),
                build::icmp(host(from), to, if is_v4 { [11, 0] } else { [3, 0] }, 0, &last)
            );
        }

        fixture.mtu.0 = None;
        let delivery_error = read(&fixture.forward_one(&packet(&forwarding.tuple, &[], b""), host(CLIENT)));
        assert_eq!(
            (delivery_error.checksum_residue, &delivery_error.payload[..2]),
            (0, if is_v4 { &[3, 1][..] } else { &[1, 3] })
        );

        let counts = fixture.forwarder.counts();
        assert_eq!((counts.too_big, counts.expired, counts.unroutable, counts.errors_sent), (2, 2, 1, 5));
    }
}

#[test]
fn no_icmp_error_for_icmp_errors_or_non_unicast_addresses() {
    for (is_v4, non_unicast) in
        [(true, "224.0.0.1"), (true, "255.255.255.255"), (true, "0.0.0.0"), (false, "ff02::1"), (false, "::")]
    {
        let forwarding = forwarding_info(is_v4, Protocol::Udp, ForwardMethod::Nat);
        let mut fixture = ForwarderFixture::new(forwarding);
        let mut tuple = forwarding.tuple;
        fixture.flows.default_verdict = PacketVerdict::Reject;
        tuple.source.set_ip(non_unicast.parse().unwrap());

        let error = too_big(
            host(is_v4, ROUTER),
            host(is_v4, VIRTUAL),
            1300,
            &packet(&forwarding.tuple.reversed(), &[], b""),
        );

        for packet in [packet(&tuple, &[], b""), packet(&tuple.reversed(), &[], b""), with_ttl(error, 1)] {
            assert_eq!(fixture.forward_all(&packet), []);
        }
    }
}

#[test]
fn icmp_rejects_are_rate_limited_without_starving_mtu_errors() {
    let forwarding = forwarding_info(true, Protocol::Udp, ForwardMethod::Nat);
    let mut fixture = ForwarderFixture::new(forwarding);
    let client = forwarding.tuple.source;
    fixture.flows.default_verdict = PacketVerdict::Reject;

    let refused = build::udp(client, (host(true, VIRTUAL), 81).into(), b"");
    assert_eq!(
        fixture.forward_one(&refused, client.ip()),
        build::icmp(host(true, VIRTUAL), client.ip(), [3, 3], 0, &refused)
    );

    let flood = |fixture: &mut ForwarderFixture| {
        (0..500).map(|_| fixture.forward_all(&refused).len() as u32).sum::<u32>()
    };
    assert_eq!(flood(&mut fixture), ERROR_BURST_MAX - 1);

    fixture.forward_one(&packet(&forwarding.tuple, &[], &[0; 1500]), client.ip());
    fixture.now = fixture.now + Duration::from_millis(10);
    assert_eq!(flood(&mut fixture), 10);
}
