//! Connections, their states, and the timeout of each state.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::model::{ForwardMethod, Protocol, ServiceKey};

/// A packet's protocol and endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Tuple {
    /// The transport protocol.
    pub protocol: Protocol,
    /// The source address and port.
    pub source: SocketAddr,
    /// The destination address and port.
    pub destination: SocketAddr,
}

impl Tuple {
    /// The tuple of a reply.
    #[must_use]
    pub fn reversed(self) -> Tuple {
        Tuple { protocol: self.protocol, source: self.destination, destination: self.source }
    }
}

/// Which side sent a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The client.
    Inbound,
    /// The real server.
    Outbound,
}

/// The flags of a TCP header. Empty for UDP.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TcpFlags(pub u8);

impl TcpFlags {
    /// RFC 9293 3.1
    pub const FIN: u8 = 1;
    /// RFC 9293 3.1
    pub const SYN: u8 = 2;
    /// RFC 9293 3.1
    pub const RST: u8 = 4;
    /// RFC 9293 3.1
    pub const ACK: u8 = 16;

    /// Whether any of `flags` is set.
    pub fn has(self, flags: u8) -> bool {
        self.0 & flags != 0
    }
}

/// The state of a connection, as in ip_vs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum FlowState {
    /// The state of a template, and of a connection before its first packet.
    None,
    /// The handshake has completed.
    Established,
    /// The server has sent a SYN first.
    SynSent,
    /// The client has sent its SYN.
    SynRecv,
    /// One side has closed.
    FinWait,
    /// Both sides have closed.
    TimeWait,
    /// The connection was reset.
    Close,
    /// The client has closed, but the server has not.
    CloseWait,
    /// The last FIN is in flight.
    LastAck,
    /// The server has refused a SYN.
    Listen,
    /// The server has answered the SYN.
    #[serde(rename = "SYNACK")]
    SynAck,
    /// The only state for UDP.
    Udp,
}

impl FlowState {
    /// All states with their names, indexed by their numbers.
    pub const ALL: [(FlowState, &str); 12] = [
        (FlowState::None, "NONE"),
        (FlowState::Established, "ESTABLISHED"),
        (FlowState::SynSent, "SYN_SENT"),
        (FlowState::SynRecv, "SYN_RECV"),
        (FlowState::FinWait, "FIN_WAIT"),
        (FlowState::TimeWait, "TIME_WAIT"),
        (FlowState::Close, "CLOSE"),
        (FlowState::CloseWait, "CLOSE_WAIT"),
        (FlowState::LastAck, "LAST_ACK"),
        (FlowState::Listen, "LISTEN"),
        (FlowState::SynAck, "SYNACK"),
        (FlowState::Udp, "UDP"),
    ];

    /// The name as ipvsadm lists it.
    pub fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }

    /// Returns the state with this number.
    pub fn of(number: u8) -> Option<FlowState> {
        Self::ALL.get(usize::from(number)).map(|(state, _)| *state)
    }
}

/// The timeouts of `ipvsadm --set`, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeouts {
    /// The timeout for [`FlowState::Established`].
    pub tcp: u32,
    /// The timeout for [`FlowState::FinWait`].
    pub tcp_fin: u32,
    /// The timeout for [`FlowState::Udp`].
    pub udp: u32,
}

impl Default for Timeouts {
    fn default() -> Timeouts {
        Timeouts { tcp: 900, tcp_fin: 120, udp: 300 }
    }
}

impl Timeouts {
    /// The idle timeout of a connection in `state`, in seconds.
    pub fn of(&self, state: FlowState) -> u32 {
        match state {
            FlowState::Established => self.tcp,
            FlowState::FinWait => self.tcp_fin,
            FlowState::Udp => self.udp,
            FlowState::None => 2,
            FlowState::Close => 10,
            FlowState::LastAck => 30,
            FlowState::SynRecv | FlowState::CloseWait => 60,
            FlowState::SynSent | FlowState::TimeWait | FlowState::Listen | FlowState::SynAck => 120,
        }
    }
}

/// A connection, or a client's persistence template.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    /// The service that it belongs to.
    pub service: ServiceKey,
    /// The tuple of the client's packets. For a template, the source is the masked client address with port 0, and the destination is
    /// the service's address. For a template of a firewall mark service, the protocol is TCP and the destination address holds the
    /// mark, as in ip_vs's listing.
    pub tuple: Tuple,
    /// The real server's [`crate::model::Server::address`].
    pub server: SocketAddr,
    /// The forwarding method at the time the connection started.
    pub forward: ForwardMethod,
    /// The source address and port for full NAT.
    pub local: Option<SocketAddr>,
    /// The connection's state.
    pub state: FlowState,
    /// The time until the connection expires.
    pub expires_ms: u32,
    /// Whether this is a template.
    pub is_template: bool,
    /// Whether the connection was received from another director, and this director has not seen any of its packets since.
    pub is_adopted: bool,
}

impl Connection {
    /// The address and port that the client's packets are forwarded to.
    pub fn destination(&self) -> SocketAddr {
        let rewrites_port = self.forward.translates() && self.server.port() != 0;
        SocketAddr::new(
            self.server.ip(),
            if rewrites_port { self.server } else { self.tuple.destination }.port(),
        )
    }

    /// The tuple of the replies, if they pass through the director.
    pub fn reply(&self) -> Option<Tuple> {
        let destination = self.local.unwrap_or(self.tuple.source);
        let reply = Tuple { protocol: self.tuple.protocol, source: self.destination(), destination };
        (self.forward.translates() && !self.is_template).then_some(reply)
    }

    /// The tuple of the template for `client` under the persistence mask `mask`.
    pub fn template_tuple(service: &ServiceKey, client: IpAddr, mask: IpAddr) -> Tuple {
        let masked = match (client, mask) {
            (IpAddr::V4(client), IpAddr::V4(mask)) => IpAddr::V4(client & mask),
            (IpAddr::V6(client), IpAddr::V6(mask)) => IpAddr::V6(client & mask),
            _ => client,
        };

        let (protocol, destination) = match *service {
            ServiceKey::Port { protocol, address } => (protocol, address),
            ServiceKey::Mark { mark, .. } if client.is_ipv4() => {
                (Protocol::Tcp, (mark.to_be_bytes(), 0).into())
            }
            ServiceKey::Mark { mark, .. } => {
                (Protocol::Tcp, ((u128::from(mark) << 96).to_be_bytes(), 0).into())
            }
        };

        Tuple { protocol, source: SocketAddr::new(masked, 0), destination }
    }
}
