//! A running director: the connection table, connection sync and VRRP, connected as the engine connects them.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use base::{Mono, NodeId};
use lvs_core::model::sync::{IPVS_SYNC_GROUP, SyncSettings, SyncTransport};
use lvs_core::model::vrrp::{Instance, VrrpConfig};
use lvs_core::model::{ForwardMethod, Plane, PlaneError, Protocol, Scheduler, Server, Service, ServiceKey};
use lvs_core::table::Table;
use lvs_core::vrrp::{AddressClaim, TrackedLink, VrrpAction, VrrpPacket};
use world::DatagramNetwork;

use super::Mutation;

pub const INTERFACE: &str = "eth0";
pub const VIP: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 100)), 80);
pub const SERVERS: usize = 4;
const SERVICE: ServiceKey = ServiceKey::Port { protocol: Protocol::Tcp, address: VIP };
const TABLE_CAPACITY: u32 = 1024;

pub fn server(number: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 1, number as u8 + 1], 80))
}

pub fn address(node: NodeId) -> SocketAddr {
    DatagramNetwork::address(node, 0)
}

/// The service's configuration, which is the same on all directors.
#[derive(Clone, Copy, Debug)]
pub struct BalancerConfig {
    pub scheduler: Scheduler,
    pub forward: ForwardMethod,
    pub weights: [u32; SERVERS],
}

/// A network message.
#[derive(Clone, Debug)]
pub enum Message {
    Advert(VrrpPacket),
    Announcement,
    /// A sync message and its destination.
    Sync(SocketAddr, Vec<u8>),
}

pub struct Director {
    pub table: Table,
    sync: lvs_core::sync::SyncStateMachine,
    vrrp: lvs_core::vrrp::VrrpStateMachine,
    node: NodeId,
    mutation: Option<Mutation>,
    has_announced: bool,
    link_changes: u64,
    pub deadline: Mono,
    /// Log lines for the trace.
    pub log_lines: Vec<String>,
}

impl Director {
    pub fn start(
        node: NodeId,
        instance: &Instance,
        seed: u64,
        mutation: Option<Mutation>,
        now: Mono,
    ) -> Director {
        let peer = |ip: &IpAddr| SocketAddr::new(*ip, address(node).port());
        let transport = match instance.peers.is_empty() {
            true => SyncTransport::Group { interface: INTERFACE.into(), address: IPVS_SYNC_GROUP, ttl: 1 },
            false => SyncTransport::Peers {
                local: address(node),
                peers: instance.peers.iter().map(peer).collect(),
            },
        };

        let mut vrrp = lvs_core::vrrp::VrrpStateMachine::default();
        vrrp.set(&VrrpConfig { instances: vec![instance.clone()], ..VrrpConfig::default() }, now);
        Director {
            table: Table::new(TABLE_CAPACITY, seed),
            sync: lvs_core::sync::SyncStateMachine::new(
                &SyncSettings { id: 1, transport, bytes_max: 0 },
                None,
                seed,
                now,
            ),
            vrrp,
            node,
            mutation,
            has_announced: false,
            link_changes: 0,
            deadline: now,
            log_lines: Vec::new(),
        }
    }

    pub fn is_master(&self) -> bool {
        self.vrrp.masters().next().is_some()
    }

    pub fn has_shut_down(&self) -> bool {
        self.sync.has_left()
    }

    pub fn set(&mut self, balance: &BalancerConfig) -> Result<(), PlaneError> {
        self.table.set_service(&Service::new(SERVICE, balance.scheduler))?;
        let least = u32::from(self.mutation == Some(Mutation::WeightAtLeastOne));
        balance.weights.iter().enumerate().try_for_each(|(number, weight)| {
            self.table.set_server(&SERVICE, &Server::new(server(number), balance.forward, least.max(*weight)))
        })
    }

    pub fn set_link_up(&mut self, is_up: bool, now: Mono) {
        self.link_changes += 1;
        let link =
            TrackedLink { is_up, changes: self.link_changes, addresses: vec![address(self.node).ip()] };
        self.vrrp.set_links([(INTERFACE.to_owned(), link)].into());
        self.deadline = now;
    }

    /// Shuts down gracefully, as on SIGTERM.
    pub fn shut_down(&mut self, now: Mono) {
        self.vrrp.set(&VrrpConfig::default(), now);
        self.sync.leave(now);
        self.deadline = now;
    }

    pub fn receive(&mut self, from: NodeId, message: &Message, now: Mono) {
        match (message, self.mutation) {
            (Message::Advert(_), Some(Mutation::MasterIgnoresAdverts)) if self.is_master() => {}
            (Message::Sync(..), Some(Mutation::DropSync)) => {}
            (Message::Advert(packet), _) => self.vrrp.handle_packet(packet, now),
            (Message::Announcement, _) => {
                self.vrrp.claimed(INTERFACE, AddressClaim { ip: VIP.ip(), mac: [from.0 as u8; 6] }, now);
            }
            (Message::Sync(_, bytes), _) => self.sync.receive(address(from), bytes, now),
        }
        self.deadline = now;
    }

    /// Handles expired timers and returns the messages to send.
    pub fn handle_timers(&mut self, now: Mono) -> Vec<Message> {
        self.sync.exchange_with_plane(&mut self.table, now);
        let outgoing = std::iter::from_fn(|| self.sync.transmit(now));
        let mut sent: Vec<Message> = outgoing.map(|(to, bytes)| Message::Sync(to, bytes)).collect();
        self.log_lines.extend(std::iter::from_fn(|| self.sync.notice()).map(|notice| format!("{notice:?}")));
        self.vrrp
            .set_may_become_master(self.sync.is_synced() || self.mutation == Some(Mutation::TakeOverEarly));
        self.deadline = self.vrrp.tick(now).min(self.sync.deadline());
        self.has_announced &= self.is_master();

        for (_, action) in self.vrrp.actions() {
            match action {
                VrrpAction::Send(packet) => sent.push(Message::Advert(packet)),
                VrrpAction::Announce(_)
                    if self.has_announced && self.mutation == Some(Mutation::NoAnnounceAfterHeal) => {}
                VrrpAction::Announce(repeat) => {
                    self.has_announced = true;
                    sent.extend((0..repeat).map(|_| Message::Announcement));
                }
                VrrpAction::LogInfo(text) | VrrpAction::Warn(text) => self.log_lines.push(text),
                VrrpAction::Run(_) => {}
            }
        }

        sent
    }
}
