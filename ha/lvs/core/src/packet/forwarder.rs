//! Decides what happens to each packet, and forwards it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use base::Mono;

use crate::model::{
    Direction, FlowMatch, ForwardMethod, ForwardingInfo, PacketInfo, PacketVerdict, Protocol, TcpFlags,
    Tunnel, Tuple,
};
use crate::packet::build::{Header, icmp_sum, set_header_checksum, write_u16};
use crate::packet::fragments::{FragmentHistory, Reassembly, fragment_packet};
use crate::packet::icmp::{self, IcmpErrorKind, IcmpRateLimiter, ReceivedIcmpError, family_min_mtu};
use crate::packet::parse::number;
use crate::packet::{
    ForwarderContext, ForwarderCounters, Headers, Ip, PacketEgress, PacketOrigin, RouteInfo, nat, tunnel,
};

/// Maximum number of entries in `reduced_mtus`: one per server for which a router has reported a reduced tunnel MTU.
const REDUCED_MTUS_MAX: usize = 4096;
/// How long a reduced MTU is remembered (RFC 1191 6.3).
const REDUCED_MTU_EXPIRY: Duration = Duration::from_secs(600);
/// The smallest MTU of an IPv4 link (RFC 791).
const MTU_MIN: usize = 68;

/// A complete datagram, as it arrived.
struct Datagram<'a> {
    bytes: &'a [u8],
    ip: Ip,
    origin: PacketOrigin,
    fragments: Option<FragmentHistory>,
}

impl Datagram<'_> {
    /// The size of the largest packet that the datagram arrived in.
    fn largest_packet_bytes(&self) -> usize {
        self.fragments.map_or(self.bytes.len(), |fragments| fragments.largest)
    }

    /// Whether the datagram may be fragmented. A UDP datagram that this host sent may always be fragmented, because the host would
    /// have fragmented it if it had known the route.
    fn is_fragmentable(&self) -> bool {
        self.ip.may_fragment || self.origin.is_local && self.ip.protocol == number::UDP
    }
}

/// Why a datagram is not forwarded.
enum DropReason {
    Malformed,
    Unroutable,
    IcmpError(IcmpErrorKind),
}

/// The tuple that a packet of `flow` has after forwarding.
fn outgoing_tuple(flow: &FlowMatch) -> Tuple {
    let ForwardingInfo { tuple, destination, forward, local } = flow.forwarding;
    match flow.direction {
        Direction::Outbound => tuple.reversed(),
        Direction::Inbound if forward.translates() => {
            Tuple { source: local.unwrap_or(tuple.source), destination, ..tuple }
        }
        Direction::Inbound => tuple,
    }
}

/// Forwards packets according to their connections.
pub struct Forwarder {
    reassembly: Reassembly,
    reduced_mtus: BTreeMap<IpAddr, (usize, Mono)>,
    /// MTU errors have their own rate limit, because a flood of port unreachable errors must not keep senders from learning the MTU.
    mtu_error_limiter: IcmpRateLimiter,
    other_error_limiter: IcmpRateLimiter,
    /// The identification for the fragments and tunnel packets that this host creates.
    id: u32,
    counts: ForwarderCounters,
    rewrite_buffer: Vec<u8>,
    encap_buffer: Vec<u8>,
}

impl Forwarder {
    /// Creates a forwarder whose fragment identifications start at `seed`.
    pub fn new(seed: u32) -> Forwarder {
        Forwarder {
            reassembly: Reassembly::default(),
            reduced_mtus: BTreeMap::new(),
            mtu_error_limiter: IcmpRateLimiter::FULL_BURST,
            other_error_limiter: IcmpRateLimiter::FULL_BURST,
            id: seed,
            counts: ForwarderCounters::default(),
            rewrite_buffer: Vec::new(),
            encap_buffer: Vec::new(),
        }
    }

    /// The counts since the forwarder was created.
    pub fn counts(&self) -> ForwarderCounters {
        ForwarderCounters { incomplete: self.reassembly.discarded_count, ..self.counts }
    }

    /// The memory used by fragments that are waiting for the rest of their datagram.
    pub fn fragment_bytes(&self) -> usize {
        self.reassembly.bytes
    }

    /// Expires old state. Call this periodically.
    pub fn expire(&mut self, now: Mono) {
        self.reassembly.expire(now);
        self.reduced_mtus.retain(|_, (_, until)| now < *until);
    }

