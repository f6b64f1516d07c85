//! The event log for listeners: the most recent events, in order and numbered.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::api::{EventBatch, EventLine};

/// How many events are retained for slow readers.
const EVENTS_MAX: usize = 4096;

#[derive(Debug, Default)]
struct RetainedEvents {
    events: VecDeque<EventLine>,
    /// The number of the first retained event.
    first: u64,
    is_over: bool,
}

/// A bounded log of events that readers can wait on.
#[derive(Debug, Default)]
pub struct EventLog {
    told: Mutex<RetainedEvents>,
    woken: Condvar,
}

/// Microseconds since 1970.
pub(crate) fn unix_us() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_micros()).unwrap_or(u64::MAX)
}

impl EventLog {
    /// Creates a log whose numbers start above the previous process's, so that its listeners notice the restart.
    pub fn new() -> EventLog {
        let told = RetainedEvents { first: unix_us(), ..RetainedEvents::default() };
        EventLog { told: Mutex::new(told), woken: Condvar::new() }
    }

    fn told(&self) -> MutexGuard<'_, RetainedEvents> {
        self.told.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn tell(&self, events: Vec<EventLine>) {
        if events.is_empty() {
            return;
        }
        let mut told = self.told();
        told.events.extend(events);
        while told.events.len() > EVENTS_MAX {
            told.events.pop_front();
            told.first += 1;
        }
        drop(told);
        self.woken.notify_all();
    }

    /// Closes the log and wakes all readers.
    pub(crate) fn end(&self) {
        self.told().is_over = true;
        self.woken.notify_all();
    }

    /// The number that the next event gets.
    pub fn next(&self) -> u64 {
        let told = self.told();
        told.first + told.events.len() as u64
    }

    /// Returns the events from number `next` on. If there are none, waits for at most `limit`.
    pub fn read(&self, next: u64, limit: Duration) -> EventBatch {
        let is_idle =
            |told: &mut RetainedEvents| !told.is_over && told.first + told.events.len() as u64 <= next;
        let waited = self.woken.wait_timeout_while(self.told(), limit, is_idle);
        let (told, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let end = told.first + told.events.len() as u64;
        // A number from an earlier process may be beyond the end.
        if next < told.first || next > end {
            return EventBatch { next: end, anew: true, events: Vec::new() };
        }
        let known = usize::try_from(next - told.first).unwrap_or(usize::MAX);
        EventBatch { next: end, anew: false, events: told.events.iter().skip(known).cloned().collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(text: &str) -> EventLine {
        EventLine { at_us: 0, resource: "r".into(), text: text.into(), statistics: String::new() }
    }

    fn texts(news: &EventBatch) -> Vec<&str> {
        news.events.iter().map(|event| event.text.as_str()).collect()
    }

    #[test]
    fn each_reader_receives_every_event_once() {
        let log = EventLog::default();
        log.tell(vec![event("a"), event("b")]);
        let first = log.read(0, Duration::ZERO);
        assert_eq!((texts(&first), first.next), (vec!["a", "b"], 2));
        std::thread::scope(|scope| {
            let waits = scope.spawn(|| log.read(2, Duration::from_secs(60)));
            log.tell(vec![event("c")]);
            assert_eq!(texts(&waits.join().unwrap()), ["c"]);
        });
        assert_eq!(texts(&log.read(1, Duration::ZERO)), ["b", "c"]);
    }

    #[test]
    fn slow_reader_is_told_to_resynchronize() {
        let log = EventLog::default();
        log.tell((0..=EVENTS_MAX).map(|n| event(&n.to_string())).collect());
        let news = log.read(0, Duration::ZERO);
        assert!(news.anew && news.events.is_empty() && news.next == EVENTS_MAX as u64 + 1);
        assert!(log.read(news.next + 7, Duration::ZERO).anew);
        assert_eq!(log.read(1, Duration::ZERO).events.len(), EVENTS_MAX);
    }

    #[test]
    fn read_does_not_block_after_shutdown() {
        let log = EventLog::default();
        log.end();
        assert_eq!(log.read(0, Duration::from_secs(60)), EventBatch::default());
    }
}
