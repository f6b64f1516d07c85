//! Determines which packets are diverted to the daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use base::Mono;
use lvs_core::model::{ALL_SERVERS_MAX, Family, Protocol, Server, Service, ServiceKey};

/// How long a server's replies are still captured after the server is removed from the table. Otherwise a reply would reach the client
/// untranslated, and the client would send a reset.
const SERVER_LINGER: Duration = Duration::from_secs(900);
/// How long a service's packets are still captured after the service is removed from the table. Otherwise the kernel would answer them
/// with a reset. This covers a reload with `ipvsadm -C` and `-R`, which briefly removes all services.
const SERVICE_LINGER: Duration = Duration::from_secs(60);
const LINGERING_MAX: usize = 4 * ALL_SERVERS_MAX;

/// A protocol and an address. Port 0 matches all ports.
pub type CaptureEndpoint = (Protocol, SocketAddr);

/// The parts of a table that matter to the trap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CaptureSet {
    pub services: BTreeSet<CaptureEndpoint>,
    pub marks: BTreeSet<(Family, u32)>,
    /// The servers whose replies pass through the director.
    pub servers: BTreeSet<CaptureEndpoint>,
    /// The address families of the services and servers.
    pub families: BTreeSet<Family>,
}

/// The members of a set that have left the table, and when they left.
struct LingeringMembers<T>(BTreeMap<T, Mono>);

impl<T> Default for LingeringMembers<T> {
    fn default() -> LingeringMembers<T> {
        LingeringMembers(BTreeMap::new())
    }
}

impl<T: Copy + Ord> LingeringMembers<T> {
    /// Starts the linger time of each member that is in `old` but not in `new`, and adds all lingering members to `new`.
    fn retain_lingering(&mut self, old: &BTreeSet<T>, new: &mut BTreeSet<T>, now: Mono) {
        self.0.retain(|member, _| !new.contains(member));
        for member in old.difference(new) {
            if self.0.len() < LINGERING_MAX {
                self.0.entry(*member).or_insert(now);
            }
        }

        new.extend(self.0.keys());
    }

    /// Adds the members of `new` to `set`. Afterwards, `new` holds only the members that were not in `set` before.
    fn add(&mut self, set: &mut BTreeSet<T>, new: &mut BTreeSet<T>) {
        new.retain(|member| {
            self.0.remove(member);
            set.insert(*member)
        });
    }

    /// Removes expired members from `set`, and returns whether there were any.
    fn expire(&mut self, set: &mut BTreeSet<T>, linger: Duration, now: Mono) -> bool {
        let before = set.len();
        self.0.retain(|member, since| now.since(*since) < linger || !set.remove(member));
        set.len() != before
    }
}

/// Tracks which packets to capture as a table changes.
#[derive(Default)]
pub struct CaptureTracker {
    pub capture_set: CaptureSet,
    services: LingeringMembers<CaptureEndpoint>,
    marks: LingeringMembers<(Family, u32)>,
    servers: LingeringMembers<CaptureEndpoint>,
}

impl CaptureTracker {
    fn capture_set_for(&self, table: &[(Service, Vec<Server>)]) -> CaptureSet {
        let mut new = CaptureSet::default();
        for (service, servers) in table {
            new.families.insert(service.key.family());
            let protocols = match service.key {
                ServiceKey::Port { protocol, address } => {
                    new.services.insert((protocol, address));
                    vec![protocol]
                }
                ServiceKey::Mark { mark, family } => {
                    new.marks.insert((family, mark));
                    vec![Protocol::Tcp, Protocol::Udp]
                }
            };

            for Server { address, forward, .. } in servers {
                new.families.insert(Family::of(address.ip()));
                let port = if address.port() == 0 { service.key.port() } else { address.port() };
                let endpoints =
                    protocols.iter().map(|protocol| (*protocol, SocketAddr::new(address.ip(), port)));

                // Existing connections keep their original forwarding method.
                new.servers.extend(
                    endpoints.filter(|endpoint| {
                        forward.translates() || self.capture_set.servers.contains(endpoint)
                    }),
                );
            }
        }

        new
    }

    /// Adds these services, and returns what was not captured before. The cost does not depend on the size of the table.
    pub fn add(&mut self, services: &[(Service, Vec<Server>)]) -> CaptureSet {
        let mut new = self.capture_set_for(services);
        self.services.add(&mut self.capture_set.services, &mut new.services);
        self.marks.add(&mut self.capture_set.marks, &mut new.marks);
        self.servers.add(&mut self.capture_set.servers, &mut new.servers);
        new.families.retain(|family| self.capture_set.families.insert(*family));
        new
    }

    /// Sets the whole table. Returns whether the set of captured packets has changed.
    pub fn set(&mut self, table: &[(Service, Vec<Server>)], now: Mono) -> bool {
        let mut new = self.capture_set_for(table);
        self.services.retain_lingering(&self.capture_set.services, &mut new.services, now);
        self.marks.retain_lingering(&self.capture_set.marks, &mut new.marks, now);
        self.servers.retain_lingering(&self.capture_set.servers, &mut new.servers, now);
        new.families
            .extend(new.services.iter().chain(&new.servers).map(|(_, endpoint)| Family::of(endpoint.ip())));
        new.families.extend(new.marks.iter().map(|(family, _)| *family));

        std::mem::replace(&mut self.capture_set, new) != self.capture_set
    }

    /// Expires lingering members. Returns whether the set of captured packets has changed.
    pub fn expire(&mut self, now: Mono) -> bool {
        self.services.expire(&mut self.capture_set.services, SERVICE_LINGER, now)
            | self.marks.expire(&mut self.capture_set.marks, SERVICE_LINGER, now)
            | self.servers.expire(&mut self.capture_set.servers, SERVER_LINGER, now)
    }
}
