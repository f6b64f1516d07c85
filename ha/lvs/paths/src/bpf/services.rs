//! Services and their servers. All their state is in the maps, so that the next daemon can take over. This module keeps only an
//! index.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering::{AcqRel, Acquire};
use std::time::{Duration, Instant};

use lvs_core::model::{
    Counters, Family, LOCAL_ADDRESSES_MAX, SERVERS_MAX, SERVICES_MAX, Scheduler, Server, ServerStats,
    Service, ServiceKey, ServiceStats,
};
use lvs_core::table::{HashMember, Wrr, hash_order};
use rustix::thread::{MembarrierCommand, membarrier};
use zerocopy::{FromZeros, IntoBytes};

use crate::bpf::conversions::{self, address, family, ip};
use crate::bpf::layout::{Plan, SERVER_ROWS, ServerRow, ServiceName, ServiceRow};
use crate::bpf::maps::{FAMILIES, GLOBAL_STATE, Maps, OLD_PLANS_MAX, SERVER, SERVICE, padded};

/// How long a replaced plan is retained. This is longer than any run of a program.
const PROGRAM_GRACE_PERIOD: Duration = Duration::from_millis(200);

/// Identifies a server: its service and its address.
pub(crate) type RealServerKey = (ServiceKey, SocketAddr);

#[derive(Clone)]
pub(crate) struct IndexedService {
    pub service: Service,
    pub row: usize,
    /// The rows of the service's servers, newest first.
    pub list: Vec<usize>,
}

#[derive(Default)]
pub(crate) struct ServiceIndex {
    pub all: BTreeMap<ServiceKey, IndexedService>,
    /// The unused service rows. The row that has been free longest is reused first, because a running program may still refer to a
    /// row's previous service.
    free_rows: VecDeque<usize>,
    /// The key of each server, indexed by its row, which is also called its slot. A removed server keeps its row until no other
    /// row is free.
    pub servers: Vec<RealServerKey>,
    pub slots: BTreeMap<RealServerKey, usize>,
    free_slots: Vec<usize>,
    /// The last search found no free row. This avoids repeating the search for each connection received from a peer.
    has_no_slots: bool,
    /// Whether there ever was a server for clients of each family.
    pub has_served_family: [bool; 2],
    old_plans: VecDeque<(u32, Instant)>,
}

fn invalid_input(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, reason)
}

/// Returns a unique number whose low 32 bits are nonzero.
fn next_unique_id(maps: &Maps) -> u64 {
    maps.global_state.word(0, GLOBAL_STATE.plans()).fetch_add(2, AcqRel) | 1
}

/// Sums a server's counters over all stripes.
fn sum_counters(maps: &Maps, slot: usize) -> Counters {
    let stripes =
        (0..maps.stripes).map(|stripe| maps.server_counters.get(stripe * SERVER_ROWS + slot).into());
    stripes.fold(Counters::default(), |sum, stripe| sum.zip(stripe, u64::wrapping_add))
}

fn zero_server(maps: &Maps, slot: usize) {
    maps.servers.write_field(slot, SERVER.zeroed(), &sum_counters(maps, slot).into());
}

/// Whether no entry refers to the server.
pub(crate) fn is_idle(maps: &Maps, slot: usize) -> bool {
    maps.servers.load(slot, SERVER.load()) == 0 && maps.servers.load(slot, SERVER.templates()) == 0
}

pub(crate) fn is_removed(maps: &Maps, slot: usize) -> bool {
    maps.servers.load(slot, SERVER.service()) == 0
}

fn mark_server_removed(maps: &Maps, slot: usize) {
    maps.servers.store(slot, SERVER.service(), 0);
    maps.servers.store(slot, SERVER.weight(), 0);
}

impl ServerRow {
    fn real_server_key(&self) -> RealServerKey {
        (
            self.name.key(),
            SocketAddr::new(ip(family(self.is_inet6 != 0), &self.address), u16::from_be(self.port)),
        )
    }

