//! What a director leaves to the next daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use lvs_model::api::Role;
use lvs_model::{Server, Service, ServiceKey, Timeouts, sync};
use serde::{Deserialize, Serialize};

/// It lasts until the machine ends, as the table of ip_vs does.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept {
    pub(crate) hand: Vec<(ServiceKey, Hand)>,
    pub(crate) timeouts: Option<Timeouts>,
    pub(crate) daemons: BTreeMap<Role, sync::Settings>,
    /// Of the files that the hand's changes were made over.
    pub(crate) prints: BTreeMap<String, u32>,
    /// The services of the plane that were set from here.
    pub(crate) owned: BTreeSet<ServiceKey>,
    /// Whether each server of a file was up: it stays so until its checks say otherwise.
    pub(crate) verdicts: Vec<(ServiceKey, SocketAddr, bool)>,
}

/// The part of [`Kept`] that a change to one service can alter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRecord {
    pub(crate) key: ServiceKey,
    pub(crate) hand: Option<Hand>,
    pub(crate) is_owned: bool,
}

impl Kept {
    /// Applies later records, oldest first.
    pub fn apply(&mut self, records: impl Iterator<Item = ServiceRecord>) {
        let mut hands: BTreeMap<ServiceKey, Hand> = std::mem::take(&mut self.hand).into_iter().collect();
        for ServiceRecord { key, hand, is_owned } in records {
            hands.remove(&key);
            hands.extend(hand.map(|hand| (key, hand)));
            self.owned.remove(&key);
            self.owned.extend(is_owned.then_some(key));
        }
        self.hand = hands.into_iter().collect();
    }
}

/// What ipvsadm did to a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hand {
    /// The file whose service it changed; none: the service is its own.
    pub over: Option<String>,
    /// It deleted the file's service. One that it has added since has nothing of that.
    pub is_deleted: bool,
    pub service: Option<Service>,
    /// Oldest first; none: deleted.
    pub servers: Vec<(SocketAddr, Option<Server>)>,
}

/// A real server that an admin has taken out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drain {
    /// Its address.
    pub ip: IpAddr,
    /// None: all of them.
    pub port: Option<u16>,
}

impl Drain {
    /// Whether it means that one.
    pub fn covers(&self, server: SocketAddr) -> bool {
        self.ip == server.ip() && self.port.is_none_or(|port| port == server.port())
    }
}

impl fmt::Display for Drain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            Some(port) => SocketAddr::new(self.ip, port).fmt(f),
            None => self.ip.fmt(f),
        }
    }
}
