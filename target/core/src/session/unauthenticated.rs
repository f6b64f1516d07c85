//! Unauthenticated connections: those that have not finished their login, or belong to a discovery session.
//!
//! These connections share one limit, and are counted by source address. At the limit, a new connection evicts a connection of the
//! address that has the most connections. One host therefore cannot lock out others, however many connections it opens.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use base::Mono;

use crate::session::ConnId;

/// The age at which an unauthenticated connection can be evicted even if the new connection's origin has just as many connections. A
/// normal login takes only milliseconds.
const EVICTION_AGE: Duration = Duration::from_secs(2);

/// A peer's origin: its IPv4 address, or the /64 network of its IPv6 address. The network is used because a host can have any number
/// of IPv6 addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct PeerOrigin(u128);

impl PeerOrigin {
    pub fn of(ip: IpAddr) -> PeerOrigin {
        match ip.to_canonical() {
            IpAddr::V4(ip) => PeerOrigin(u128::from(ip.to_bits())),
            IpAddr::V6(ip) => PeerOrigin(ip.to_bits() >> 64 | 1 << 127),
        }
    }
}

/// Identifies an unauthenticated connection by its origin and arrival number.
pub(crate) type UnauthenticatedKey = (PeerOrigin, u64);

/// The unauthenticated connections, by origin.
#[derive(Default)]
pub(crate) struct UnauthenticatedConns {
    by_origin: BTreeMap<PeerOrigin, BTreeMap<u64, (ConnId, Mono)>>,
    count: usize,
    arrivals: u64,
}

impl UnauthenticatedConns {
    pub fn len(&self) -> usize {
        self.count
    }

    pub fn add(&mut self, origin: PeerOrigin, id: ConnId, now: Mono) -> UnauthenticatedKey {
        self.arrivals += 1;
        self.by_origin.entry(origin).or_default().insert(self.arrivals, (id, now));
        self.count += 1;
        (origin, self.arrivals)
    }

    /// Stops counting a connection, because it has logged in or ended.
    pub fn untrack(&mut self, key: &mut Option<UnauthenticatedKey>) {
        if let Some(key) = key.take() {
            self.remove(key);
        }
    }

    fn remove(&mut self, (origin, number): UnauthenticatedKey) {
        let Some(conns) = self.by_origin.get_mut(&origin) else { return };
        self.count -= usize::from(conns.remove(&number).is_some());

        if conns.is_empty() {
            self.by_origin.remove(&origin);
        }
    }

    /// The connection to evict for a new one from `origin`, if any.
    pub fn eviction_candidate(&self, origin: PeerOrigin, now: Mono) -> Option<ConnId> {
        let origin_count = self.by_origin.get(&origin).map_or(0, BTreeMap::len);

        // If several origins have the most connections, pick the origin with the oldest connection.
        let most = self
            .by_origin
            .values()
            .max_by_key(|conns| (conns.len(), std::cmp::Reverse(conns.keys().next())))?;
        if most.len() > origin_count + 1 {
            return most.values().next().map(|(id, _)| *id);
        }

        let oldest =
            self.by_origin.values().filter_map(BTreeMap::first_key_value).min_by_key(|(number, _)| **number);
        oldest.filter(|(_, (_, since))| now.since(*since) >= EVICTION_AGE).map(|(_, (id, _))| *id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from(ip: &str) -> PeerOrigin {
        PeerOrigin::of(ip.parse().unwrap())
    }

    fn at(ms: u64) -> Mono {
        Mono::from_nanos(ms * 1_000_000)
    }

    #[test]
    fn oldest_connection_of_origin_with_most_connections_is_evicted() {
        let mut s = UnauthenticatedConns::default();
        let keys: Vec<UnauthenticatedKey> =
            (0..5).map(|n| s.add(from("10.0.0.1"), ConnId(n), at(n))).collect();
        s.add(from("10.0.0.2"), ConnId(7), at(0));
        assert_eq!(s.eviction_candidate(from("10.0.0.3"), at(5)), Some(ConnId(0)));
        assert_eq!(s.eviction_candidate(from("10.0.0.2"), at(5)), Some(ConnId(0)));
        assert_eq!(
            s.eviction_candidate(from("10.0.0.1"), at(5)),
            None,
            "this origin already has the most connections"
        );

        s.remove(keys[0]);
        s.remove(keys[0]);
        assert_eq!((s.len(), s.eviction_candidate(from("::ffff:10.0.0.3"), at(5))), (5, Some(ConnId(1))));
    }

    #[test]
    fn only_stale_connections_are_evicted_when_origins_are_tied() {
        let mut s = UnauthenticatedConns::default();
        for n in 0..3 {
            s.add(from(&format!("10.0.0.{n}")), ConnId(n), at(n));
        }

        assert_eq!(s.eviction_candidate(from("10.0.0.9"), at(1000)), None);
        assert_eq!(s.eviction_candidate(from("10.0.0.9"), at(2000)), Some(ConnId(0)));
        assert_eq!(UnauthenticatedConns::default().eviction_candidate(from("10.0.0.9"), at(0)), None);
    }

    #[test]
    fn ipv6_subnet_counts_as_one_origin() {
        assert_eq!(from("2001:db8::1"), from("2001:db8::ffff:2"));
        assert_ne!(from("2001:db8::1"), from("2001:db8:0:1::1"));
        assert_ne!(from("::1"), from("0.0.0.1"));
    }
}