    fn stats(&self, counted: Counters) -> ServerStats {
        let forward = conversions::decode_forward_method(self.method as u8, (self.method >> 8) as u16);
        let [weight, upper, lower] = [self.weight, self.upper, self.lower].map(|number| number as u32);
        ServerStats {
            server: Server { address: self.real_server_key().1, forward, weight, upper, lower },
            active: (self.load >> 32) as u32,
            // The count is briefly negative if a connection ends while its state changes.
            inactive: (self.load as i32).max(0) as u32,
            templates: self.templates as u32,
            is_overloaded: self.is_overloaded != 0,
            counters: counted.zip(self.zeroed.into(), u64::wrapping_sub),
        }
    }
}

pub(crate) fn server_stats(maps: &Maps, slot: usize) -> ServerStats {
    maps.servers.get(slot).stats(sum_counters(maps, slot))
}

/// Recomputes whether the server is overloaded.
pub(crate) fn update_overload(maps: &Maps, slot: usize) {
    let current = maps.servers.get(slot).stats(Counters::default());
    let is_overloaded = lvs_core::table::is_overloaded(
        &current.server,
        current.is_overloaded,
        current.active + current.inactive,
    );
    if is_overloaded != current.is_overloaded {
        maps.servers.store(slot, SERVER.is_overloaded(), is_overloaded.into());
    }
}

impl IndexedService {
    fn weights(&self, maps: &Maps) -> Vec<u32> {
        self.list.iter().map(|slot| maps.servers.load(*slot, SERVER.weight()) as u32).collect()
    }

    fn plan(&self, maps: &Maps) -> Plan {
        let mut plan = Plan::of(&self.service);
        let weights = self.weights(maps);
        let mut wrr = Wrr::default();
        wrr.changed(&weights);

        let member = |row: ServerRow| HashMember {
            address: row.real_server_key().1,
            weight: row.weight as u32,
            last_weight: row.last_weight as u32,
        };

        let order = hash_order(&self.service, self.list.iter().map(|slot| member(maps.servers.get(*slot))));
        plan.step = wrr.step;
        plan.first_level = wrr.first_level;
        plan.buckets = order.len() as u32;
        plan.list.count = weights.len() as u64;

        for (bucket, index) in order.into_iter().enumerate() {
            plan.order[bucket] = index as u8;
            plan.order_high[bucket / 4] |= ((index >> 8) as u8) << (bucket % 4 * 2);
        }

        for (to, slot) in plan.list.slots.iter_mut().zip(&self.list) {
            *to = *slot as u16;
        }
        plan
    }

    /// Adjusts the round-robin cursor after any change to the servers. `passed` maps the cursor's old position in the server list to
    /// its new position.
    fn move_cursor(&self, maps: &Maps, passed: impl Fn(usize) -> usize) {
        let weights = self.weights(maps);
        let _ = maps.services.word(self.row, SERVICE.cursor()).fetch_update(AcqRel, Acquire, |cursor| {
            let mut wrr =
                Wrr { position: passed((cursor >> 32) as usize), level: cursor as u32, ..Wrr::default() };

            if self.service.scheduler == Scheduler::Wrr {
                wrr.changed(&weights);
            }

            Some((wrr.position as u64) << 32 | u64::from(wrr.level))
        });
    }

    /// Updates the service's carried counters. When a server is removed, `with` adds its counters, so that they stay in the service's
    /// totals. When the server returns, `with` subtracts them, so that they are not counted twice.
    fn carry_over_counters(&self, maps: &Maps, slot: usize, with: fn(u64, u64) -> u64) {
        let carried =
            Counters::from(maps.services.get(self.row).carried).zip(server_stats(maps, slot).counters, with);
        maps.services.write_field(self.row, SERVICE.carried(), &carried.into());
    }

    pub fn stats(&self, maps: &Maps) -> ServiceStats {
        let servers: Vec<_> = self.list.iter().map(|slot| server_stats(maps, *slot)).collect();
        let carried = Counters::from(maps.services.get(self.row).carried);
        let counters =
            servers.iter().fold(carried, |sum, server| sum.zip(server.counters, u64::wrapping_add));

        ServiceStats { service: self.service.clone(), counters, servers }
    }

