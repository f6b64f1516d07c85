//! Resolves host names. The system resolver may be slow or hang, so each name is resolved on its own thread, and the previous
//! result is used until a new one arrives.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Condvar, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use runtime::task;

/// The maximum number of cached names, which is more than cluster.conf can contain.
const NAMES_MAX: usize = 1024;

/// Why a name did not resolve.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ResolveError {
    /// The resolver did not reply within this time.
    #[error("name resolution timed out after {} s", .0.as_secs_f32())]
    TimedOut(Duration),
    /// The resolver returned an empty list.
    #[error("the name has no address")]
    NoAddress,
    /// The resolver failed.
    #[error(transparent)]
    Lookup(Arc<io::Error>),
    /// The lookup's thread could not be started.
    #[error("cannot start a thread for name resolution: {0}")]
    Thread(Arc<io::Error>),
}

/// The cache entry for a name.
#[derive(Clone, Debug, Default)]
struct ResolverEntry {
    /// The unique number of the lookup that is in flight, if any.
    lookup_in_flight: Option<u64>,
    /// The most recent addresses, with port 0.
    addresses: Vec<SocketAddr>,
    /// Why the last lookup returned no address.
    error: Option<ResolveError>,
}

type LookupFn = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// A resolver with a cache and timeouts.
pub(crate) struct CachingResolver {
    lookup_fn: Arc<LookupFn>,
    /// The entries by name, and the number of the most recent lookup.
    cache: Mutex<(BTreeMap<String, ResolverEntry>, u64)>,
    lookup_done: Condvar,
}

/// The instance that uses the system resolver.
static SYSTEM_RESOLVER: LazyLock<Arc<CachingResolver>> =
    LazyLock::new(|| CachingResolver::new(|name| Ok((name, 0).to_socket_addrs()?.collect())));

/// Resolves a name, waiting at most `timeout`. IPv4 addresses come before IPv6, and loopback addresses come last.
pub fn find(name: &str, port: u16, timeout: Duration) -> Result<Vec<SocketAddr>, ResolveError> {
    let mut addresses = SYSTEM_RESOLVER.find(name, timeout)?;
    for address in addresses.iter_mut() {
        address.set_port(port);
    }

    Ok(addresses)
}

/// Starts concurrent lookups of all these names, so that the following calls to [`find`] do not wait one after another.
pub(crate) fn prefetch<'a>(names: impl Iterator<Item = &'a String>) {
    for name in names.filter(|name| name.parse::<IpAddr>().is_err()) {
        // Any error recurs when the result is needed.
        let _ = SYSTEM_RESOLVER.start_lookup(name);
    }
}

impl CachingResolver {
    fn new(
        lookup: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> Arc<CachingResolver> {
        Arc::new(CachingResolver {
            lookup_fn: Arc::new(lookup),
            cache: Mutex::default(),
            lookup_done: Condvar::new(),
        })
    }

    fn lock_cache(&self) -> MutexGuard<'_, (BTreeMap<String, ResolverEntry>, u64)> {
        base::lock(&self.cache)
    }

    fn find(self: &Arc<Self>, name: &str, timeout: Duration) -> Result<Vec<SocketAddr>, ResolveError> {
        if let Ok(address) = name.parse::<IpAddr>() {
            return Ok(vec![(address, 0).into()]);
        }

        let deadline = Instant::now() + timeout;
        let lookup_id = self.start_lookup(name)?;
        let mut cache = self.lock_cache();

        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let entry = cache.0.get(name).cloned().unwrap_or_default();
            let is_pending = entry.lookup_in_flight == Some(lookup_id);
            if is_pending && !remaining.is_zero() {
                cache =
                    self.lookup_done.wait_timeout(cache, remaining).unwrap_or_else(PoisonError::into_inner).0;
                continue;
            }

            let error = if is_pending { Some(ResolveError::TimedOut(timeout)) } else { entry.error };
            return match error {
                Some(error) if entry.addresses.is_empty() => Err(error),
                _ => Ok(entry.addresses),
            };
        }
    }

    /// Starts a lookup unless one is in flight, and returns its number.
    fn start_lookup(self: &Arc<Self>, name: &str) -> Result<u64, ResolveError> {
        let mut cache = self.lock_cache();
        if let Some(lookup_id) = cache.0.get(name).and_then(|entry| entry.lookup_in_flight) {
            return Ok(lookup_id);
        }

        if cache.0.len() >= NAMES_MAX && !cache.0.contains_key(name) {
            cache.0.retain(|_, entry| entry.lookup_in_flight.is_some());
        }

        cache.1 += 1;
        let lookup_id = cache.1;
        let resolver = Arc::clone(self);
        let host = name.to_owned();
        let body = move || resolver.store_result(&host, (resolver.lookup_fn)(&host));
        let thread = task::detach("name", body);

        thread.map_err(|e| ResolveError::Thread(Arc::new(e)))?;
        cache.0.entry(name.to_owned()).or_default().lookup_in_flight = Some(lookup_id);
        Ok(lookup_id)
    }

    fn store_result(&self, name: &str, result: io::Result<Vec<SocketAddr>>) {
        let mut cache = self.lock_cache();
        let entry = cache.0.entry(name.to_owned()).or_default();
        entry.lookup_in_flight = None;

        entry.error = match result {
            Ok(found) if found.is_empty() => Some(ResolveError::NoAddress),
            Ok(mut found) => {
                found.sort_by_key(|a| (a.ip().is_loopback(), a.is_ipv6()));
                found.dedup();
                entry.addresses = found;
                None
            }
            Err(e) => Some(ResolveError::Lookup(Arc::new(e))),
        };

        self.lookup_done.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use super::*;

    const SHORT: Duration = Duration::from_millis(10);

    #[test]
    fn resolver_times_out_and_keeps_cached_addresses() {
        let (result_tx, result_rx) = sync_channel::<io::Result<Vec<SocketAddr>>>(1);
        let result_rx = Mutex::new(result_rx);
        let resolver = CachingResolver::new(move |name| match name {
            "web1" => result_rx.lock().unwrap().recv().unwrap(),
            _ => Err(io::Error::other("no such name")),
        });
        let addresses = |all: [&str; 3]| all.map(|text| (text.parse::<IpAddr>().unwrap(), 0).into()).to_vec();
        assert_eq!(resolver.find("10.0.0.1", Duration::ZERO).unwrap().len(), 1);
        assert_eq!(resolver.find("web2", Duration::from_secs(60)).unwrap_err().to_string(), "no such name");
        let error = resolver.find("web1", SHORT).unwrap_err().to_string();
        assert!(error.contains("name resolution timed out"), "{error}");
        let lookup_count = resolver.lock_cache().1;
        assert!(resolver.find("web1", SHORT).is_err());
        assert_eq!(resolver.lock_cache().1, lookup_count, "only one lookup may be in flight");

        result_tx.send(Ok(addresses(["127.0.1.1", "fe80::1", "10.0.0.1"]))).unwrap();
        let found = addresses(["10.0.0.1", "fe80::1", "127.0.1.1"]);
        while resolver.find("web1", SHORT).is_err() {}
        assert_eq!(
            resolver.find("web1", SHORT).unwrap(),
            found,
            "the cached addresses are used while a lookup hangs"
        );
        result_tx.send(Err(io::Error::other("no such name"))).unwrap();
        while resolver.lock_cache().0["web1"].error.is_none() {
            std::thread::sleep(SHORT);
        }
        assert_eq!(
            resolver.find("web1", SHORT).unwrap(),
            found,
            "the cached addresses are used after a lookup fails"
        );
    }
}
