//! The lblc and lblcr schedulers, which remember the servers chosen for each destination.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use crate::model::SERVERS_MAX;
use crate::table::real_server::ServerPool;

const MINUTE_MS: u64 = 60_000;
/// A destination is forgotten after it has been unused for this long. A server set shrinks by one server after it has been unchanged
/// for this long.
const LBLC_EXPIRY_MS: u64 = 24 * 60 * MINUTE_MS;
/// If there are more destinations than this, destinations that have been unused for six minutes are evicted.
const EVICTION_THRESHOLD: usize = 16_384;
/// Maximum number of remembered destinations.
const DESTINATIONS_MAX: usize = EVICTION_THRESHOLD * 3 / 2;

#[derive(Clone, Default)]
struct DestinationServers {
    /// Newest first. With lblc there is only one server.
    servers: Vec<SocketAddr>,
    used_ms: u64,
    changed_ms: u64,
}

#[derive(Default)]
pub(crate) struct Locality {
    sets: BTreeMap<IpAddr, DestinationServers>,
    next_expiry_scan_ms: u64,
}

impl Locality {
    /// Copies the part of the state that a choice for `destination` depends on.
    pub fn clone_for(&self, destination: IpAddr) -> Locality {
        let sets = self.sets.get(&destination).map(|set| (destination, set.clone())).into_iter().collect();
        Locality { sets, next_expiry_scan_ms: self.next_expiry_scan_ms }
    }

    pub fn pick(
        &mut self,
        pool: ServerPool<'_>,
        destination: IpAddr,
        replicates: bool,
        now_ms: u64,
    ) -> Option<usize> {
        if let Some(set) = self.sets.get_mut(&destination) {
            set.used_ms = now_ms;
            if set.servers.len() > 1 && now_ms > set.changed_ms + LBLC_EXPIRY_MS {
                set.shrink(pool, now_ms);
            }

            let available = set.server_indices(pool).filter(|index| pool.weight(*index) > 0);
            let least = pool.least_loaded_by(available, |index| pool.overhead(index));
            if least.is_some_and(|index| !should_shed_load(pool, index)) {
                return least;
            }
        }

        let index = pool.least_loaded()?;
        if self.sets.len() < DESTINATIONS_MAX || self.sets.contains_key(&destination) {
            let set = self.sets.entry(destination).or_default();
            let server = pool.at(index).server.address;
            set.used_ms = now_ms;

            if !set.servers.contains(&server) {
                set.servers.truncate(if replicates { SERVERS_MAX - 1 } else { 0 });
                set.servers.insert(0, server);
                set.changed_ms = now_ms;
            }
        }

        Some(index)
    }

    pub fn expire(&mut self, now_ms: u64) {
        if now_ms < self.next_expiry_scan_ms {
            return;
        }

        self.next_expiry_scan_ms = now_ms + MINUTE_MS;
        let mut surplus =
            (self.sets.len().saturating_sub(EVICTION_THRESHOLD) * 4 / 3).min(EVICTION_THRESHOLD / 2);
        self.sets.retain(|_, set| {
            let idle_ms = now_ms.saturating_sub(set.used_ms);
            let is_evicted = idle_ms >= if surplus > 0 { 6 * MINUTE_MS } else { LBLC_EXPIRY_MS };
            surplus = surplus.saturating_sub(is_evicted.into());
            !is_evicted
        });
    }
}

impl DestinationServers {
    fn server_indices(&self, pool: ServerPool<'_>) -> impl Iterator<Item = usize> {
        let index = move |server| (0..pool.list.len()).find(|index| pool.at(*index).server.address == server);
        self.servers.iter().copied().filter_map(index)
    }

    /// Removes the server with the highest load relative to its weight, or the first such server on a tie.
    fn shrink(&mut self, pool: ServerPool<'_>, now_ms: u64) {
        let cross = |a, b| u128::from(pool.overhead(a)) * u128::from(pool.at(b).server.weight);
        let with_weight = self.server_indices(pool).filter(|index| pool.at(*index).server.weight > 0);
        if let Some(most_loaded) = with_weight.min_by(|a, b| cross(*b, *a).cmp(&cross(*a, *b))) {
            self.servers.retain(|server| *server != pool.at(most_loaded).server.address);
            self.changed_ms = now_ms;
        }
    }
}

/// Whether the server at `index` has more active connections than its weight, while another server is less than half loaded. A server
/// is less than half loaded if its active connections are below half of its own weight.
fn should_shed_load(pool: ServerPool<'_>, index: usize) -> bool {
    pool.at(index).active > pool.weight(index)
        && pool.available().any(|other| u64::from(pool.at(other).active) * 2 < pool.weight(other).into())
}