    pub fn zero(&self, maps: &Maps) {
        maps.services.write_field(self.row, SERVICE.carried(), &Counters::default().into());
        for slot in self.list.iter() {
            zero_server(maps, *slot);
        }
    }
}

impl ServiceIndex {
    /// Reads the services from `maps`, and undoes any change that a daemon left incomplete when it died.
    pub fn load(maps: &Maps) -> io::Result<ServiceIndex> {
        let mut index = ServiceIndex::default();
        for row in (0..SERVER_ROWS).map(|slot| maps.servers.get(slot)).take_while(|row| row.is_taken != 0) {
            index.has_served_family[row.name.key().family() as usize] = true;
            index.slots.insert(row.real_server_key(), index.servers.len());
            index.servers.push(row.real_server_key());
        }

        let mut plans = BTreeSet::new();
        for name in maps.names.keys()? {
            let mut number = 0u32;
            let mut plan = Plan::new_zeroed();
            maps.names.get(&name, number.as_mut_bytes())?;

            let row = (number as usize).wrapping_sub(1) % SERVICES_MAX;
            let key = maps.services.load(row, SERVICE.plan()) as u32;
            let service =
                if maps.plans.get(key.as_bytes(), plan.as_mut_bytes())? { plan.service() } else { None };
            let service = service.filter(|_| plan.name == padded(&name)).ok_or(io::ErrorKind::InvalidData)?;
            let list = plan.list.slots.iter().take(plan.list.count as usize).map(|slot| usize::from(*slot));

            plans.insert(key);
            index.all.insert(service.key, IndexedService { service, row, list: list.collect() });
        }

        let keys = maps.plans.keys()?.into_iter().map(|key| padded::<u32>(&key));
        index.old_plans = keys.filter(|key| !plans.contains(key)).map(|key| (key, Instant::now())).collect();

        let rows: BTreeSet<usize> = index.all.values().map(|indexed| indexed.row).collect();
        index.free_rows = (0..SERVICES_MAX).filter(|row| !rows.contains(row)).collect();

        let listed: BTreeSet<usize> = index.all.values().flat_map(|indexed| &indexed.list).copied().collect();
        for slot in (0..index.servers.len()).filter(|slot| !listed.contains(slot)) {
            mark_server_removed(maps, slot);
        }

        index.update_fwmark_counts(maps);
        Ok(index)
    }

    pub fn get(&self, key: &ServiceKey) -> io::Result<&IndexedService> {
        self.all.get(key).ok_or_else(|| invalid_input(format!("service {key} does not exist")))
    }

    /// Returns the source addresses of replies to clients of `family`. An unspecified address matches any source.
    pub fn addresses(&self, family: Family) -> BTreeSet<IpAddr> {
        let address = |key: &ServiceKey| match key {
            ServiceKey::Port { address, .. } => address.ip(),
            ServiceKey::Mark { .. } => family.mask(0),
        };
        self.all.keys().filter(|key| key.family() == family).map(address).collect()
    }

    fn update_fwmark_counts(&self, maps: &Maps) {
        for family in FAMILIES {
            let marks = self.all.range(ServiceKey::Mark { mark: 0, family: Family::Inet }..);
            let count = marks.filter(|(key, _)| key.family() == family).count();
            maps.global_state.store(0, GLOBAL_STATE.marks().nth(family as usize), count as u64);
        }
    }

    /// Deletes the plans that no program can still be reading.
    pub fn reclaim_old_plans(&mut self, maps: &Maps) -> io::Result<()> {
        self.has_no_slots = false;
        let is_full = self.old_plans.len() >= OLD_PLANS_MAX;
        if is_full && membarrier(MembarrierCommand::Global).is_err() {
            std::thread::sleep(PROGRAM_GRACE_PERIOD);
        }

        while self
            .old_plans
            .front()
            .is_some_and(|(_, since)| is_full || since.elapsed() > PROGRAM_GRACE_PERIOD)
            && let Some((key, _)) = self.old_plans.pop_front()
        {
            maps.plans.delete(key.as_bytes())?;
        }

        Ok(())
    }

