//! Services, their servers, and the lifecycle of entries.

pub(crate) mod sync_changes;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use base::random::SeededRandom;
use base::{Entropy, Mono};
use slab::Slab;
use sync_changes::PendingChanges;

use crate::model::{
    CONNECTIONS_MAX, Connection, ConnectionChanges, Counters, ExpireScope, Flows, PathView, Plane,
    PlaneError, PredictedServer, SERVERS_MAX, Server, Service, ServiceKey, ServiceStats, Timeouts, Tuple,
};
use crate::table::entries::{Entry, EntryStore};
use crate::table::real_server::{RealServer, ServerPool};
use crate::table::scheduler::SchedulerState;
use crate::table::tcp_state::is_active;

/// Number of slots that one chunk of a walk examines.
const WALK_SLOTS_MAX: usize = 2048;
/// Maximum number of timers that one call of `maintain` processes.
const TIMERS_PER_CALL_MAX: usize = 16_384;
/// How much longer a template lives if it still has connections when it expires.
const TEMPLATE_EXTENSION_MS: u64 = 60_000;

pub(crate) fn millis(now: Mono) -> u64 {
    now.as_nanos() / 1_000_000
}

pub(crate) struct VirtualService {
    pub service: Service,
    pub counters: Counters,
    /// The service's servers, newest first.
    pub list: Vec<usize>,
    pub scheduler: SchedulerState,
}

/// The daemon's own plane.
pub struct Table {
    pub(crate) services: Slab<VirtualService>,
    pub(crate) by_key: BTreeMap<ServiceKey, usize>,
    pub(crate) reals: Slab<RealServer>,
    pub(crate) by_address: BTreeMap<(ServiceKey, SocketAddr), usize>,
    pub(crate) entries: EntryStore,
    pub(crate) capacity: usize,
    pub(crate) timeouts: Timeouts,
    pub(crate) sources: BTreeMap<IpAddr, IpAddr>,
    pub(crate) random: SeededRandom,
    pub(crate) pending_changes: Option<PendingChanges>,
    pub(crate) dropped_full: u64,
    /// The most recent server for which full NAT found no free source address and port, and the time of that failure.
    pub(crate) source_exhausted: Option<(SocketAddr, u64)>,
}

impl Table {
    /// Creates an empty table that holds up to `capacity` connections and templates. `seed` keys its hash, so a daemon must
    /// use a secret value.
    pub fn new(capacity: u32, seed: u64) -> Table {
        let capacity = capacity.min(CONNECTIONS_MAX);
        let mut random = SeededRandom::new(seed);
        Table {
            services: Slab::new(),
            by_key: BTreeMap::new(),
            reals: Slab::new(),
            by_address: BTreeMap::new(),
            entries: EntryStore::new(capacity, [random.next_u64(), random.next_u64()]),
            capacity: capacity as usize,
            timeouts: Timeouts::default(),
            sources: BTreeMap::new(),
            random,
            pending_changes: None,
            dropped_full: 0,
            source_exhausted: None,
        }
    }

    /// Sets the director's own address towards each server. Full NAT uses it as the source if a service has no local addresses.
    pub fn set_sources(&mut self, sources: BTreeMap<IpAddr, IpAddr>) {
        self.sources = sources;
    }

    /// Like [`Self::set_sources`], but keeps the sources towards all other servers.
    pub fn add_sources(&mut self, sources: BTreeMap<IpAddr, IpAddr>) {
        self.sources.extend(sources);
    }

    pub(crate) fn real_server_of(&self, number: usize) -> &RealServer {
        &self.reals[self.entries[number].real as usize]
    }

    /// Finds the server, or creates a placeholder that counts as removed.
    pub(crate) fn find_or_insert_real(&mut self, key: ServiceKey, server: Server) -> usize {
        let new = || self.reals.insert(RealServer::removed(key, server));
        *self.by_address.entry((key, server.address)).or_insert_with(new)
    }

    fn drop_if_unused(&mut self, real: usize) {
        if self.reals[real].is_unused() {
            let real = self.reals.remove(real);
            self.by_address.remove(&(real.key, real.stats.server.address));
        }
    }

