//! The clients that share one neighbor table, their connections, and the guarantees for those connections (I13).

use std::net::SocketAddr;
use std::time::Duration;

use base::{Entropy, Mono};
use lvs_core::model::{Flows, PacketInfo, PacketVerdict, Protocol, Scheduler, TcpFlags, Tuple};
use world::RandomExt;

use super::director::{BalancerConfig, Director, SERVERS, VIP, server};
use crate::{Failure, fail};

const FLOWS_MAX: usize = 60;
/// On a healthy network, every director has learned of a connection after this time.
const SYNC_DELAY_MAX: Duration = Duration::from_millis(50);

struct Flow {
    tuple: Tuple,
    server: SocketAddr,
    opened_at: Mono,
    /// One bit for each director that must know the connection. The bits are derived from the scenario, not from the directors' own
    /// reports.
    required_on: u8,
}

#[derive(Default)]
pub struct Clients {
    /// The director whose announcement of the address arrived last. Nothing else changes this entry.
    pub neighbour: Option<usize>,
    flows: Vec<Flow>,
    opened: u32,
    /// Packet counts by outcome: forwarded, refused, reset because the director was not required to know the connection, and lost.
    pub outcome_counts: [u64; 4],
}

fn send(director: &mut Director, tuple: Tuple, flags: u8, now: Mono) -> PacketVerdict {
    director.table.packet(&PacketInfo { tuple, flags: TcpFlags(flags), mark: 0, bytes: 60 }, now)
}

impl Clients {
    /// Called on a healthy network: every director in `alive` must know the connections that any of them knows.
    pub fn require_synced(&mut self, alive: u8, now: Mono) {
        for flow in self
            .flows
            .iter_mut()
            .filter(|flow| flow.required_on != 0 && now > flow.opened_at + SYNC_DELAY_MAX)
        {
            flow.required_on |= alive;
        }
    }

    pub fn clear_requirements(&mut self, at: usize) {
        for flow in self.flows.iter_mut() {
            flow.required_on &= !(1 << at);
        }
    }

    /// Checks that a master knows every connection that it is required to know, because a packet for any of them could arrive now.
    pub fn check(&self, at: usize, director: &mut Director, now: Mono) -> Result<(), Failure> {
        for Flow { tuple, server, .. } in self.flows.iter().filter(|flow| flow.required_on & 1 << at != 0) {
            let found = director.table.find(tuple, now).map(|found| found.forwarding.destination);
            if found != Some(*server) {
                fail!(
                    "I13: director {} is master, but has {found:?} for {} instead of {server}",
                    at + 1,
                    tuple.source
                );
            }
        }
        Ok(())
    }

    /// A client opens a connection, uses one, or closes one.
    pub fn random_action(
        &mut self,
        (at, director): (usize, &mut Director),
        balance: &BalancerConfig,
        random: &mut impl Entropy,
        now: Mono,
    ) -> Result<(), Failure> {
        if self.flows.is_empty() || (self.flows.len() < FLOWS_MAX && random.one_in(3)) {
            return self.open(at, director, balance, now);
        }

        let which = random.below(self.flows.len() as u64) as usize;
        let flow = &self.flows[which];
        let closes = random.one_in(4);
        let flags = if closes { TcpFlags::ACK | TcpFlags::FIN } else { TcpFlags::ACK };
        let must_know = director.is_master() && flow.required_on & 1 << at != 0;

        let end = match send(director, flow.tuple, flags, now) {
            PacketVerdict::Forward(found) if found.forwarding.destination == flow.server => 0,
            // Without the address, the director's kernel drops the packet. With it, the kernel resets the connection.
            PacketVerdict::Pass if !director.is_master() => 3,
            PacketVerdict::Pass if !must_know => 2,
            other => fail!(
                "I13: {} was connected to {}, but director {} returned {other:?}",
                flow.tuple.source,
                flow.server,
                at + 1
            ),
        };

        self.outcome_counts[end] += 1;
        if closes || end == 2 {
            self.flows.swap_remove(which);
        }
        Ok(())
    }

    fn open(
        &mut self,
        at: usize,
        director: &mut Director,
        balance: &BalancerConfig,
        now: Mono,
    ) -> Result<(), Failure> {
        self.opened += 1;
        let source = SocketAddr::from(([192, 0, 2, (self.opened % 200) as u8], 1024 + self.opened as u16));
        let tuple = Tuple { protocol: Protocol::Tcp, source, destination: VIP };
        let found = match send(director, tuple, TcpFlags::SYN, now) {
            PacketVerdict::Forward(found) => found,
            PacketVerdict::Reject if balance.may_refuse_clients() => {
                self.outcome_counts[1] += 1;
                return Ok(());
            }
            other => fail!("a new connection got {other:?} with {balance:?}"),
        };

        let to = found.forwarding.destination;
        if !(0..SERVERS).any(|number| server(number) == to && balance.weights[number] > 0) {
            fail!("I13: a new connection goes to {to}, which has weight 0: {balance:?}");
        }

        if balance.forward.translates() {
            let reply = Tuple { source: to, destination: source, ..tuple };
            send(director, reply, TcpFlags::SYN | TcpFlags::ACK, now);
        }

        send(director, tuple, TcpFlags::ACK, now);
        self.outcome_counts[0] += 1;
        self.flows.push(Flow { tuple, server: to, opened_at: now, required_on: 1 << at });
        Ok(())
    }
}

impl BalancerConfig {
    /// Whether a client may be refused. The hashing schedulers refuse the clients of a server with weight 0, and ovf refuses all
    /// clients when every server has as many connections as its weight.
    fn may_refuse_clients(&self) -> bool {
        match self.scheduler {
            Scheduler::Sh | Scheduler::Dh | Scheduler::Mh => self.weights.contains(&0),
            Scheduler::Ovf => true,
            _ => self.weights == [0; SERVERS],
        }
    }
}