    fn swap_plan_key(&mut self, maps: &Maps, row: usize, key: u32) {
        let old = maps.services.word(row, SERVICE.plan()).swap(key.into(), AcqRel) as u32;
        self.old_plans.extend((old != 0).then(|| (old, Instant::now())));
    }

    /// Atomically makes `indexed` visible to packets.
    fn publish(&mut self, maps: &Maps, indexed: &IndexedService) -> io::Result<()> {
        self.reclaim_old_plans(maps)?;
        let key = next_unique_id(maps) as u32;
        maps.plans.update(key.as_bytes(), indexed.plan(maps).as_bytes())?;
        self.swap_plan_key(maps, indexed.row, key);
        self.all.insert(indexed.service.key, indexed.clone());
        Ok(())
    }

    pub fn set_service(&mut self, maps: &Maps, service: &Service) -> io::Result<()> {
        let key = service.key;
        let mask = service.persistence.map(|persistence| persistence.mask);
        if service.local_addresses.len() > LOCAL_ADDRESSES_MAX {
            return Err(invalid_input(format!(
                "{key} can have at most {LOCAL_ADDRESSES_MAX} local addresses"
            )));
        }

        if let Some(other) =
            service.local_addresses.iter().chain(&mask).find(|ip| Family::of(**ip) != key.family())
        {
            return Err(invalid_input(format!("{other} is not in the address family of {key}")));
        }

        if let Some(old) = self.all.get(&key) {
            let indexed = IndexedService { service: service.clone(), ..old.clone() };
            let old_scheduler = old.service.scheduler;
            self.publish(maps, &indexed)?;

            if old_scheduler != service.scheduler {
                maps.services.store(indexed.row, SERVICE.cursor(), 0);
                maps.services.store(indexed.row, SERVICE.lblc_id(), next_unique_id(maps));
                indexed.move_cursor(maps, |_| 0);
            }

            return Ok(());
        }

        let full = || {
            invalid_input(format!(
                "cannot add the service: the limit of {SERVICES_MAX} services has been reached"
            ))
        };

        let indexed = IndexedService {
            service: service.clone(),
            row: self.free_rows.pop_front().ok_or_else(full)?,
            list: Vec::new(),
        };

        maps.services.write_field(
            indexed.row,
            SERVICE,
            &ServiceRow { lblc_id: next_unique_id(maps), ..ServiceRow::new_zeroed() },
        );

        let number = indexed.row as u32 + 1;
        let result = self
            .publish(maps, &indexed)
            .and_then(|()| maps.names.update(ServiceName::of(&key).as_bytes(), number.as_bytes()));
        if result.is_err() {
            self.unregister_service(maps, &indexed);
        }

        self.update_fwmark_counts(maps);
        result
    }

    fn unregister_service(&mut self, maps: &Maps, indexed: &IndexedService) {
        self.swap_plan_key(maps, indexed.row, 0);
        self.all.remove(&indexed.service.key);
        self.free_rows.push_back(indexed.row);
    }

    /// Returns the rows of the removed service's servers.
    pub fn remove_service(&mut self, maps: &Maps, key: &ServiceKey) -> io::Result<Vec<usize>> {
        let Some(indexed) = self.all.get(key).cloned() else { return Ok(Vec::new()) };
        maps.reclaim(|| maps.names.delete(ServiceName::of(key).as_bytes()))?;
        self.unregister_service(maps, &indexed);
        self.update_fwmark_counts(maps);

        for slot in indexed.list.iter() {
            mark_server_removed(maps, *slot);
        }

        indexed.zero(maps);
        Ok(indexed.list)
    }