    fn servers_changed(&mut self, service: usize) {
        let VirtualService { list, scheduler, .. } = &mut self.services[service];
        scheduler.on_servers_changed(ServerPool { list, reals: &self.reals });
    }

    /// Returns the server's counter that includes this entry: templates, active connections or inactive connections.
    pub(crate) fn server_counter_of(&mut self, number: usize) -> &mut u32 {
        let entry = &self.entries[number];
        let stats = &mut self.reals[entry.real as usize].stats;

        match (entry.is_template, is_active(entry.state)) {
            (true, _) => &mut stats.templates,
            (false, true) => &mut stats.active,
            (false, false) => &mut stats.inactive,
        }
    }

    pub(crate) fn insert(&mut self, entry: Entry) -> usize {
        let real = entry.real as usize;
        let number = self.entries.insert(entry);
        *self.server_counter_of(number) += 1;
        self.reals[real].update_overload();
        number
    }

    pub(crate) fn remove(&mut self, number: usize) {
        *self.server_counter_of(number) -= 1;
        let entry = self.entries.remove(number);
        if let Some(template) = entry.template.and_then(|handle| self.entries.resolve(handle)) {
            self.entries[template].users -= 1;
        }

        self.reals[entry.real as usize].update_overload();
        self.drop_if_unused(entry.real as usize);
    }

    /// Makes a connection reference its client's template, if the template has the same server.
    pub(crate) fn link_template(&mut self, number: usize) {
        let entry = &self.entries[number];
        if entry.is_template || entry.template.is_some_and(|handle| self.entries.resolve(handle).is_some()) {
            return;
        }

        let template =
            self.real_server_of(number).service.and_then(|service| self.template(service, &entry.tuple));
        if let Some(template) = template.filter(|template| self.entries[*template].real == entry.real) {
            self.entries[number].template = Some(self.entries.handle(template));
            self.entries[template].users += 1;
        }
    }

    /// Finds the persistence template for the client of `tuple`. The template may be expired or otherwise unusable.
    pub(crate) fn template(&self, service: usize, tuple: &Tuple) -> Option<usize> {
        let service = &self.services[service].service;
        let tuple = Connection::template_tuple(&service.key, tuple.source.ip(), service.persistence?.mask);
        self.entries.find(&tuple, true)
    }

    pub(crate) fn is_template_usable(&self, template: usize, service: usize, now_ms: u64) -> bool {
        let real = self.real_server_of(template);
        real.service == Some(service)
            && real.honors_templates()
            && !self.entries[template].is_expired_and_unused(now_ms)
    }

    /// Processes at most `timers` due timers.
    pub(crate) fn expire(&mut self, timers: usize, now_ms: u64) {
        for _ in 0..timers {
            let Some(number) = self.entries.next_due(now_ms) else { return };
            let entry = &mut self.entries[number];
            if entry.is_expired_and_unused(now_ms) {
                self.remove_expired(number);
                continue;
            }

            if entry.expires_ms <= now_ms {
                entry.expires_ms = now_ms + TEMPLATE_EXTENSION_MS;
            }

            let due_ms = self.announce_if_due(number, now_ms);
            self.entries.postpone(number, due_ms);
        }
    }

    pub(crate) fn connection(&self, number: usize, now_ms: u64) -> Connection {
        let entry = &self.entries[number];
        let real = self.real_server_of(number);

        // A remaining time of 0 would mean that the connection was ended.
        let left_ms = match entry.expires_ms.saturating_sub(now_ms) {
            0 if entry.users > 0 => TEMPLATE_EXTENSION_MS,
            left_ms => left_ms.max(1),
        };

        Connection {
            service: real.key,
            tuple: entry.tuple,
            server: real.stats.server.address,
            forward: entry.forward,
            local: entry.local,
            state: entry.state,
            expires_ms: left_ms.try_into().unwrap_or(u32::MAX),
            is_template: entry.is_template,
            is_adopted: entry.is_adopted,
        }
    }

