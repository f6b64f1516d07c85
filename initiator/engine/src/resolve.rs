//! Resolves host names on separate threads, because the system's resolver may take half a minute.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use runtime::task;

/// The maximum number of concurrent lookups. Further lookups fail immediately, and are retried with the next connection attempt.
const LOOKUPS_MAX: usize = 32;
/// The maximum number of addresses tried for one name.
const ADDRESSES_MAX: usize = 8;

static LOOKUPS: AtomicUsize = AtomicUsize::new(0);

/// The reason why a lookup returned no address.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LookupError {
    /// Too many lookups are in progress, so the resolver was not asked.
    #[error("too many concurrent host name lookups (limit {LOOKUPS_MAX})")]
    Busy,
    /// The resolver returned an error.
    #[error("cannot resolve host name {host}: {source}")]
    Resolver { host: String, source: io::Error },
    /// The name exists, but has no address.
    #[error("host name {0} has no address")]
    NoAddress(String),
    /// The resolver timed out.
    #[error("cannot resolve host name {host}: timed out after {} seconds", limit.as_secs())]
    TimedOut { host: String, limit: Duration },
}

type LookupResult = Result<Vec<SocketAddr>, LookupError>;

/// Counts as one lookup in progress until it is dropped.
struct LookupPermit;

impl LookupPermit {
    fn try_acquire() -> Option<LookupPermit> {
        let increment = |n| (n < LOOKUPS_MAX).then_some(n + 1);
        LOOKUPS.fetch_update(Ordering::AcqRel, Ordering::Acquire, increment).ok().map(|_| LookupPermit)
    }
}

impl Drop for LookupPermit {
    fn drop(&mut self) {
        LOOKUPS.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Resolves `host`, and passes at least one address or an error to `on_result`.
pub(crate) fn resolve_async(host: String, port: u16, on_result: impl FnOnce(LookupResult) + Send + 'static) {
    let Some(permit) = LookupPermit::try_acquire() else {
        on_result(Err(LookupError::Busy));
        return;
    };

    let body = move || {
        let found = (host.as_str(), port).to_socket_addrs();
        drop(permit);
        on_result(match found.map(|all| all.take(ADDRESSES_MAX).collect::<Vec<_>>()) {
            Ok(addresses) if addresses.is_empty() => Err(LookupError::NoAddress(host)),
            Ok(all) => Ok(all),
            Err(source) => Err(LookupError::Resolver { host, source }),
        });
    };

    // If the thread cannot start, `on_result` is dropped, which a waiting caller sees as a disconnected channel.
    if let Err(e) = task::detach("host-lookup", body) {
        tracing::error!(error = %e, "cannot start a thread for the host name lookup");
    }
}

/// Resolves `host` synchronously, waiting at most `limit`.
pub(crate) fn resolve_with_timeout(host: &str, port: u16, limit: Duration) -> LookupResult {
    let (result_tx, result_rx) = sync_channel(1);
    resolve_async(host.to_owned(), port, move |found| drop(result_tx.send(found)));
    result_rx
        .recv_timeout(limit)
        .unwrap_or_else(|_| Err(LookupError::TimedOut { host: host.to_owned(), limit }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookup_returns_addresses_or_a_descriptive_error() {
        let limit = Duration::from_secs(60);
        let found = resolve_with_timeout("localhost", 3260, limit).unwrap();
        assert!(found.iter().all(|a| a.ip().is_loopback() && a.port() == 3260), "{found:?}");

        let error = resolve_with_timeout("no-such-host.invalid", 3260, limit).unwrap_err();
        assert!(error.to_string().contains("no-such-host.invalid"), "{error}");

        let all: Vec<LookupPermit> = std::iter::from_fn(LookupPermit::try_acquire).collect();
        let refused = resolve_with_timeout("localhost", 3260, limit);
        assert!(
            matches!(refused, Err(LookupError::Busy)),
            "got {refused:?} with {} other lookups in progress",
            all.len()
        );
    }
}
