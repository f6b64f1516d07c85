//! The event log for listeners: the most recent events, in order and numbered.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use replicator_api::{EventBatch, EventLine};

/// How many events are retained for slow readers.
const EVENTS_MAX: usize = 4096;

#[derive(Debug, Default)]
struct RetainedEvents {
    events: VecDeque<EventLine>,
    /// The number of the first retained event.
    first: u64,
    is_closed: bool,
}

/// A bounded log of events that readers can wait on.
#[derive(Debug, Default)]
pub struct EventLog {
    retained: Mutex<RetainedEvents>,
    changed: Condvar,
}

/// Microseconds since 1970.
pub(crate) fn unix_us() -> u64 {
    let now = reactor::clock::unix_time();
    u64::try_from(now.as_micros()).unwrap_or(u64::MAX)
}

impl EventLog {
    /// Creates a log whose event numbers start above those of the previous process, so that listeners notice the restart.
    pub fn new() -> EventLog {
        let retained = RetainedEvents { first: unix_us(), ..RetainedEvents::default() };
        EventLog { retained: Mutex::new(retained), changed: Condvar::new() }
    }

    fn lock_retained(&self) -> MutexGuard<'_, RetainedEvents> {
        base::lock(&self.retained)
    }

    pub(crate) fn append(&self, events: Vec<EventLine>) {
        if events.is_empty() {
            return;
        }

        let mut retained = self.lock_retained();
        retained.events.extend(events);

        while retained.events.len() > EVENTS_MAX {
            retained.events.pop_front();
            retained.first += 1;
        }

        drop(retained);
        self.changed.notify_all();
    }

    /// Closes the log and wakes all readers.
    pub(crate) fn close(&self) {
        self.lock_retained().is_closed = true;
        self.changed.notify_all();
    }

    /// The number that the next event gets.
    pub fn next(&self) -> u64 {
        let retained = self.lock_retained();
        retained.first + retained.events.len() as u64
    }

    /// Returns the events from number `next` on. If there are none, waits for at most `timeout`.
    pub fn read(&self, next: u64, timeout: Duration) -> EventBatch {
        let is_idle = |retained: &mut RetainedEvents| {
            !retained.is_closed && retained.first + retained.events.len() as u64 <= next
        };
        let waited = self.changed.wait_timeout_while(self.lock_retained(), timeout, is_idle);
        let (retained, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let end = retained.first + retained.events.len() as u64;

        // A number from an earlier process may be beyond the end.
        if next < retained.first || next > end {
            return EventBatch { next: end, is_reset: true, events: Vec::new() };
        }

        let seen = usize::try_from(next - retained.first).unwrap_or(usize::MAX);
        EventBatch {
            next: end,
            is_reset: false,
            events: retained.events.iter().skip(seen).cloned().collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(text: &str) -> EventLine {
        EventLine { at_us: 0, resource: "r".into(), text: text.into(), statistics: String::new() }
    }

    fn texts(batch: &EventBatch) -> Vec<&str> {
        batch.events.iter().map(|event| event.text.as_str()).collect()
    }

    #[test]
    fn each_reader_receives_every_event_once() {
        let log = EventLog::default();
        log.append(vec![event("a"), event("b")]);

        let first = log.read(0, Duration::ZERO);
        assert_eq!((texts(&first), first.next), (vec!["a", "b"], 2));

        std::thread::scope(|scope| {
            let reader = scope.spawn(|| log.read(2, Duration::from_secs(60)));
            log.append(vec![event("c")]);
            assert_eq!(texts(&reader.join().unwrap()), ["c"]);
        });
        assert_eq!(texts(&log.read(1, Duration::ZERO)), ["b", "c"]);
    }

    #[test]
    fn slow_reader_is_told_to_resynchronize() {
        let log = EventLog::default();
        log.append((0..=EVENTS_MAX).map(|n| event(&n.to_string())).collect());

        let batch = log.read(0, Duration::ZERO);
        assert!(batch.is_reset && batch.events.is_empty() && batch.next == EVENTS_MAX as u64 + 1);
        assert!(log.read(batch.next + 7, Duration::ZERO).is_reset);
        assert_eq!(log.read(1, Duration::ZERO).events.len(), EVENTS_MAX);
    }

    #[test]
    fn read_does_not_block_after_shutdown() {
        let log = EventLog::default();
        log.close();
        assert_eq!(log.read(0, Duration::from_secs(60)), EventBatch::default());
    }
}
