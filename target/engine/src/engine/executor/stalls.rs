//! Reports requests that a device does not complete, and fenced devices, to the health verdict.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use base::{Mono, shell_command};
use block::{IoError, IoErrorKind};
use runtime::health::Probe;
use target_config::backend::LunHandle;

use crate::engine::units::BackedUnit;

/// How often a worker with tasks checks for stalled ones.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The LUNs on which one worker has a long-running request.
#[derive(Default)]
pub(super) struct Stalls {
    checked: Mono,
    probes: HashMap<LunHandle, Probe>,
    /// The LUNs whose channel on this worker is fenced. Such a channel stays fenced after its storage has returned.
    fenced: HashMap<LunHandle, Probe>,
}

impl Stalls {
    /// Records the result of a write to `unit`. A fenced device is not reported for service targets and clustered LUNs, because the
    /// cluster recovers them.
    #[inline]
    pub fn record_write_result(&mut self, unit: &BackedUnit, result: Result<(), IoError>) {
        if result.is_err_and(|error| error.kind == IoErrorKind::Fenced)
            && !unit.is_service
            && !unit.lu.is_clustered()
        {
            self.fenced.entry(unit.handle).or_insert_with(|| unit.probe()).set_failure(Some(format!(
                "it is fenced and refuses writes; once its storage works, export it again (`{}` if it is in targets.conf)", shell_command!("tgt-admin --update {} --force", unit.target))));
        } else if !self.fenced.is_empty() {
            self.fenced.remove(&unit.handle);
        }
    }

    /// Forgets that the LUN's channel was fenced.
    pub fn channel_closed(&mut self, unit: LunHandle) {
        self.fenced.remove(&unit);
    }

    /// When [`Stalls::check`] is next due. An idle worker has no deadline.
    pub fn deadline(&self, has_tasks: bool) -> Mono {
        if has_tasks || !self.probes.is_empty() { self.checked + CHECK_INTERVAL } else { Mono::NEVER }
    }

    /// Updates the probes from the requests in flight, each with the time of its submission.
    pub fn check<'a>(&mut self, now: Mono, requests: impl Iterator<Item = (&'a BackedUnit, Mono)>) {
        let mut oldest = HashMap::<LunHandle, (&BackedUnit, Duration)>::new();
        for (unit, submitted) in requests {
            let age = now.since(submitted);
            if age >= CHECK_INTERVAL {
                let oldest_entry = oldest.entry(unit.handle).or_insert((unit, age));
                oldest_entry.1 = oldest_entry.1.max(age);
            }
        }

        self.checked = now;
        self.probes.retain(|handle, _| oldest.contains_key(handle));

        for (handle, (unit, age)) in oldest {
            let probe = self.probes.entry(handle).or_insert_with(|| unit.probe());
            probe.set_oldest(Instant::now().checked_sub(age));
        }
    }
}