    /// Processes an IP packet whose checksums are complete.
    pub fn forward(&mut self, cx: &mut ForwarderContext<'_>, packet: &[u8], origin: PacketOrigin) {
        let Some(ip) = Ip::parse(packet) else {
            self.counts.malformed += 1;
            return;
        };

        let bytes = &packet[..ip.bytes];
        if ip.fragment.is_none() {
            return self.process_datagram(cx, &Datagram { bytes, ip, origin, fragments: None });
        }
        let Some((whole, origin, fragments)) = self.reassembly.add(bytes, &ip, origin, cx.now) else {
            return;
        };

        self.counts.reassembled += 1;
        match Ip::parse(&whole).filter(|ip| ip.fragment.is_none()) {
            Some(ip) => {
                self.process_datagram(
                    cx,
                    &Datagram { bytes: &whole, ip, origin, fragments: Some(fragments) },
                );
            }
            None => self.counts.malformed += 1,
        }
    }

    fn process_datagram(&mut self, cx: &mut ForwarderContext<'_>, datagram: &Datagram<'_>) {
        self.id = self.id.wrapping_add(1);
        let Datagram { bytes, ip, origin, .. } = *datagram;
        if let Some(error) = ReceivedIcmpError::parse(&ip, bytes) {
            return self.forward_icmp_error(cx, datagram, &error);
        }

        let Some(headers) = Headers::from_ip(ip, bytes) else { return self.pass_to_host(cx, datagram) };
        let Headers { tuple, flags, .. } = headers;
        match cx.flows.packet(&PacketInfo { tuple, flags, mark: origin.mark, bytes: ip.bytes as u32 }, cx.now)
        {
            PacketVerdict::Pass => self.pass_to_host(cx, datagram),
            PacketVerdict::Drop => self.counts.dropped += 1,
            PacketVerdict::Reject => {
                self.counts.refused += 1;
                self.send_icmp_error(cx, ip.destination, IcmpErrorKind::Port, &ip, bytes);
            }
            PacketVerdict::Forward(flow) => {
                self.forward_in_flow(cx, datagram, &flow, |packet, endpoints, mtu| {
                    nat::translate(packet, &ip, &tuple, endpoints);
                    let hides_client = flow.direction == Direction::Inbound
                        && flow.forwarding.forward == ForwardMethod::FullNat;
                    if hides_client && tuple.protocol == Protocol::Tcp {
                        let adds_option = flow.is_in_handshake && !flags.has(TcpFlags::RST | TcpFlags::FIN);
                        nat::write_client_option(packet, &headers, adds_option.then_some(tuple.source), mtu);
                    }
                });
            }
        }
    }

    fn pass_to_host(&mut self, cx: &mut ForwarderContext<'_>, datagram: &Datagram<'_>) {
        let emit = &mut |packet: &[u8]| cx.output.push(PacketEgress::Pass, None, packet);
        match fragment_packet(
            datagram.bytes,
            datagram.largest_packet_bytes(),
            self.fragment_id(datagram),
            emit,
        ) {
            Some(()) => self.counts.passed += 1,
            None => self.counts.malformed += 1,
        }
    }

    fn fragment_id(&self, datagram: &Datagram<'_>) -> u32 {
        datagram.fragments.map_or(self.id, |fragments| fragments.id)
    }

    /// Forwards an ICMP error along the path that a reply to the quoted packet would take.
    fn forward_icmp_error(
        &mut self,
        cx: &mut ForwarderContext<'_>,
        datagram: &Datagram<'_>,
        error: &ReceivedIcmpError<'_>,
    ) {
        let quoted = error.quoted_ip.tuple(error.quote);
        let Some((quoted, flow)) = quoted.and_then(|t| Some((t, cx.flows.find(&t.reversed(), cx.now)?)))
        else {
            if self.relay_tunnel_error(cx, error).is_none() {
                self.pass_to_host(cx, datagram);
            }
            return;
        };

        let ip = datagram.ip;
        self.forward_in_flow(cx, datagram, &flow, |packet, endpoints, _| {
            let message = &mut packet[ip.header_bytes..];
            nat::translate(
                &mut message[icmp::HEADER_BYTES..],
                &error.quoted_ip,
                &quoted,
                &endpoints.reversed(),
            );

            // Replace the error's source address where necessary. The client must not learn any address behind the director, and a
            // server behind full NAT has no route to addresses on the client's side.
            let keeps_source = flow.direction == Direction::Inbound && flow.forwarding.local.is_none();
            let source = if keeps_source { ip.source } else { endpoints.source.ip() };
            write_u16(message, 2, 0);
            write_u16(message, 2, icmp_sum(source, endpoints.destination.ip(), message).checksum());
            nat::write_addresses(packet, source, endpoints.destination.ip());
        });
    }

