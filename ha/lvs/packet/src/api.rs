//! What the forwarder is given, and what it gives.

use std::net::IpAddr;
use std::ops::Range;

use base::Mono;
use lvs_model::Flows;

/// How a packet came.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Arrival {
    /// The firewall's mark; 0: none.
    pub mark: u32,
    /// This machine has sent it.
    pub is_own: bool,
}

/// The way to an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Way {
    /// What this machine's packets there come from.
    pub source: IpAddr,
    /// The largest packet.
    pub mtu: usize,
    /// The address is this machine's.
    pub is_local: bool,
}

/// The machine's routes.
pub trait Ways {
    /// None where there is none.
    fn to(&mut self, ip: IpAddr) -> Option<Way>;

    /// The same for a packet to a client, which may depend on the virtual address that it is `from`.
    fn back(&mut self, _from: IpAddr, ip: IpAddr) -> Option<Way> {
        self.to(ip)
    }

    /// Sets the firewall mark of the next packets, which routing rules can use to choose the route [`Self::back`].
    fn set_mark(&mut self, _mark: u32) {}
}

/// Where a packet goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// It is as it came, and goes on as if nobody had looked at it.
    Pass,
    /// It is changed for a real server on this machine, and comes in once more.
    Machine,
    /// It is sent the way to this address, whatever its header says.
    To(IpAddr),
}

/// Packets to be sent, in their order.
#[derive(Debug, Default)]
pub struct Output {
    bytes: Vec<u8>,
    packets: Vec<(Exit, Option<IpAddr>, Range<usize>)>,
}

impl Output {
    /// Each of them.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (Exit, &[u8])> {
        self.packets.iter().map(|(exit, _, place)| (*exit, &self.bytes[place.clone()]))
    }

    /// For each of them, the source that its route may depend on: replies and errors have one, as with ip_vs.
    pub fn sources(&self) -> impl Iterator<Item = Option<IpAddr>> {
        self.packets.iter().map(|(_, source, _)| *source)
    }

    /// Forgets them.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.packets.clear();
    }

    pub(crate) fn push(&mut self, exit: Exit, source: Option<IpAddr>, packet: &[u8]) {
        self.packets.push((exit, source, self.bytes.len()..self.bytes.len() + packet.len()));
        self.bytes.extend_from_slice(packet);
    }
}

/// What the forwarder works with.
pub struct Cx<'a> {
    /// The time.
    pub now: Mono,
    /// The connections.
    pub flows: &'a mut dyn Flows,
    /// The routes.
    pub ways: &'a mut dyn Ways,
    /// What is to be sent is added here.
    pub output: &'a mut Output,
}

/// What has become of packets; a datagram in fragments counts as one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct Counts {
    /// They went on in their connection, also ICMP errors.
    pub forwarded: u64,
    /// They were the machine's.
    pub passed: u64,
    /// No server took them.
    pub refused: u64,
    /// Their server was removed, or the table full.
    pub dropped: u64,
    /// They made no sense.
    pub malformed: u64,
    /// No route led on.
    pub unroutable: u64,
    /// Their TTL was used up.
    pub expired: u64,
    /// They were too large for the way, and not to be cut.
    pub too_big: u64,
    /// They were put together from fragments.
    pub reassembled: u64,
    /// Their fragments overlapped, came too late, or found no room.
    pub incomplete: u64,
    /// ICMP errors that were made.
    pub errors_sent: u64,
    /// Those that would have been too many.
    pub errors_withheld: u64,
}
