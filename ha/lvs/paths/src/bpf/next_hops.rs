//! Keeps the next hops in the maps, towards both servers and clients, in sync with the kernel's.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::ops::Bound::{Excluded, Unbounded};

use linux::interfaces::{self, Link, Neighbour, RtnetlinkSocket, bits};
use linux::netlink::{Protocol, Socket};
use lvs_core::model::Family;
use zerocopy::{FromZeros, IntoBytes, transmute};

use crate::bpf::conversions::{address, ip};
use crate::bpf::layout::{self, Hop, LINK_ROWS, Route};
use crate::bpf::maps::{FAMILIES, Maps, PREFIXES_MAX, SERVER, address_words, padded};
use crate::bpf::routes::{ClientRoutes, Prefix, RouteNextHop};
use crate::bpf::services::{ServiceIndex, update_overload};

/// Maximum number of server routes, and of client neighbours, that one call of `refresh` queries.
const QUERIES_PER_CALL_MAX: usize = 64;
/// Number of calls of `refresh` between reads of a large routing table.
const LARGE_TABLE_READ_PERIOD: u32 = 1200;
/// Each time a routing table grows by this many routes, `refresh` skips one more call between reads. Reading the table is most of an
/// idle director's work. A large table uses `LARGE_TABLE_READ_PERIOD` instead.
const ROUTES_PER_SKIPPED_CALL: usize = 2048;

/// A host that runs one or more real servers.
#[derive(Default)]
struct ServerHost {
    route: Option<interfaces::Route>,
    slots: BTreeSet<usize>,
}

/// The copy of the routes to the clients of one address family.
#[derive(Default)]
struct RouteMirror {
    /// The trie's contents: a hop and an MTU per prefix.
    installed: BTreeMap<Prefix, (u64, u32)>,
    problem: Option<String>,
    calls_until_read: u32,
    /// The position in the list of unconfirmed neighbours at which the last batch started.
    probe_cursor: usize,
}

/// The interfaces that have a row in the maps, and the kernel's neighbour table.
#[derive(Default)]
struct LinksAndNeighbours {
    links: BTreeMap<u32, Link>,
    neighbours: BTreeMap<(u32, IpAddr), Neighbour>,
}

pub(crate) struct NextHopTracker {
    pub kernel: RtnetlinkSocket,
    socket: Socket,
    link_state: LinksAndNeighbours,
    server_hosts: BTreeMap<IpAddr, ServerHost>,
    /// The last host whose route was queried.
    last_queried: Option<IpAddr>,
    mirrors: [RouteMirror; 2],
}

fn key(family: Family, (ip, length): Prefix) -> Vec<u8> {
    layout::Prefix { length: length.into(), address: address(ip) }.as_bytes()[..4 + 4 * address_words(family)]
        .to_vec()
}

impl LinksAndNeighbours {
    /// Returns a [`Hop`] and an MTU, or zeros if there is no known next hop.
    fn hop(&self, next: Option<RouteNextHop>, to: IpAddr) -> (u64, u32) {
        let known = next.and_then(|next| {
            let link = self.links.get(&next.link).filter(|link| link.carries && link.mac.is_some())?;
            let mac = self
                .neighbours
                .get(&(next.link, next.gateway.unwrap_or(to)))?
                .mac
                .filter(|mac| *mac != [0; 6])?;

            let hop = Hop { mac: transmute!(mac), link: (next.link as usize % LINK_ROWS) as u16 };
            Some((transmute!(hop), next.mtu.map_or(link.mtu, |mtu| mtu.min(link.mtu))))
        });
        known.unwrap_or_default()
    }

    fn is_confirmed(&self, link: u32, ip: IpAddr) -> bool {
        self.neighbours.get(&(link, ip)).is_some_and(|neighbour| neighbour.is_confirmed)
    }
}

impl ServerHost {
    fn next_hop(&self) -> Option<RouteNextHop> {
        let route = self.route.filter(|route| !route.is_local)?;
        Some(RouteNextHop { link: route.link, gateway: route.gateway, mtu: Some(route.mtu) })
    }

