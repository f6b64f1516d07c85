//! The entry point for tests/fuzz: arbitrary packets, in connections of every kind.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use base::Mono;

use crate::model::{
    Direction, FlowMatch, Flows, ForwardMethod, ForwardingInfo, PacketInfo, PacketVerdict, Tunnel,
    TunnelChecksum, Tuple,
};
use crate::packet::build::{icmp_sum, update_length, write_u16};
use crate::packet::{
    FRAGMENT_BYTES_MAX, Forwarder, ForwarderContext, Headers, Ip, OutputPackets, PacketEgress, PacketOrigin,
    RouteInfo, RouteLookup, number,
};

const FORWARDS: [ForwardMethod; 8] = [
    ForwardMethod::Nat,
    ForwardMethod::FullNat,
    ForwardMethod::Route,
    ForwardMethod::Tunnel(Tunnel::Ipip),
    ForwardMethod::Tunnel(Tunnel::Gre { checksum: false }),
    ForwardMethod::Tunnel(Tunnel::Gre { checksum: true }),
    ForwardMethod::Tunnel(Tunnel::Gue { port: 6080, checksum: TunnelChecksum::None }),
    ForwardMethod::Tunnel(Tunnel::Gue { port: 6080, checksum: TunnelChecksum::Outer }),
];

fn host(is_v4: bool, last: u8) -> IpAddr {
    if is_v4 {
        Ipv4Addr::new(10, 0, 0, last).into()
    } else {
        Ipv6Addr::from_bits(0xfd << 120 | u128::from(last)).into()
    }
}

/// A mock whose results are determined by the bits of one byte.
struct ByteDrivenMock(u8);

impl Flows for ByteDrivenMock {
    fn packet(&mut self, packet: &PacketInfo, now: Mono) -> PacketVerdict {
        self.find(&packet.tuple, now).map_or(
            if self.0 & 1 == 0 { PacketVerdict::Reject } else { PacketVerdict::Pass },
            PacketVerdict::Forward,
        )
    }

    fn find(&mut self, tuple: &Tuple, _: Mono) -> Option<FlowMatch> {
        let forward = FORWARDS[usize::from(self.0 & 7)];
        let is_v4 = tuple.source.is_ipv4();
        let is_other = self.0 & 8 != 0;
        let direction =
            if is_other && forward.translates() { Direction::Outbound } else { Direction::Inbound };
        let destination = SocketAddr::new(host(is_v4 != (is_other && !forward.translates()), 2), 8080);

        let local = (forward == ForwardMethod::FullNat).then(|| SocketAddr::new(host(is_v4, 1), 1025));
        let forwarding = ForwardingInfo { tuple: *tuple, destination, forward, local };
        (self.0 & 16 == 0).then_some(FlowMatch { direction, forwarding, is_in_handshake: self.0 & 32 == 0 })
    }
}

impl RouteLookup for ByteDrivenMock {
    fn to(&mut self, ip: IpAddr) -> Option<RouteInfo> {
        let mtu = [1500, 1280, 576, 68][usize::from(self.0 & 3)];
        (self.0 & 4 == 0).then(|| RouteInfo { source: host(ip.is_ipv4(), 1), mtu, is_local: self.0 & 8 != 0 })
    }
}

/// Fixes the lengths and checksums, which random input would not get right.
fn fix_lengths_and_checksums(packet: &mut [u8]) {
    if packet.len() < 40 {
        return;
    }

    update_length(packet);
    if let Some(ip) = Ip::parse(packet).filter(|ip| matches!(ip.protocol, number::ICMP | number::ICMPV6))
        && let Some(message) = packet.get_mut(ip.header_bytes..).filter(|message| message.len() >= 4)
    {
        write_u16(message, 2, 0);
        write_u16(message, 2, icmp_sum(ip.source, ip.destination, message).checksum());
    }
}

/// Forwards the packets in `bytes`. Each packet is preceded by two bytes that control the mocks, and by its length as a big-endian
/// `u16`.
pub fn fuzz(mut bytes: &[u8]) {
    let mut forwarder = Forwarder::new(0);
    let mut output = OutputPackets::default();
    let mut now = Mono::ZERO;

    while let Some((&[flow_choices, route_choices, high, low], rest)) = bytes.split_first_chunk() {
        let (packet, rest) = rest.split_at(rest.len().min(u16::from_be_bytes([high, low]).into()));
        let mut packet = packet.to_vec();
        bytes = rest;

        if route_choices & 16 == 0 {
            fix_lengths_and_checksums(&mut packet);
        }

        now = now + Duration::from_secs(u64::from(route_choices >> 5) * 5);
        output.clear();

        let mut cx = ForwarderContext {
            now,
            flows: &mut ByteDrivenMock(flow_choices),
            routes: &mut ByteDrivenMock(route_choices),
            output: &mut output,
        };

        forwarder.forward(&mut cx, &packet, PacketOrigin { mark: 0, is_local: flow_choices & 64 != 0 });
        assert!(forwarder.fragment_bytes() <= FRAGMENT_BYTES_MAX);

        let received = Headers::parse(&packet);
        for (egress, sent) in output.iter() {
            assert_eq!(Ip::parse(sent).map(|ip| ip.bytes), Some(sent.len()), "{egress:?} {sent:02x?}");
            if let (Some(received), Some(sent_headers), true) =
                (received, Headers::parse(sent), flow_choices & 7 < 3)
            {
                assert_eq!(
                    received.is_intact(&packet),
                    sent_headers.is_intact(sent),
                    "{packet:02x?} left as {sent:02x?}"
                );
                assert!(egress != PacketEgress::Pass || packet.starts_with(sent));
            }
        }
    }
}