    /// Relays an error about a tunnel packet to the client (RFC 2003 4, RFC 2473 8). Returns `None` if the error is about
    /// something else.
    fn relay_tunnel_error(
        &mut self,
        cx: &mut ForwarderContext<'_>,
        error: &ReceivedIcmpError<'_>,
    ) -> Option<()> {
        let packet = tunnel::inner_packet(&error.quoted_ip, error.quote)?;
        let ip = Ip::quoted(packet)?;
        let server = error.quoted_ip.destination;
        let forwarding = cx.flows.find(&ip.tuple(packet)?, cx.now)?.forwarding;
        let ForwardMethod::Tunnel(kind) = forwarding.forward else { return None };

        if forwarding.destination.ip() != server {
            return None;
        }

        self.counts.forwarded += 1;
        let mut error_kind = IcmpErrorKind::Host;

        if let Some(mtu) = error.mtu {
            let mtu = mtu.max(family_min_mtu(server));

            // Ignore the error if the packet fits the reported MTU.
            if mtu >= error.quoted_ip.bytes {
                return Some(());
            }

            if self.reduced_mtus.len() < REDUCED_MTUS_MAX || self.reduced_mtus.contains_key(&server) {
                self.reduced_mtus.insert(server, (mtu, cx.now + REDUCED_MTU_EXPIRY));
            }

            let inner_mtu = tunnel_inner_mtu(mtu, kind, server, ip.source);
            if ip.may_fragment || ip.bytes <= inner_mtu {
                return Some(());
            }

            error_kind = IcmpErrorKind::TooBig(inner_mtu);
        }

        self.send_icmp_error(cx, ip.destination, error_kind, &ip, packet);
        Some(())
    }

    /// Forwards a datagram within its connection. `translate` rewrites the datagram's endpoints, and must not grow it beyond the MTU
    /// that it is given.
    fn forward_in_flow(
        &mut self,
        cx: &mut ForwarderContext<'_>,
        datagram: &Datagram<'_>,
        flow: &FlowMatch,
        translate: impl FnOnce(&mut Vec<u8>, &Tuple, usize),
    ) {
        let Datagram { bytes, ip, .. } = *datagram;
        let endpoints = outgoing_tuple(flow);
        let is_inbound = flow.direction == Direction::Inbound;
        let next_hop = if is_inbound { flow.forwarding.destination.ip() } else { endpoints.destination.ip() };

        // There are many clients, so look up the route to a client only if the packet could exceed its MTU.
        let route = if is_inbound {
            cx.routes.to(next_hop)
        } else if datagram.largest_packet_bytes() > family_min_mtu(next_hop) {
            cx.routes.route_to_client(endpoints.source.ip(), next_hop)
        } else {
            Some(RouteInfo { source: endpoints.source.ip(), mtu: family_min_mtu(next_hop), is_local: false })
        };
        if route.is_some_and(|route| route.is_local) && !flow.forwarding.forward.translates() {
            return self.pass_to_host(cx, datagram);
        }

        let mut packet = std::mem::take(&mut self.rewrite_buffer);
        packet.clear();
        packet.extend_from_slice(bytes);

        let is_same_family =
            [endpoints.source, endpoints.destination].iter().all(|end| end.is_ipv4() == ip.source.is_ipv4());
        let sent = route.filter(|_| is_same_family).ok_or(DropReason::Unroutable).and_then(|route| {
            if flow.forwarding.forward.translates() {
                translate(&mut packet, &endpoints, route.mtu);
            }
            self.send(cx, datagram, &mut packet, flow, (next_hop, route))
        });

        self.rewrite_buffer = packet;
        match sent {
            Ok(()) => self.counts.forwarded += 1,
            Err(DropReason::Malformed) => self.counts.malformed += 1,
            Err(DropReason::Unroutable) => {
                self.counts.unroutable += 1;
                if is_inbound {
                    self.send_icmp_error(cx, ip.destination, IcmpErrorKind::Host, &ip, bytes);
                }
            }
            Err(DropReason::IcmpError(error_kind)) => {
                let counts = &mut self.counts;
                *if error_kind == IcmpErrorKind::Expired {
                    &mut counts.expired
                } else {
                    &mut counts.too_big
                } += 1;

                let from = if is_inbound {
                    Some(ip.destination)
                } else {
                    cx.routes.to(ip.source).map(|route| route.source)
                };

                if let Some(from) = from.filter(|from| from.is_ipv4() == ip.source.is_ipv4()) {
                    self.send_icmp_error(cx, from, error_kind, &ip, bytes);
                }
            }
        }
    }