    fn collect_service_stats(&self, number: usize) -> ServiceStats {
        let virtual_service = &self.services[number];
        let servers = virtual_service.list.iter().map(|real| self.reals[*real].stats).collect();
        ServiceStats { service: virtual_service.service.clone(), counters: virtual_service.counters, servers }
    }

    fn service(&self, key: &ServiceKey) -> Result<usize, PlaneError> {
        self.by_key.get(key).copied().ok_or_else(|| PlaneError(format!("service {key} does not exist")))
    }
}

impl Plane for Table {
    fn set_service(&mut self, service: &Service) -> Result<(), PlaneError> {
        let Some(&number) = self.by_key.get(&service.key) else {
            let (counters, scheduler) = Default::default();
            let new = VirtualService { service: service.clone(), counters, list: Vec::new(), scheduler };
            self.by_key.insert(service.key, self.services.insert(new));
            return Ok(());
        };

        let old = std::mem::replace(&mut self.services[number].service, service.clone());
        self.services[number].scheduler.discard_order();

        if old.scheduler != service.scheduler {
            self.services[number].scheduler = SchedulerState::default();
            self.servers_changed(number);
        }
        Ok(())
    }

    fn remove_service(&mut self, service: &ServiceKey) -> Result<(), PlaneError> {
        let Some(number) = self.by_key.remove(service) else { return Ok(()) };
        for real in self.services.remove(number).list {
            self.reals[real].service = None;
            self.reals[real].stats.counters = Counters::default();
            self.drop_if_unused(real);
        }
        Ok(())
    }

    fn set_server(&mut self, service: &ServiceKey, server: &Server) -> Result<(), PlaneError> {
        let number = self.service(service)?;
        let index = self.find_or_insert_real(*service, *server);
        let real = &mut self.reals[index];
        let virtual_service = &mut self.services[number];

        if real.service.is_none() {
            if virtual_service.list.len() >= SERVERS_MAX {
                self.drop_if_unused(index);
                return Err(PlaneError(format!(
                    "{service} already has the maximum of {SERVERS_MAX} servers"
                )));
            }

            real.service = Some(number);
            real.last_weight = 0;
            virtual_service.list.insert(0, index);
            virtual_service.scheduler.on_server_added();
        }

        if server.weight > 0 {
            real.last_weight = server.weight;
        }

        real.stats.server = *server;
        real.update_overload();
        self.servers_changed(number);
        Ok(())
    }

    fn remove_server(&mut self, service: &ServiceKey, server: SocketAddr) -> Result<(), PlaneError> {
        let Some(&real) = self.by_address.get(&(*service, server)) else { return Ok(()) };
        let Some(number) = self.reals[real].service.take() else { return Ok(()) };
        let virtual_service = &mut self.services[number];
        if let Some(index) = virtual_service.list.iter().position(|listed| *listed == real) {
            virtual_service.list.remove(index);
            virtual_service.scheduler.on_server_removed(index);
        }

        self.servers_changed(number);
        self.drop_if_unused(real);
        Ok(())
    }

    fn set_timeouts(&mut self, timeouts: Timeouts) -> Result<(), PlaneError> {
        self.timeouts = timeouts;
        Ok(())
    }

    fn expire_connections(
        &mut self,
        service: &ServiceKey,
        server: SocketAddr,
        scope: ExpireScope,
    ) -> Result<(), PlaneError> {
        let Some(&real) = self.by_address.get(&(*service, server)) else { return Ok(()) };
        let bound = |entries: &EntryStore| entries.any_of(real, false).filter(|_| scope == ExpireScope::All);
        while let Some(number) = self.entries.any_of(real, true).or_else(|| bound(&self.entries)) {
            self.remove_and_announce(number);
        }
        Ok(())
    }

    fn stats(&mut self) -> Result<Vec<ServiceStats>, PlaneError> {
        Ok(self.by_key.values().map(|number| self.collect_service_stats(*number)).collect())
    }