    /// Looks up the host's route, and asks the kernel to confirm the next hop's neighbour entry. The kernel would otherwise drop that
    /// entry, because its own stack sends nothing to the neighbour.
    fn resolve_next_hop(
        &mut self,
        kernel: &RtnetlinkSocket,
        link_state: &mut LinksAndNeighbours,
        ip: IpAddr,
    ) {
        self.route = kernel.route(ip).ok();
        let Some((link, next)) = self.next_hop().map(|next| (next.link, next.gateway.unwrap_or(ip))) else {
            return;
        };

        if !link_state.is_confirmed(link, next) && link_state.links.contains_key(&link) {
            // If the neighbour does not reply, packets for it go to the daemon.
            let _ = kernel.solicit(link, next);
            link_state
                .neighbours
                .extend(kernel.neighbour(link, next).ok().flatten().map(|known| ((link, next), known)));
        }
    }

    fn write(&self, maps: &Maps, link_state: &LinksAndNeighbours, ip: IpAddr) {
        let (hop, mtu) = link_state.hop(self.next_hop(), ip);
        let source = self.route.and_then(|route| route.source).map(address);

        for &slot in &self.slots {
            let row = maps.servers.get(slot);
            let bank = row.source as usize;
            if source != bank.checked_sub(1).and_then(|bank| row.sources.get(bank)).copied() {
                source
                    .inspect(|source| maps.servers.write_field(slot, SERVER.sources().nth(bank % 2), source));
                maps.servers.store(slot, SERVER.source(), source.map_or(0, |_| bank as u64 % 2 + 1));
            }

            if (row.hop, row.mtu) != (hop, mtu.into()) {
                maps.servers.store(slot, SERVER.mtu(), mtu.into());
                maps.servers.store(slot, SERVER.hop(), hop);
            }
        }
    }
}

impl RouteMirror {
    fn write(
        &mut self,
        maps: &Maps,
        family: Family,
        wanted: &BTreeMap<Prefix, (u64, u32)>,
    ) -> io::Result<()> {
        let trie = &maps.routes[family as usize];
        for (prefix, &(hop, mtu)) in wanted {
            if self.installed.get(prefix) != Some(&(hop, mtu)) {
                trie.update(&key(family, *prefix), Route { hop, mtu, is_used: 0 }.as_bytes())?;
                self.installed.insert(*prefix, (hop, mtu));
            }
        }

        for prefix in self.installed.keys().filter(|prefix| !wanted.contains_key(prefix)) {
            trie.delete(&key(family, *prefix))?;
        }

        self.installed.retain(|prefix, _| wanted.contains_key(prefix));
        Ok(())
    }
}

impl NextHopTracker {
    pub fn open(maps: &Maps) -> io::Result<NextHopTracker> {
        let mut mirrors: [RouteMirror; 2] = Default::default();
        for (family, mirror) in FAMILIES.into_iter().zip(&mut mirrors) {
            for prefix in maps.routes[family as usize].keys()?.iter().map(|key| padded::<layout::Prefix>(key))
            {
                // This value matches no real hop, so the prefix is rewritten.
                mirror.installed.insert((ip(family, &prefix.address), prefix.length as u8), (0, u32::MAX));
            }
        }

        let kernel = RtnetlinkSocket::open()?;
        let socket = Socket::open(Protocol::Route)?;
        Ok(NextHopTracker {
            kernel,
            socket,
            link_state: LinksAndNeighbours::default(),
            server_hosts: BTreeMap::new(),
            last_queried: None,
            mirrors,
        })
    }

    /// Refreshes the neighbours and the affected hops. `links` are the interfaces that have a row.
    pub fn refresh_links(&mut self, maps: &Maps, links: Vec<Link>) -> io::Result<()> {
        let links = links.into_iter().map(|link| (link.index, link)).collect();
        let neighbours = self
            .kernel
            .neighbours()?
            .into_iter()
            .map(|neighbour| ((neighbour.link, neighbour.ip), neighbour))
            .collect();

        let old = std::mem::replace(&mut self.link_state, LinksAndNeighbours { links, neighbours });
        for (ip, host) in &self.server_hosts {
            if old.hop(host.next_hop(), *ip) != self.link_state.hop(host.next_hop(), *ip) {
                host.write(maps, &self.link_state, *ip);
            }
        }
        Ok(())
    }

    /// Starts keeping the next hop in a server's row up to date.
    pub fn track(&mut self, maps: &Maps, slot: usize, ip: IpAddr) {
        let host = self.server_hosts.entry(ip).or_default();
        if host.slots.is_empty() {
            host.resolve_next_hop(&self.kernel, &mut self.link_state, ip);
        }

        if host.slots.insert(slot) {
            ServerHost { route: host.route, slots: [slot].into() }.write(maps, &self.link_state, ip);
        }
    }

