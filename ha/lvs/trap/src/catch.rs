//! Which packets are to come to the daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use base::Mono;
use lvs_model::{ALL_SERVERS_MAX, Family, Protocol, Server, Service, ServiceKey};

/// For how long the replies of a server are still caught after it has left the table: untranslated, a client would reset them.
const LINGER: Duration = Duration::from_secs(900);
/// The same for the packets of a service, which the kernel would reset: a reload by `ipvsadm -C` and `-R` takes all away for a moment.
const SERVICE_LINGER: Duration = Duration::from_secs(60);
const LINGERING_MAX: usize = 4 * ALL_SERVERS_MAX;

/// Port 0 stands for all.
pub type End = (Protocol, SocketAddr);

/// What of a table concerns the trap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Catch {
    pub services: BTreeSet<End>,
    pub marks: BTreeSet<(Family, u32)>,
    /// Those whose replies pass the director.
    pub servers: BTreeSet<End>,
    /// Of services and servers.
    pub families: BTreeSet<Family>,
}

/// Of a set, those that have left the table, and when.
struct Left<T>(BTreeMap<T, Mono>);

impl<T> Default for Left<T> {
    fn default() -> Left<T> {
        Left(BTreeMap::new())
    }
}

impl<T: Copy + Ord> Left<T> {
    /// Adds to `new` what only `old` has.
    fn keep(&mut self, old: &BTreeSet<T>, new: &mut BTreeSet<T>, now: Mono) {
        self.0.retain(|one, _| !new.contains(one));
        for one in old.difference(new) {
            if self.0.len() < LINGERING_MAX {
                self.0.entry(*one).or_insert(now);
            }
        }
        new.extend(self.0.keys());
    }

    /// Adds `new` to `set`, and leaves in `new` only what `set` did not have.
    fn add(&mut self, set: &mut BTreeSet<T>, new: &mut BTreeSet<T>) {
        new.retain(|one| {
            self.0.remove(one);
            set.insert(*one)
        });
    }

    /// Whether some have gone from `set`.
    fn expire(&mut self, set: &mut BTreeSet<T>, linger: Duration, now: Mono) -> bool {
        let before = set.len();
        self.0.retain(|one, since| now.since(*since) < linger || !set.remove(one));
        set.len() != before
    }
}

/// Follows a table.
#[derive(Default)]
pub struct Catcher {
    pub catch: Catch,
    services: Left<End>,
    marks: Left<(Family, u32)>,
    servers: Left<End>,
}

impl Catcher {
    fn needed_for(&self, table: &[(Service, Vec<Server>)]) -> Catch {
        let mut new = Catch::default();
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
                let ends = protocols.iter().map(|protocol| (*protocol, SocketAddr::new(address.ip(), port)));
                // Connections keep the way that they began with.
                new.servers
                    .extend(ends.filter(|end| forward.translates() || self.catch.servers.contains(end)));
            }
        }
        new
    }

    /// Catches these services too, and returns what was not caught before. The cost does not depend on the size of the table.
    pub fn add(&mut self, services: &[(Service, Vec<Server>)]) -> Catch {
        let mut new = self.needed_for(services);
        self.services.add(&mut self.catch.services, &mut new.services);
        self.marks.add(&mut self.catch.marks, &mut new.marks);
        self.servers.add(&mut self.catch.servers, &mut new.servers);
        new.families.retain(|family| self.catch.families.insert(*family));
        new
    }

    /// Whether the catch has changed.
    pub fn set(&mut self, table: &[(Service, Vec<Server>)], now: Mono) -> bool {
        let mut new = self.needed_for(table);
        self.services.keep(&self.catch.services, &mut new.services, now);
        self.marks.keep(&self.catch.marks, &mut new.marks, now);
        self.servers.keep(&self.catch.servers, &mut new.servers, now);
        new.families.extend(new.services.iter().chain(&new.servers).map(|(_, end)| Family::of(end.ip())));
        new.families.extend(new.marks.iter().map(|(family, _)| *family));
        std::mem::replace(&mut self.catch, new) != self.catch
    }

    /// Whether the catch has changed.
    pub fn tend(&mut self, now: Mono) -> bool {
        self.services.expire(&mut self.catch.services, SERVICE_LINGER, now)
            | self.marks.expire(&mut self.catch.marks, SERVICE_LINGER, now)
            | self.servers.expire(&mut self.catch.servers, LINGER, now)
    }
}
