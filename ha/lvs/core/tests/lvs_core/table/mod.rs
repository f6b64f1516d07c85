//! Tests of the table against the behavior of ip_vs and against a naive model.

#![allow(clippy::unwrap_used, clippy::result_large_err)]

mod connections;
mod model;
mod schedulers;
mod sync_changes;

use std::net::SocketAddr;

use base::Mono;
use lvs_core::model::{
    Connection, Flows, ForwardMethod, ForwardingInfo, PacketInfo, PacketVerdict, Plane, Protocol, Scheduler,
    Server, ServerStats, Service, ServiceKey, TcpFlags, Tuple,
};
use lvs_core::table::Table;

const SYN: u8 = TcpFlags::SYN;
const ACK: u8 = TcpFlags::ACK;
const FIN: u8 = TcpFlags::FIN | ACK;
const RST: u8 = TcpFlags::RST;

fn address(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

fn server(n: u8) -> SocketAddr {
    ([10, 1, 0, n], 80).into()
}

fn number(server: SocketAddr) -> u8 {
    lvs_core::table::fold(server.ip()) as u8
}

/// A table with one service, and a clock.
struct TableFixture {
    table: Table,
    service: Service,
    forward: ForwardMethod,
    ms: u64,
    clients: u32,
}

impl TableFixture {
    fn new(
        protocol: Protocol,
        scheduler: Scheduler,
        forward: ForwardMethod,
        weights: &[u32],
    ) -> TableFixture {
        let key = ServiceKey::Port { protocol, address: address("192.0.2.1:80") };
        TableFixture::of(Service::new(key, scheduler), 100_000, forward, weights)
    }

    /// Adds servers 1, 2, ... in that order, so the list starts with the last server.
    fn of(service: Service, capacity: u32, forward: ForwardMethod, weights: &[u32]) -> TableFixture {
        let mut fixture =
            TableFixture { table: Table::new(capacity, 1), service, forward, ms: 1 << 33, clients: 0 };
        fixture.change(|_| {});

        for (n, weight) in (1..).zip(weights) {
            fixture.set_weight(n, *weight);
        }
        fixture
    }

    fn tcp(scheduler: Scheduler, weights: &[u32]) -> TableFixture {
        TableFixture::new(Protocol::Tcp, scheduler, ForwardMethod::Nat, weights)
    }

    fn now(&self) -> Mono {
        Mono::from_nanos(self.ms * 1_000_000)
    }

    fn change(&mut self, change: impl FnOnce(&mut Service)) {
        change(&mut self.service);
        self.table.set_service(&self.service).unwrap();
    }

    fn set_weight(&mut self, n: u8, weight: u32) {
        self.table.set_server(&self.service.key, &Server::new(server(n), self.forward, weight)).unwrap();
    }

    fn remove(&mut self, n: u8) {
        self.table.remove_server(&self.service.key, server(n)).unwrap();
    }

    fn advance(&mut self, seconds: u64) {
        for _ in 0..4 * seconds {
            self.ms += 250;
            self.table.maintain(self.now()).unwrap();
        }
    }

    fn tuple(&self, client: u32, port: u16) -> Tuple {
        let protocol =
            if let ServiceKey::Port { protocol, .. } = self.service.key { protocol } else { Protocol::Tcp };
        let source = ((0x0b00_0000 + client).to_be_bytes(), port).into();
        Tuple { protocol, source, destination: address("192.0.2.1:80") }
    }

    fn packet(&mut self, tuple: Tuple, flags: u8) -> PacketVerdict {
        let mark = if let ServiceKey::Mark { mark, .. } = self.service.key { mark } else { 0 };
        let flags = TcpFlags(if tuple.protocol == Protocol::Tcp { flags } else { 0 });
        self.table.packet(&PacketInfo { tuple, flags, mark, bytes: 100 }, self.now())
    }

    fn forwarding_info(&mut self, tuple: Tuple, flags: u8) -> ForwardingInfo {
        match self.packet(tuple, flags) {
            PacketVerdict::Forward(found) => found.forwarding,
            other => panic!("{other:?}"),
        }
    }

    /// Returns the number of the server that a packet goes to, or 0 if the packet is refused.
    fn server_for(&mut self, tuple: Tuple, flags: u8) -> u8 {
        match self.packet(tuple, flags) {
            PacketVerdict::Forward(found) => number(found.forwarding.destination),
            PacketVerdict::Reject => 0,
            other => panic!("{other:?}"),
        }
    }

    /// Returns the servers chosen for `count` new clients.
    fn schedule_new_clients(&mut self, count: usize) -> Vec<u8> {
        let mut one = |_| {
            self.clients += 1;
            self.server_for(self.tuple(self.clients, 1000), SYN)
        };
        (0..count).map(&mut one).collect()
    }

    fn server_stats(&mut self, n: u8) -> ServerStats {
        let servers = self.table.stats().unwrap().into_iter().flat_map(|service| service.servers);
        servers.into_iter().find(|stats| stats.server.address == server(n)).unwrap()
    }

    fn connections(&mut self) -> Vec<Connection> {
        let mut found = Vec::new();
        let mut next = Some(0);
        while let Some(from) = next {
            next = self.table.walk(from, self.now(), &mut found).unwrap();
        }
        found
    }
}
