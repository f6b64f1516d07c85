//! The health verdict of a process, based on whether its requests make progress.
//!
//! A subsystem creates a [`Probe`] for each thread, device or connection that can stall. The probe records when the oldest unanswered
//! request was submitted. [`verdict`] reads all probes directly, so it works even while a subsystem is stuck. `plinth status`, the web
//! UI, the metrics, the resource monitors, the witness vote and the watchdog all read that verdict.

mod channel;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use base::lock;
pub use channel::ProbedChannel;

static PROBES: Mutex<Vec<Weak<ProbeInner>>> = Mutex::new(Vec::new());

/// What a failure affects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FailureScope {
    /// The whole node: it stops renewing its witness vote and feeding its watchdog.
    Node,
    /// One device (by its registry name) or one mount point. The monitors of the resources that use it fail.
    Device(String),
    /// Nothing is done automatically; the failure is only reported.
    Report,
}

/// What a probe watches.
#[derive(Clone, Debug)]
pub struct ProbeSubject {
    /// A noun phrase for messages, such as `the disk /dev/sdb of replica r0`. Also the label of its metrics.
    pub name: String,
    /// What a failure affects.
    pub scope: FailureScope,
    /// A request that has waited longer than this is a stall.
    pub stall_timeout: Duration,
    /// What the operator should do about a stall, with the command to type.
    pub remedy: String,
}

/// The storage that a probe's problems affect. Unlike [`FailureScope`], this value triggers no action. It only selects the problems
/// that `plinth explain` shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StorageId {
    /// A device, by its registry name or its path.
    Device(String),
    /// The backing store of a LUN.
    Lun {
        /// The target's name.
        target: String,
        /// The LUN's number in that target.
        lun: u64,
    },
}

#[derive(Debug, Default)]
struct ProbeState {
    /// Set by [`Probe::about`].
    storage: Vec<StorageId>,
    /// Set by [`Probe::set_oldest`].
    oldest: Option<Instant>,
    /// The submission time of each [`InFlight`] request, by request number.
    in_flight: BTreeMap<u64, Instant>,
    next_request: u64,
    failure: Option<String>,
}

#[derive(Debug)]
struct ProbeInner {
    subject: ProbeSubject,
    state: Mutex<ProbeState>,
}

/// The progress of one [`ProbeSubject`]. It is part of the verdict until its last clone is dropped.
///
/// Each call takes a mutex. On a data path, call [`Probe::set_oldest`] from a timer, not for each request.
#[derive(Clone, Debug)]
pub struct Probe(Arc<ProbeInner>);

impl Probe {
    /// Adds an idle, healthy subject to the verdict.
    pub fn new(subject: ProbeSubject) -> Probe {
        let inner = Arc::new(ProbeInner { subject, state: Mutex::default() });
        let mut probes = lock(&PROBES);

        // Pruning only when the list would grow keeps the cost per probe constant.
        if probes.len() == probes.capacity() {
            probes.retain(|probe| probe.strong_count() > 0);
        }

        probes.push(Arc::downgrade(&inner));
        Probe(inner)
    }

    /// Records that this probe's problems are about `storage`.
    #[must_use]
    pub fn about(self, storage: StorageId) -> Probe {
        lock(&self.0.state).storage.push(storage);
        self
    }

    /// Records when the oldest unanswered request was submitted. `None` means that there is no such request. A thread can also have
    /// its own loop monitored for stalls, by passing the current time in each iteration.
    pub fn set_oldest(&self, submitted: Option<Instant>) {
        lock(&self.0.state).oldest = submitted;
    }

    /// Counts one request as unanswered until the returned guard is dropped.
    pub fn track_request(&self) -> InFlight {
        let mut state = lock(&self.0.state);
        let number = state.next_request;
        state.next_request += 1;
        state.in_flight.insert(number, Instant::now());

        InFlight { probe: self.clone(), number }
    }

    /// Sets or clears a failure other than a stall, such as a device that was replaced while it was open. The text is printed
    /// after the subject's name, and should end with the command that repairs the failure.
    pub fn set_failure(&self, failure: Option<String>) {
        lock(&self.0.state).failure = failure;
    }

    /// The subject's state at `now`.
    pub fn read(&self, now: Instant) -> ProbeReading {
        let state = lock(&self.0.state);
        let oldest = state.oldest.into_iter().chain(state.in_flight.values().next().copied()).min();
        ProbeReading {
            subject: self.0.subject.clone(),
            oldest_request: oldest.map(|submitted| now.saturating_duration_since(submitted)),
            failure: state.failure.clone(),
            storage: state.storage.clone(),
        }
    }
}