    fn stats_for_service(&mut self, service: &ServiceKey) -> Result<Option<ServiceStats>, PlaneError> {
        Ok(self.by_key.get(service).map(|number| self.collect_service_stats(*number)))
    }

    fn zero(&mut self, service: Option<&ServiceKey>) -> Result<(), PlaneError> {
        let only = service.map(|key| self.service(key)).transpose()?;
        for (_, virtual_service) in
            self.services.iter_mut().filter(|(number, _)| only.is_none_or(|only| only == *number))
        {
            virtual_service.counters = Counters::default();
            for real in &virtual_service.list {
                self.reals[*real].stats.counters = Counters::default();
            }
        }

        Ok(())
    }

    fn walk(&mut self, from: u64, now: Mono, found: &mut Vec<Connection>) -> Result<Option<u64>, PlaneError> {
        let from = usize::try_from(from).unwrap_or(usize::MAX);
        let to = from.saturating_add(WALK_SLOTS_MAX).min(self.entries.end());
        let occupied = (from..to).filter(|number| self.entries.get(*number).is_some());
        found.extend(occupied.map(|number| self.connection(number, millis(now))));

        Ok((to < self.entries.end()).then_some(to as u64))
    }

    fn predict(
        &mut self,
        service: &ServiceKey,
        tuple: &Tuple,
        now: Mono,
    ) -> Result<PredictedServer, PlaneError> {
        let number = self.service(service)?;
        let now_ms = millis(now);
        let continues = |n: &usize| {
            !self.entries[*n].is_expired_and_unused(now_ms)
                && !self.must_reschedule(*n, !is_active(self.entries[*n].state))
        };
        if let Some(connection) = self.entries.find(tuple, false).filter(continues) {
            return Ok(PredictedServer::Connection(self.connection(connection, now_ms)));
        }

        if let Some(template) =
            self.template(number, tuple).filter(|t| self.is_template_usable(*t, number, now_ms))
        {
            return Ok(PredictedServer::Template(self.connection(template, now_ms)));
        }

        let virtual_service = &self.services[number];
        let pool = ServerPool { list: &virtual_service.list, reals: &self.reals };
        let index =
            virtual_service.scheduler.clone_for(tuple).pick(&virtual_service.service, pool, tuple, now_ms);

        Ok(index.map_or(PredictedServer::NoServer, |index| {
            PredictedServer::Scheduled(pool.at(index).server.address)
        }))
    }

    fn path(&mut self) -> PathView {
        let problem = |(server, _)| {
            format!(
                "full NAT has no free source address and port for {server}: add a route to the server, or more local addresses"
            )
        };
        PathView {
            interfaces: Vec::new(),
            entries: self.entries.len() as u64,
            capacity: self.capacity as u64,
            dropped_full: self.dropped_full,
            memory_bytes: self.entries.bytes() as u64,
            problems: self.source_exhausted.map(problem).into_iter().collect(),
        }
    }

    fn track_changes(&mut self, enabled: bool) -> Result<(), PlaneError> {
        self.set_change_tracking(enabled);
        Ok(())
    }

    fn changes(&mut self, now: Mono) -> Result<ConnectionChanges, PlaneError> {
        Ok(self.take_pending_changes(millis(now)))
    }

    fn adopt(&mut self, connections: &[Connection], now: Mono) -> Result<usize, PlaneError> {
        Ok(connections.iter().filter(|remote| !self.adopt_connection(remote, millis(now))).count())
    }

    fn maintain(&mut self, now: Mono) -> Result<(), PlaneError> {
        let now_ms = millis(now);
        self.expire(TIMERS_PER_CALL_MAX, now_ms);

        for (_, virtual_service) in self.services.iter_mut() {
            virtual_service.scheduler.expire(now_ms);
        }

        self.source_exhausted.take_if(|(_, since_ms)| now_ms > *since_ms + 60_000);
        Ok(())
    }

    fn flows(&mut self) -> Option<&mut dyn Flows> {
        Some(self)
    }

    fn close(&mut self) -> Result<(), PlaneError> {
        Ok(())
    }
}