    /// Finds or allocates the row of a server, which may be a removed server. Returns `None` if all rows are in use.
    pub fn slot(&mut self, maps: &Maps, server_key: RealServerKey) -> Option<usize> {
        let is_unused = |slot: &usize| is_removed(maps, *slot) && is_idle(maps, *slot);
        if let Some(slot) = self.slots.get(&server_key).copied() {
            if is_unused(&slot) {
                zero_server(maps, slot);
                maps.servers.store(slot, SERVER.is_overloaded(), 0);
            }
            return Some(slot);
        }

        let slot = if self.servers.len() < SERVER_ROWS {
            self.servers.push(server_key);
            self.servers.len() - 1
        } else {
            self.free_slots.retain(is_unused);
            if self.free_slots.is_empty() && !self.has_no_slots {
                self.free_slots = (0..SERVER_ROWS).filter(is_unused).take(SERVERS_MAX).collect();
                self.has_no_slots = self.free_slots.is_empty();
            }

            let slot = self.free_slots.pop()?;
            self.slots.remove(&std::mem::replace(&mut self.servers[slot], server_key));
            slot
        };

        let (key, server) = server_key;
        let row = ServerRow {
            address: address(server.ip()),
            port: server.port().to_be(),
            is_inet6: server.is_ipv6().into(),
            zeroed: sum_counters(maps, slot).into(),
            name: ServiceName::of(&key),
            is_taken: 1,
            ..ServerRow::new_zeroed()
        };

        maps.servers.write_field(slot, SERVER, &row);
        self.has_served_family[key.family() as usize] = true;
        self.slots.insert(server_key, slot);
        Some(slot)
    }

    /// Adds or updates a server. `prepare` is called with the server's row before any packet can use it.
    pub fn set_server(
        &mut self,
        maps: &Maps,
        key: &ServiceKey,
        server: &Server,
        prepare: impl FnOnce(usize),
    ) -> io::Result<()> {
        let mut indexed = self.get(key)?.clone();
        if server.forward.translates() && Family::of(server.address.ip()) != key.family() {
            return Err(invalid_input(format!(
                "cannot use NAT from {key} to {}: the address families differ",
                server.address
            )));
        }

        let full = || {
            invalid_input(format!(
                "cannot add the real server: the limit of {SERVER_ROWS} servers has been reached, counting removed ones that still \
                     have connections"
            ))
        };

        let slot = self.slot(maps, (*key, server.address)).ok_or_else(full)?;
        let is_new = !indexed.list.contains(&slot);
        if is_new && indexed.list.len() >= SERVERS_MAX {
            return Err(invalid_input(format!("{key} already has the maximum of {SERVERS_MAX} servers")));
        }

        prepare(slot);
        let (method, port) = conversions::encode_forward_method(server.forward);
        let store = |field, value: u32| {
            maps.servers.store(slot, field, value.into());
        };

        store(SERVER.method(), u32::from(method) | u32::from(port) << 8);
        store(
            SERVER.overload_clear_threshold(),
            if server.lower == 0 { server.upper - server.upper / 4 } else { server.lower },
        );

        store(SERVER.lower(), server.lower);
        store(SERVER.upper(), server.upper);
        update_overload(maps, slot);
        store(SERVER.weight(), server.weight);

        if is_new || server.weight > 0 {
            store(SERVER.last_weight(), server.weight);
        }

        if is_new {
            indexed.list.insert(0, slot);
            indexed.carry_over_counters(maps, slot, u64::wrapping_sub);
            store(SERVER.service(), indexed.row as u32 + 1);
        }

        if let Err(e) = self.publish(maps, &indexed) {
            if is_new {
                mark_server_removed(maps, slot);
                indexed.carry_over_counters(maps, slot, u64::wrapping_add);
            }
            return Err(e);
        }

        indexed.move_cursor(maps, |passed| passed + usize::from(is_new && passed > 0));
        Ok(())
    }

    /// Returns the server's row, if the server existed.
    pub fn remove_server(&mut self, maps: &Maps, server_key: RealServerKey) -> io::Result<Option<usize>> {
        let Some((mut indexed, &slot)) =
            self.all.get(&server_key.0).cloned().zip(self.slots.get(&server_key))
        else {
            return Ok(None);
        };

        let Some(index) = indexed.list.iter().position(|listed| *listed == slot) else { return Ok(None) };
        indexed.list.remove(index);
        self.publish(maps, &indexed)?;
        mark_server_removed(maps, slot);
        indexed.carry_over_counters(maps, slot, u64::wrapping_add);
        indexed.move_cursor(maps, |passed| passed - usize::from(index < passed));

        Ok(Some(slot))
    }
}
