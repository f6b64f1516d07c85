//! Finds out whether a pool's disks hang, without waiting for them or for the pool's thread.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use base::lock;
use pool_catalog::api::PoolDetails;
use runtime::health::{FailureScope, Probe, ProbeReading, ProbeSubject, StorageId, Verdict};

/// The same as for the disk of a replica.
const DISK_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Estimates the age of a disk's oldest request, without a clock or a lock on the data path. Requests are counted in one of two
/// generations, and a new generation starts whenever the older one has drained.
#[derive(Debug, Default)]
pub(crate) struct RequestAges {
    in_flight: [AtomicU64; 2],
    current: AtomicUsize,
    /// When the current generation started. All requests of the other one are older.
    started: Mutex<Option<Instant>>,
    probe: OnceLock<Probe>,
}

impl RequestAges {
    /// Counts a request, and returns its generation.
    pub fn begin(&self) -> usize {
        let generation = self.current.load(Relaxed) % 2;
        self.in_flight[generation].fetch_add(1, Relaxed);
        generation
    }

    pub fn end(&self, generation: usize) {
        self.in_flight[generation % 2].fetch_sub(1, Relaxed);
    }

    /// Returns a time before which a request in flight was submitted, if there is such a request.
    fn oldest(&self, now: Instant) -> Option<Instant> {
        let mut started = lock(&self.started);
        let older = (self.current.load(Relaxed) + 1) % 2;
        if self.in_flight[older].load(Relaxed) > 0 {
            return *started;
        }

        self.current.store(older, Relaxed);
        *started = Some(now);
        None
    }

    /// Updates the health verdict. Call it regularly.
    pub fn report(&self, pool: &str, path: &str) {
        let probe = self.probe.get_or_init(|| {
            let subject = ProbeSubject {
                name: format!("the disk {path} of pool {pool}"),
                scope: FailureScope::Report,
                stall_timeout: DISK_STALL_TIMEOUT,
                remedy: "check the disk and its connection in `dmesg`".into(),
            };
            Probe::new(subject).about(StorageId::Device(path.to_owned()))
        });

        probe.set_oldest(self.oldest(Instant::now()));
    }
}

/// Describes a stall of the pool's disks, or of its volumes, which also wait for the peer's disks. The text has no age, so that it
/// causes only one alert.
pub(crate) fn problem(verdict: &Verdict, target: &str, details: &PoolDetails) -> Option<String> {
    let is_disk = |name: &String| details.disks.iter().any(|disk| disk.device == *name);
    let is_about_pool = |reading: &&ProbeReading| {
        matches!(&reading.subject.scope, FailureScope::Device(name) if is_disk(name))
            || reading.storage.iter().any(|storage| match storage {
                StorageId::Device(name) => is_disk(name),
                StorageId::Lun { target: name, .. } => name == target,
            })
    };

    let stall = verdict.problems().filter(|reading| reading.failure.is_none()).find(is_about_pool)?;
    Some(format!("{} does not complete requests; {}", stall.subject.name, stall.subject.remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_hung_request_is_found_among_those_that_complete() {
        let ages = RequestAges::default();
        let at = |seconds| Instant::now() + Duration::from_secs(seconds);
        let hung = ages.begin();
        let first_check = at(1);
        assert_eq!(ages.oldest(first_check), None);

        for seconds in 2..5 {
            ages.end(ages.begin());
            assert_eq!(ages.oldest(at(seconds)), Some(first_check));
        }

        ages.end(hung);
        assert_eq!([5, 6].map(|seconds| ages.oldest(at(seconds))), [None, None]);
    }

    #[test]
    fn busy_disk_has_no_old_request() {
        let ages = RequestAges::default();
        let mut previous = ages.begin();
        assert_eq!(ages.oldest(Instant::now()), None);

        for _ in 0..4 {
            ages.end(std::mem::replace(&mut previous, ages.begin()));
            assert_eq!(ages.oldest(Instant::now()), None);
        }
    }
}