    /// Sends `packet`, which is the datagram after translation.
    fn send(
        &mut self,
        cx: &mut ForwarderContext<'_>,
        datagram: &Datagram<'_>,
        packet: &mut [u8],
        flow: &FlowMatch,
        (next_hop, route): (IpAddr, RouteInfo),
    ) -> Result<(), DropReason> {
        let ip = &datagram.ip;
        let id = self.fragment_id(datagram);
        let is_inbound = flow.direction == Direction::Inbound;
        let largest = datagram.fragments.map_or(packet.len(), |fragments| fragments.largest);
        let source = (!is_inbound).then(|| flow.forwarding.tuple.destination.ip());

        if route.is_local {
            // No interface accepts a packet from the host's own address, or to a loopback address.
            let can_reinject = is_inbound && flow.forwarding.local.is_none() && !next_hop.is_loopback();
            let egress = if can_reinject { PacketEgress::LocalHost } else { PacketEgress::To(next_hop) };
            return fragment_packet(packet, largest, id, &mut |piece| cx.output.push(egress, source, piece))
                .ok_or(DropReason::Malformed);
        }

        if is_inbound && outgoing_tuple(flow).source.ip().is_loopback() {
            return Err(DropReason::Unroutable);
        }

        // A reply from a server on this host does not count as a hop.
        let hops = u8::from(is_inbound || !datagram.origin.is_local);
        if ip.ttl <= hops {
            return Err(DropReason::IcmpError(IcmpErrorKind::Expired));
        }

        packet[if ip.source.is_ipv4() { 8 } else { 7 }] -= hops;
        let tunnel =
            if let ForwardMethod::Tunnel(tunnel) = flow.forwarding.forward { Some(tunnel) } else { None };
        let reduced_mtu =
            self.reduced_mtus.get(&next_hop).filter(|(_, until)| tunnel.is_some() && cx.now < *until);
        let mtu = reduced_mtu.map_or(0xffff, |(mtu, _)| *mtu).min(route.mtu);
        let inner_mtu = tunnel.map_or(mtu, |tunnel| tunnel_inner_mtu(mtu, tunnel, next_hop, ip.source));

        if largest > inner_mtu {
            if !datagram.is_fragmentable() {
                return Err(DropReason::IcmpError(IcmpErrorKind::TooBig(inner_mtu)));
            }
            if ip.source.is_ipv4() {
                packet[6] = 0;
            }
        }

        set_header_checksum(packet);
        let limit = largest.min(inner_mtu);
        let egress = PacketEgress::To(next_hop);

        let Some(tunnel) = tunnel else {
            return fragment_packet(packet, limit, id, &mut |piece| cx.output.push(egress, source, piece))
                .ok_or(DropReason::Malformed);
        };

        let outer = Header { ttl: ip.ttl - hops, class: ip.class, ..Header::new(route.source, next_hop, 0) };
        let may_fragment = ip.source.is_ipv6() || packet[6] == 0;
        let mut is_sent = true;

        let inner_result = fragment_packet(packet, limit, id, &mut |piece| {
            self.id = self.id.wrapping_add(1);
            let outer = Header { id: self.id as u16, may_fragment, ..outer };
            tunnel::wrap(tunnel, outer, &flow.forwarding.tuple, piece, &mut self.encap_buffer);

            is_sent &= fragment_packet(&self.encap_buffer, mtu, self.id, &mut |piece| {
                cx.output.push(egress, source, piece);
            })
            .is_some();
        });

        inner_result.filter(|()| is_sent).ok_or(DropReason::Malformed)
    }

    fn send_icmp_error(
        &mut self,
        cx: &mut ForwarderContext<'_>,
        from: IpAddr,
        error_kind: IcmpErrorKind,
        ip: &Ip,
        packet: &[u8],
    ) {
        if !icmp::may_send_icmp_error(ip, packet) {
            return;
        }

        let is_mtu_error = matches!(error_kind, IcmpErrorKind::TooBig(_));
        if if is_mtu_error { &mut self.mtu_error_limiter } else { &mut self.other_error_limiter }
            .try_acquire(cx.now)
        {
            self.counts.errors_sent += 1;
            cx.output.push(
                PacketEgress::To(ip.source),
                Some(from),
                &icmp::build_error(from, error_kind, ip, packet),
            );
        } else {
            self.counts.errors_withheld += 1;
        }
    }
}

/// The size of the largest packet from `client` that fits into a tunnel. The result is never below the minimum MTU of the client's
/// address family. If a packet of that size does not fit, the outer packet is fragmented instead (RFC 2473 7.1).
fn tunnel_inner_mtu(mtu: usize, tunnel: Tunnel, server: IpAddr, client: IpAddr) -> usize {
    let min = if client.is_ipv4() { MTU_MIN } else { family_min_mtu(client) };
    mtu.saturating_sub(tunnel::tunnel_bytes(tunnel, server)).max(min)
}
