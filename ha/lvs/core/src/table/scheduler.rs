//! Chooses the server for a new connection.

use std::cmp::Reverse;
use std::net::IpAddr;

use crate::model::{Scheduler, Service, Tuple};
use crate::table::hashing::{HashMember, dh_bucket, hash_order, mh_bucket, sh_bucket};
use crate::table::locality::Locality;
use crate::table::real_server::{RealServer, ServerPool};
use crate::table::wrr::Wrr;

#[derive(Default)]
pub(crate) struct SchedulerState {
    /// Number of servers that rr has passed in the current round.
    position: usize,
    wrr: Wrr,
    /// The hash table of sh, dh or mh. It is built for the first connection after a change, so that loading many servers builds
    /// it only once.
    order: Option<Vec<u16>>,
    locality: Locality,
}

impl SchedulerState {
    /// Called when a server was inserted at the front of the list.
    pub fn on_server_added(&mut self) {
        self.position += usize::from(self.position > 0);
    }

    pub fn on_server_removed(&mut self, index: usize) {
        self.position -= usize::from(index < self.position);
    }

    /// Called after any change to the servers.
    pub fn on_servers_changed(&mut self, pool: ServerPool<'_>) {
        self.wrr.changed(&weights(pool));
        self.order = None;
    }

    pub fn expire(&mut self, now_ms: u64) {
        self.locality.expire(now_ms);
    }

    /// Returns a copy that makes the same choice for `tuple`.
    pub fn clone_for(&self, tuple: &Tuple) -> SchedulerState {
        let locality = self.locality.clone_for(tuple.destination.ip());
        SchedulerState { position: self.position, wrr: self.wrr, order: self.order.clone(), locality }
    }

    /// Chooses a server, and returns its index in the list.
    pub fn pick(
        &mut self,
        service: &Service,
        pool: ServerPool<'_>,
        tuple: &Tuple,
        now_ms: u64,
    ) -> Option<usize> {
        let delay = |index| u64::from(pool.at(index).active) + 1;
        let heaviest = |index: &usize| Reverse(pool.weight(*index));
        let servers = pool.list.len();
        let destination = tuple.destination.ip();

        match service.scheduler {
            Scheduler::Rr => {
                let index =
                    (self.position..servers).chain(0..self.position).find(|index| pool.weight(*index) > 0)?;
                self.position = index + 1;
                Some(index)
            }
            Scheduler::Wrr => self.wrr.pick(servers, |index| pool.weight(index)),
            Scheduler::Lc => pool.available().min_by_key(|index| pool.overhead(*index)),
            Scheduler::Wlc => pool.least_loaded(),
            Scheduler::Sed => pool.least_loaded_by(pool.available(), delay),
            Scheduler::Nq => pool
                .available()
                .find(|index| pool.at(*index).active == 0)
                .or_else(|| pool.least_loaded_by(pool.available(), delay)),
            Scheduler::Fo => pool.available().min_by_key(heaviest),
            Scheduler::Ovf => pool
                .available()
                .filter(|index| pool.at(*index).active <= pool.weight(*index))
                .min_by_key(heaviest),
            Scheduler::Lblc => self.locality.pick(pool, destination, false, now_ms),
            Scheduler::Lblcr => self.locality.pick(pool, destination, true, now_ms),
            Scheduler::Dh => available_server_at(self.order(service, pool), pool, dh_bucket(destination)),
            Scheduler::Sh => pick_by_client_hash(self.order(service, pool), sh_bucket, service, pool, tuple),
            Scheduler::Mh => pick_by_client_hash(self.order(service, pool), mh_bucket, service, pool, tuple),
        }
    }

    fn order(&mut self, service: &Service, pool: ServerPool<'_>) -> &[u16] {
        self.order.get_or_insert_with(|| {
            let member = |real: &RealServer| HashMember {
                address: real.stats.server.address,
                weight: real.stats.server.weight,
                last_weight: real.last_weight,
            };
            hash_order(service, pool.list.iter().map(|real| member(&pool.reals[*real])))
        })
    }

    /// Discards the hash table. Call this when the scheduler's flags change, because the table may depend on them.
    pub fn discard_order(&mut self) {
        self.order = None;
    }
}

/// The load of a server, as lc, wlc, lblc and lblcr measure it.
pub fn overhead(active: u32, inactive: u32) -> u64 {
    u64::from(active) * 257 + u64::from(inactive)
}

/// The least-connection rule.
impl ServerPool<'_> {
    pub fn overhead(&self, index: usize) -> u64 {
        overhead(self.at(index).active, self.at(index).inactive)
    }

    /// The first server in `indices` with the least `load` relative to its weight.
    pub fn least_loaded_by(
        &self,
        indices: impl Iterator<Item = usize>,
        load: impl Fn(usize) -> u64,
    ) -> Option<usize> {
        let cross = |a, b| u128::from(load(a)) * u128::from(self.at(b).server.weight);
        indices.min_by(|a, b| cross(*a, *b).cmp(&cross(*b, *a)))
    }

    /// The server that wlc chooses.
    pub fn least_loaded(&self) -> Option<usize> {
        self.least_loaded_by(self.available(), |index| self.overhead(index))
    }
}

fn weights(pool: ServerPool<'_>) -> Vec<u32> {
    (0..pool.list.len()).map(|index| pool.at(index).server.weight).collect()
}

fn available_server_at(order: &[u16], pool: ServerPool<'_>, bucket: usize) -> Option<usize> {
    order.get(bucket).map(|index| usize::from(*index)).filter(|index| pool.weight(*index) > 0)
}

fn pick_by_client_hash(
    order: &[u16],
    bucket: fn(IpAddr, u16, usize) -> usize,
    service: &Service,
    pool: ServerPool<'_>,
    tuple: &Tuple,
) -> Option<usize> {
    let client = tuple.source.ip();
    let port = if service.flags.port { tuple.source.port() } else { 0 };
    let first = bucket(client, port, 0);
    available_server_at(order, pool, first).or_else(|| {
        // If all servers are down, avoid computing thousands of hashes per client.
        pool.available().next().filter(|_| service.flags.fallback)?;
        (0..order.len())
            .find_map(|n| available_server_at(order, pool, bucket(client, port, (first + n) % order.len())))
    })
}
