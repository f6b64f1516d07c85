//! Tests of the director on top of the daemon's own connection table.

#![allow(clippy::unwrap_used)]

mod checks;
mod files;
mod random;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use base::Mono;
use lvs_core::director::{Director, DirectorEffect, LoadedConfigFile, RealServerState};
use lvs_core::model::api::{TableChange, TableChangeError};
use lvs_core::model::check::{Check, CheckHealth, Probe};
use lvs_core::model::desired::{DesiredConfig, DesiredServer, DesiredService, Script};
use lvs_core::model::{
    Flows, ForwardMethod, PacketInfo, PacketVerdict, Plane, Protocol, Scheduler, Server, Service, ServiceKey,
    TcpFlags, Tuple,
};
use lvs_core::table::Table;

/// The address of the real server with this host number.
fn at(host: u8) -> SocketAddr {
    ([10, 0, 1, host], 80).into()
}

fn key(protocol: Protocol, port: u16) -> ServiceKey {
    ServiceKey::Port { protocol, address: ([10, 0, 0, 1], port).into() }
}

fn web() -> ServiceKey {
    key(Protocol::Tcp, 80)
}

fn server(host: u8, weight: u32) -> Server {
    Server::new(at(host), ForwardMethod::Route, weight)
}

fn check(host: u8) -> Check {
    Check::new(at(host), Probe::Tcp)
}

fn script(word: &str) -> Option<Script> {
    Some(Script { args: vec![word.into()], ..Script::default() })
}

/// Builds a service with a server and a check for each of `hosts`.
fn desired_service(key: ServiceKey, hosts: &[u8]) -> DesiredService {
    let desired_server =
        |&host: &u8| DesiredServer { checks: vec![check(host)], ..DesiredServer::new(server(host, 1)) };
    let service = DesiredService::new(Service::new(key, Scheduler::Wrr), "file:1".into());
    DesiredService { servers: hosts.iter().map(desired_server).collect(), ..service }
}

fn file(services: &[DesiredService]) -> LoadedConfigFile {
    let checksum =
        format!("{services:?}").bytes().fold(0u32, |sum, byte| sum.wrapping_mul(31) ^ u32::from(byte));
    LoadedConfigFile {
        path: "file".into(),
        checksum,
        desired: DesiredConfig { services: services.to_vec(), ..DesiredConfig::default() },
    }
}

struct DirectorFixture {
    director: Director,
    table: Table,
    health: BTreeMap<Check, CheckHealth>,
    now: Mono,
    next_port: u16,
}

impl DirectorFixture {
    fn new(services: &[DesiredService]) -> DirectorFixture {
        let director = Director::default();
        let table = Table::new(4096, 1);
        let mut fixture =
            DirectorFixture { director, table, health: BTreeMap::new(), now: Mono::ZERO, next_port: 1024 };

        fixture.load(services);
        fixture
    }

    fn round(&mut self) {
        self.table.maintain(self.now).unwrap();
        self.director.update_stats(self.table.stats().unwrap(), self.now);
        self.director.set_health(self.health.clone());
        self.director.reconcile(&mut self.table, self.now);
    }

    fn advance(&mut self, seconds: u64) {
        for _ in 0..seconds * 4 {
            self.now = self.now + Duration::from_millis(250);
            self.round();
        }
    }

    fn load(&mut self, services: &[DesiredService]) {
        self.director.set_files(&[file(services)]).unwrap();
        self.round();
    }

    /// Restarts the director. The table survives, as BPF maps do.
    fn restart(&mut self) {
        let persisted = serde_json::to_string(&self.director.retained_state()).unwrap();
        self.director = Director::new(serde_json::from_str(&persisted).unwrap());
        self.health.clear();
    }

    fn set_health(&mut self, host: u8, is_up: bool) {
        self.health.entry(check(host)).or_default().is_up = Some(is_up);
        self.round();
    }

    fn change(&mut self, change: &TableChange) -> Result<(), TableChangeError> {
        self.director.update_stats(self.table.stats().unwrap(), self.now);
        self.director.change(change, Some(&mut self.table), self.now)
    }

    fn packet(&mut self, service: ServiceKey, port: u16, flags: u8) -> Option<SocketAddr> {
        let ServiceKey::Port { protocol, address } = service else { panic!("{service}") };
        let tuple = Tuple { protocol, source: ([10, 9, 0, 1], port).into(), destination: address };
        match self.table.packet(&PacketInfo { tuple, flags: TcpFlags(flags), mark: 0, bytes: 60 }, self.now) {
            PacketVerdict::Forward(found) => Some(SocketAddr::new(found.forwarding.destination.ip(), 80)),
            _ => None,
        }
    }

    /// Establishes a connection, and returns the client's port and the chosen server.
    fn connect(&mut self, service: ServiceKey) -> (u16, Option<SocketAddr>) {
        self.next_port += 1;
        self.packet(service, self.next_port, TcpFlags::SYN);
        (self.next_port, self.packet(service, self.next_port, TcpFlags::ACK))
    }

    /// Returns the servers and their weights, as ipvsadm lists them.
    fn listed(&self, service: ServiceKey) -> Option<Vec<(SocketAddr, u32)>> {
        let view = self.director.table().services.into_iter().find(|view| view.service.key == service)?;
        let mut servers: Vec<_> = view.servers.iter().map(|s| (s.server.address, s.server.weight)).collect();
        servers.sort();
        Some(servers)
    }

    fn server_state(&self, host: u8) -> Option<RealServerState> {
        let servers = self.director.report().into_iter().flat_map(|report| report.servers);
        servers.into_iter().find(|server| server.view.server.address == at(host)).map(|server| server.state)
    }

    /// Takes the pending effects, and returns the program names of the scripts among them.
    fn scripts(&mut self) -> Vec<String> {
        let run = |effect| {
            if let DirectorEffect::Run(script) = effect { script.args.first().cloned() } else { None }
        };
        self.director.take_effects().into_iter().filter_map(run).collect()
    }
}
