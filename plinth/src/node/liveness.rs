//! The daemon's own health reporting: a status request that cannot hang, and the health metrics.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::lock;
use prometheus_client::encoding::DescriptorEncoder;
use runtime::{health, task};

use super::metrics::gauge;

/// The maximum number of status requests that may be waiting for a stuck subsystem.
const COLLECTORS_MAX: usize = 16;

/// Runs status requests with a timeout, because any subsystem may be stuck.
#[derive(Default)]
pub struct StatusCollectors {
    /// Each running request holds a clone, so the reference count tracks their number.
    running: Arc<()>,
    /// The step in which the last request timed out. Empty if that request did not time out.
    timed_out_step: Mutex<&'static str>,
}

impl StatusCollectors {
    /// Whether the last request timed out.
    pub fn has_timed_out(&self) -> bool {
        !lock(&self.timed_out_step).is_empty()
    }

    /// Returns the result of `collect`, or the name of the step that timed out. `collect` passes the name of each step to its
    /// callback.
    pub fn run<T: Send + 'static>(
        &self,
        timeout: Duration,
        collect: impl FnOnce(&dyn Fn(&'static str)) -> T + Send + 'static,
    ) -> Result<T, &'static str> {
        if Arc::strong_count(&self.running) > COLLECTORS_MAX && self.has_timed_out() {
            return Err(*lock(&self.timed_out_step));
        }

        let running = Arc::clone(&self.running);
        let step = Arc::new(Mutex::new("status"));
        let (send, receive) = sync_channel(1);
        let current_step = Arc::clone(&step);

        let body = move || {
            let result = collect(&|name| *lock(&current_step) = name);
            drop(running);
            // The requester may have timed out.
            drop(send.send(result));
        };

        if let Err(error) = task::detach("status", body) {
            tracing::error!(%error, "cannot start the status thread");
        }

        let result = receive.recv_timeout(timeout).map_err(|_| *lock(&step));
        *lock(&self.timed_out_step) = result.as_ref().err().copied().unwrap_or_default();
        result
    }
}

/// Writes the health verdict and the running tasks as metrics.
pub fn metrics(encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    // Several threads may each have a probe for one subject.
    let mut subjects = BTreeMap::<String, (bool, Duration)>::new();
    for reading in health::verdict().readings {
        let is_healthy = reading.is_healthy();
        let oldest = reading.oldest_request.unwrap_or_default();
        let entry = subjects.entry(reading.subject.name).or_insert((true, Duration::ZERO));
        *entry = (entry.0 && is_healthy, entry.1.max(oldest));
    }

    let rows = || subjects.iter().map(|(name, state)| (vec![("subject", name.clone())], state));
    let healthy = rows().map(|(labels, state)| (labels, i64::from(state.0)));
    gauge(
        encoder,
        "healthy",
        "Health of a thread, device or connection: 0 if it has failed or stalled",
        healthy,
    )?;

    let ages = rows().map(|(labels, state)| (labels, state.1.as_secs_f64()));
    gauge(encoder, "oldest_request_seconds", "Age of the subject's oldest outstanding request", ages)?;

    let tasks = task::running().into_iter().map(|(name, count)| (vec![("name", name)], count as i64));
    gauge(encoder, "tasks", "Number of running control-plane threads", tasks)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scrape() -> String {
        let mut registry = prometheus_client::registry::Registry::default();
        let mut text = String::new();
        registry.register_collector(crate::node::metrics::fn_collector(|mut encoder| metrics(&mut encoder)));
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        text
    }

    #[test]
    fn subject_label_is_escaped_once() {
        let name = "a\"b\\c\nd".into();
        let scope = health::FailureScope::Report;
        let _probe = health::Probe::new(health::ProbeSubject {
            name,
            scope,
            stall_timeout: Duration::MAX,
            remedy: String::new(),
        });

        let text = scrape();
        assert!(text.contains(r#"healthy{subject="a\"b\\c\nd"} 1"#), "{text}");
    }

    #[test]
    fn running_tasks_are_counted_by_name() {
        let start = || {
            task::Worker::start("test-gauge", |signal| while !signal.wait(Duration::from_secs(2)) {}).unwrap()
        };
        let _workers = [start(), start()];
        let text = scrape();
        assert!(text.contains(r#"tasks{name="test-gauge"} 2"#), "{text}");
    }

    #[test]
    fn stuck_subsystem_is_named_and_takes_a_bounded_number_of_threads() {
        let collectors = StatusCollectors::default();
        let gate = Arc::new(Mutex::new(()));
        let collect = |timeout| {
            let gate = Arc::clone(&gate);
            collectors.run(timeout, move |step| {
                step("target");
                drop(lock(&gate));
            })
        };

        let closed = lock(&gate);
        while collect(Duration::from_millis(200)).unwrap_err() != "target" {
            assert!(Arc::strong_count(&collectors.running) <= COLLECTORS_MAX);
        }

        for _ in 0..2 * COLLECTORS_MAX {
            assert!(collect(Duration::ZERO).is_err());
        }

        assert_eq!(Arc::strong_count(&collectors.running), 1 + COLLECTORS_MAX);
        drop(closed);

        while Arc::strong_count(&collectors.running) > 1 {
            std::thread::yield_now();
        }

        assert_eq!(collect(Duration::from_secs(600)), Ok(()));
    }
}