    pub fn untrack(&mut self, slot: usize, ip: IpAddr) {
        if self
            .server_hosts
            .get_mut(&ip)
            .is_some_and(|host| host.slots.remove(&slot) && host.slots.is_empty())
        {
            self.server_hosts.remove(&ip);
        }
    }

    pub fn problems(&self) -> impl Iterator<Item = String> {
        let problem = |(mirror, name): (&RouteMirror, &str)| {
            Some(format!(
                "{name} NAT replies take the slow path through the daemon: {}",
                mirror.problem.as_ref()?
            ))
        };
        self.mirrors.iter().zip(["IPv4", "IPv6"]).filter_map(problem)
    }

    pub fn refresh(&mut self, maps: &Maps, services: &ServiceIndex) -> io::Result<()> {
        let from = self.last_queried.take().map_or(Unbounded, Excluded);
        for (count, (ip, host)) in
            (1..=QUERIES_PER_CALL_MAX).zip(self.server_hosts.range_mut((from, Unbounded)))
        {
            host.resolve_next_hop(&self.kernel, &mut self.link_state, *ip);
            host.write(maps, &self.link_state, *ip);

            // Processors that start and end connections concurrently may leave the overload flag wrong.
            for slot in host.slots.iter() {
                update_overload(maps, *slot);
            }

            self.last_queried = (count == QUERIES_PER_CALL_MAX).then_some(*ip);
        }

        FAMILIES.into_iter().try_for_each(|family| self.mirror(maps, family, &services.addresses(family)))
    }

    fn mirror(&mut self, maps: &Maps, family: Family, sources: &BTreeSet<IpAddr>) -> io::Result<()> {
        let mirror = &mut self.mirrors[family as usize];
        let link_state = &self.link_state;
        mirror.calls_until_read = mirror.calls_until_read.saturating_sub(1);
        if mirror.calls_until_read > 0 {
            return Ok(());
        }
        let routes = if sources.is_empty() {
            ClientRoutes::default()
        } else {
            ClientRoutes::read(&self.socket, family, sources)?
        };
        let mut next_hops = routes.all.clone();
        // If a route has no gateway, replace it with one host route for each known neighbour that it covers.
        for next in next_hops.values_mut() {
            *next = next.filter(|next| next.gateway.is_some());
        }
        let neighbours = link_state.neighbours.keys().filter(|(_, ip)| Family::of(*ip) == family).filter_map(
            |&(link, ip)| {
                let next = routes.to(ip).filter(|next| next.link == link && next.gateway.is_none())?;
                Some(((ip, bits(ip)), Some(next)))
            },
        );
        next_hops.extend(neighbours.take(PREFIXES_MAX as usize / 4));
        let wanted =
            next_hops.iter().map(|(prefix, next)| (*prefix, link_state.hop(*next, prefix.0))).collect();
        mirror.write(maps, family, &wanted)?;
        mirror.calls_until_read = if routes.is_large {
            LARGE_TABLE_READ_PERIOD
        } else {
            1 + (routes.all.len() / ROUTES_PER_SKIPPED_CALL) as u32
        };
        mirror.problem = routes.problem;

        let hops = next_hops.iter().filter_map(|(prefix, next)| {
            next.map(|next| (prefix, next.link, next.gateway.unwrap_or(prefix.0)))
        });
        let unconfirmed: Vec<_> = hops.filter(|(_, link, ip)| !link_state.is_confirmed(*link, *ip)).collect();
        mirror.probe_cursor = Some(mirror.probe_cursor + QUERIES_PER_CALL_MAX)
            .filter(|position| *position < unconfirmed.len())
            .unwrap_or(0);
        for (prefix, link, ip) in unconfirmed.into_iter().skip(mirror.probe_cursor).take(QUERIES_PER_CALL_MAX)
        {
            let trie = &maps.routes[family as usize];
            let key = key(family, *prefix);
            let mut route = Route::new_zeroed();

            // The kernel does not see the program's traffic, so it would never revalidate the neighbour.
            if trie.get(&key, route.as_mut_bytes())?
                && route.is_used != 0
                && self.kernel.solicit(link, ip).is_ok()
            {
                mirror.installed.insert(*prefix, (0, u32::MAX));
            }
        }
        Ok(())
    }
}
