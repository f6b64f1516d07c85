//! The forwarder's inputs and outputs.

use std::net::IpAddr;
use std::ops::Range;

use base::Mono;

use crate::model::Flows;

/// How a packet arrived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PacketOrigin {
    /// The firewall mark, or 0 for none.
    pub mark: u32,
    /// Whether this host sent the packet.
    pub is_local: bool,
}

/// The route to an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RouteInfo {
    /// This host's source address on the route.
    pub source: IpAddr,
    /// The route's MTU.
    pub mtu: usize,
    /// Whether the address belongs to this host.
    pub is_local: bool,
}

/// The host's routes.
pub trait RouteLookup {
    /// Looks up the route to `ip`. Returns `None` if there is no route.
    fn to(&mut self, ip: IpAddr) -> Option<RouteInfo>;

    /// Looks up the route to a client, which may depend on the virtual address that the packet is sent `from`.
    fn route_to_client(&mut self, _from: IpAddr, ip: IpAddr) -> Option<RouteInfo> {
        self.to(ip)
    }

    /// Sets the firewall mark of the next packets. Routing rules can match it when [`Self::route_to_client`] looks up a route.
    fn set_mark(&mut self, _mark: u32) {}
}

/// Where a packet goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PacketEgress {
    /// The packet is unchanged, and continues as if it had not been intercepted.
    Pass,
    /// The packet was rewritten for a real server on this host, and is reinjected.
    LocalHost,
    /// The packet is sent along the route to this address, regardless of the destination in its header.
    To(IpAddr),
}

/// Packets to send, in order.
#[derive(Debug, Default)]
pub struct OutputPackets {
    bytes: Vec<u8>,
    packets: Vec<(PacketEgress, Option<IpAddr>, Range<usize>)>,
}

impl OutputPackets {
    /// Iterates over the packets.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (PacketEgress, &[u8])> {
        self.packets.iter().map(|(egress, _, range)| (*egress, &self.bytes[range.clone()]))
    }

    /// For each packet, the source address to use when routing it. As in ip_vs, only replies and ICMP errors have one.
    pub fn sources(&self) -> impl Iterator<Item = Option<IpAddr>> {
        self.packets.iter().map(|(_, source, _)| *source)
    }

    /// Discards all packets.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.packets.clear();
    }

    pub(crate) fn push(&mut self, egress: PacketEgress, source: Option<IpAddr>, packet: &[u8]) {
        self.packets.push((egress, source, self.bytes.len()..self.bytes.len() + packet.len()));
        self.bytes.extend_from_slice(packet);
    }
}

/// The forwarder's context.
pub struct ForwarderContext<'a> {
    /// The current time.
    pub now: Mono,
    /// The connections.
    pub flows: &'a mut dyn Flows,
    /// The routes.
    pub routes: &'a mut dyn RouteLookup,
    /// Receives the packets to send.
    pub output: &'a mut OutputPackets,
}

/// Packet counts by outcome. A fragmented datagram counts as one packet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct ForwarderCounters {
    /// Forwarded within a connection, including ICMP errors.
    pub forwarded: u64,
    /// Passed to the host.
    pub passed: u64,
    /// Refused because no server accepted them.
    pub refused: u64,
    /// Dropped because their server was removed or the table was full.
    pub dropped: u64,
    /// Dropped as malformed.
    pub malformed: u64,
    /// Dropped because there was no route.
    pub unroutable: u64,
    /// Dropped because their TTL expired.
    pub expired: u64,
    /// Dropped because they exceeded the MTU and could not be fragmented.
    pub too_big: u64,
    /// Reassembled from fragments.
    pub reassembled: u64,
    /// Dropped because their fragments overlapped, timed out or did not fit into the buffer.
    pub incomplete: u64,
    /// ICMP errors sent.
    pub errors_sent: u64,
    /// ICMP errors suppressed by the rate limit.
    pub errors_withheld: u64,
}