/// An unanswered request; see [`Probe::track_request`].
#[derive(Debug)]
#[must_use = "the request counts as answered when this is dropped"]
pub struct InFlight {
    probe: Probe,
    number: u64,
}

impl Drop for InFlight {
    fn drop(&mut self) {
        lock(&self.probe.0.state).in_flight.remove(&self.number);
    }
}

/// The state of one subject at one moment.
#[derive(Clone, Debug)]
pub struct ProbeReading {
    /// The subject that was read.
    pub subject: ProbeSubject,
    /// How long its oldest unanswered request has waited.
    pub oldest_request: Option<Duration>,
    /// See [`Probe::set_failure`].
    pub failure: Option<String>,
    /// See [`Probe::about`].
    pub storage: Vec<StorageId>,
}

impl ProbeReading {
    /// Whether the subject has neither failed nor stalled.
    pub fn is_healthy(&self) -> bool {
        self.failure.is_none() && self.oldest_request.is_none_or(|age| age <= self.subject.stall_timeout)
    }
}

impl fmt::Display for ProbeReading {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ProbeSubject { name, remedy, .. } = &self.subject;
        match (&self.failure, self.oldest_request) {
            (Some(failure), _) => write!(f, "{name}: {failure}"),
            (None, Some(age)) if !self.is_healthy() => {
                write!(f, "{name} has not answered for {} s: {remedy}", age.as_secs())
            }
            (None, _) => write!(f, "{name} is healthy"),
        }
    }
}

/// The readings of all probes of the process.
#[derive(Clone, Debug, Default)]
pub struct Verdict {
    /// The readings, in the order in which the probes were created.
    pub readings: Vec<ProbeReading>,
}

impl Verdict {
    /// Every subject that has failed or stalled.
    pub fn problems(&self) -> impl Iterator<Item = &ProbeReading> {
        self.readings.iter().filter(|reading| !reading.is_healthy())
    }

    /// Returns a problem, if there is one, that must stop the node from renewing its witness vote and feeding its watchdog.
    pub fn node_problem(&self) -> Option<&ProbeReading> {
        self.problems().find(|reading| reading.subject.scope == FailureScope::Node)
    }

    /// Returns a problem that must fail the monitor of each resource on `device`, if there is one.
    pub fn device_problem(&self, device: &str) -> Option<&ProbeReading> {
        self.problems()
            .find(|reading| matches!(&reading.subject.scope, FailureScope::Device(name) if name == device))
    }
}

/// Reads all probes.
pub fn verdict() -> Verdict {
    verdict_at(Instant::now())
}

fn verdict_at(now: Instant) -> Verdict {
    let probes: Vec<Probe> = lock(&PROBES).iter().filter_map(Weak::upgrade).map(Probe).collect();
    Verdict { readings: probes.iter().map(|probe| probe.read(now)).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(3600);

    fn probe(device: &str) -> Probe {
        let name = format!("the disk {device}");
        let scope = FailureScope::Device(device.into());
        Probe::new(ProbeSubject { name, scope, stall_timeout: TIMEOUT, remedy: "replace it".into() })
    }

    #[test]
    fn oldest_request_stalls_its_device_until_it_is_answered() {
        let stalling = probe("a");
        let _idle = probe("b");
        let first = stalling.track_request();
        let second = stalling.track_request();

        assert!(verdict().device_problem("a").is_none());
        let later = Instant::now() + 2 * TIMEOUT;
        drop(second);

        let problem = verdict_at(later).device_problem("a").map(ProbeReading::to_string);
        assert!(problem.is_some_and(|text| text.starts_with("the disk a has not answered for 72")));
        assert!(verdict_at(later).device_problem("b").is_none());
        assert!(verdict_at(later).node_problem().is_none());

        drop(first);
        assert!(verdict_at(later).device_problem("a").is_none());
    }

    #[test]
    fn failure_is_reported_until_the_probe_is_dropped() {
        let failed = probe("c");
        failed.set_failure(Some("it was replaced".into()));

        let problem = verdict().device_problem("c").map(ProbeReading::to_string);
        assert_eq!(problem.as_deref(), Some("the disk c: it was replaced"));

        drop(failed);
        assert!(verdict().device_problem("c").is_none());
    }
}
