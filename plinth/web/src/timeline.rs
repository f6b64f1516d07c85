//! This host's event timeline: the latest events of each kind, which a separate thread persists to a file.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use base::SharedSort;
use base::text::escape_unprintable;
use runtime::{state, task};
use serde::{Deserialize, Serialize};

use crate::api::{Event, HealthLevel};
use crate::{lock, now_ms};

/// The maximum number of events of each kind. The limit is per kind, so that frequent session events do not displace actions.
const EVENTS_PER_KIND_MAX: usize = 100;
/// The maximum number of events in a reply.
pub const EVENTS_MAX: usize = 1000;
const TEXT_CHARS_MAX: usize = 400;
/// The minimum interval between writes. The timeout for the final write is a multiple of this interval.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// Identical cluster events from several nodes within this window are merged.
const MERGE_WINDOW_MS: u64 = 5000;

/// The kinds of events, in order from cause to effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    Daemon,
    Action,
    View,
    Fence,
    Session,
    Replica,
    FileSystem,
    Service,
    Balancer,
}

const KINDS: [&str; 9] =
    ["daemon", "action", "view", "fence", "session", "replica", "file_system", "service", "balancer"];

impl EventKind {
    pub fn name(self) -> &'static str {
        KINDS[self as usize]
    }
}

/// Creates an event, with its time rounded down to the second. Events that the pollers see together can be ordered only by their
/// kind.
pub fn event(kind: EventKind, level: HealthLevel, text: String) -> Event {
    Event { at_ms: now_ms() / 1000 * 1000, kind: kind.name().into(), level, text, ..Event::default() }
}

/// Where an administrator has requested an action.
#[derive(Clone, Copy)]
pub enum ActionSource {
    WebUi,
    Api,
}

#[derive(Default, Serialize, Deserialize)]
struct PersistedEvents {
    /// The events, oldest first.
    events: Vec<Event>,
    /// The actions that are not in the audit log yet. Release 0.4 had no such log, and does not write this field.
    #[serde(default)]
    unrecorded: Option<VecDeque<Event>>,
}

impl PersistedEvents {
    fn migrate_actions(&self) -> VecDeque<Event> {
        self.events.iter().filter(|event| event.user.is_some()).cloned().collect()
    }
}

impl state::Stored for PersistedEvents {
    const VERSION: u32 = 1;
}

struct TimelineState {
    events: Vec<Event>,
    unrecorded: VecDeque<Event>,
    /// A version that changes whenever the events change, and also across daemon restarts.
    mark: u64,
    persisted_mark: u64,
    problem: Option<String>,
    is_closed: bool,
}

pub struct Timeline {
    inner: Mutex<TimelineState>,
    changed: Condvar,
}

/// Reads the persisted events. An unreadable file is renamed, so that it does not make the web UI unavailable.
fn read(path: &Path) -> PersistedEvents {
    let persisted = state::read::<PersistedEvents>(path).unwrap_or_else(|e| {
        let aside = path.with_extension("unread");
        let moved = std::fs::rename(path, &aside).map(|()| aside.display().to_string());
        tracing::error!(error = %e, moved_to = moved.as_deref().ok(), "cannot read the web UI's timeline; starting a new one");
        None
    });
    persisted.unwrap_or_default()
}

impl Timeline {
    pub fn open(path: PathBuf) -> io::Result<Arc<Timeline>> {
        let mark = now_ms() << 10;
        let mut persisted = read(&path);
        let inner = TimelineState {
            unrecorded: persisted.unrecorded.take().unwrap_or_else(|| persisted.migrate_actions()),
            events: persisted.events,
            mark,
            persisted_mark: mark,
            problem: None,
            is_closed: false,
        };

        let timeline = Arc::new(Timeline { inner: Mutex::new(inner), changed: Condvar::new() });
        let writer = Arc::clone(&timeline);
        task::detach("web-timeline", move || writer.run_writer(&path))?;
        Ok(timeline)
    }

    /// Adds an administrator's action to the log and to the timeline, and queues it for the audit log.
    pub fn audit(&self, source: ActionSource, user: &str, level: HealthLevel, text: &str) {
        let source = match source {
            ActionSource::WebUi => "web UI",
            ActionSource::Api => "API",
        };
        tracing::info!(user = %escape_unprintable(user), action = %escape_unprintable(text), "{source} action");

        let text = text.chars().take(TEXT_CHARS_MAX).collect();
        let action =
            Event { at_ms: now_ms(), user: Some(user.to_owned()), ..event(EventKind::Action, level, text) };
        {
            let unrecorded = &mut lock(&self.inner).unrecorded;
            unrecorded.push_back(action.clone());
            unrecorded.drain(..unrecorded.len().saturating_sub(EVENTS_MAX));
        }
        self.add([action]);
    }

    /// The actions that are not in the audit log yet, oldest first.
    pub fn unrecorded(&self) -> Vec<Event> {
        lock(&self.inner).unrecorded.iter().cloned().collect()
    }

    pub fn mark_recorded(&self, actions: &[Event]) {
        let mut inner = lock(&self.inner);
        inner.unrecorded.retain(|action| !actions.contains(action));
        inner.mark += 1;
        self.changed.notify_all();
    }

    pub fn add(&self, events: impl IntoIterator<Item = Event>) {
        let mut events = events.into_iter().peekable();
        if events.peek().is_none() {
            return;
        }

        let mut inner = lock(&self.inner);
        inner
            .events
            .extend(events.map(|e| Event { text: e.text.chars().take(TEXT_CHARS_MAX).collect(), ..e }));

        let mut counts: HashMap<String, usize> = HashMap::new();
        inner.events.reverse();
        inner.events.retain(|event| {
            let count = counts.entry(event.kind.clone()).or_default();
            *count += 1;
            *count <= EVENTS_PER_KIND_MAX
        });

        inner.events.reverse();
        inner.mark += 1;
        self.changed.notify_all();
    }

    /// Returns the current mark and, unless it equals `known`, all events.
    pub fn since(&self, known: Option<u64>) -> (u64, Option<Vec<Event>>) {
        let inner = lock(&self.inner);
        (inner.mark, (known != Some(inner.mark)).then(|| inner.events.clone()))
    }

    pub fn problem(&self) -> Option<String> {
        lock(&self.inner).problem.clone()
    }

    /// Stops the writer, and waits briefly for its final write.
    pub fn close(&self) {
        let mut inner = lock(&self.inner);
        inner.is_closed = true;
        self.changed.notify_all();
        drop(self.wait(inner, 3 * WRITE_INTERVAL, |inner| inner.persisted_mark != inner.mark));
    }

    fn wait<'t>(
        &self,
        inner: MutexGuard<'t, TimelineState>,
        limit: Duration,
        keep_waiting: impl FnMut(&mut TimelineState) -> bool,
    ) -> MutexGuard<'t, TimelineState> {
        self.changed.wait_timeout_while(inner, limit, keep_waiting).unwrap_or_else(PoisonError::into_inner).0
    }

    fn run_writer(&self, path: &Path) {
        let mut inner = lock(&self.inner);
        while !inner.is_closed || inner.persisted_mark != inner.mark {
            inner = self.wait(inner, 60 * WRITE_INTERVAL, |inner| {
                inner.persisted_mark == inner.mark && !inner.is_closed
            });

            if inner.persisted_mark == inner.mark && inner.problem.is_none() {
                continue;
            }

            let persisted =
                PersistedEvents { events: inner.events.clone(), unrecorded: Some(inner.unrecorded.clone()) };
            let mark = inner.mark;
            drop(inner);

            let problem =
                state::write(path, &persisted, 0o600).err().map(|e| format!("cannot save the timeline: {e}"));
            inner = lock(&self.inner);

            if let (None, Some(problem)) = (&inner.problem, &problem) {
                tracing::error!("web: {problem}");
            }

            inner.persisted_mark = mark;
            inner.problem = problem;
            self.changed.notify_all();
            inner = self.wait(inner, WRITE_INTERVAL, |inner| !inner.is_closed);
        }
    }
}

/// Merges the timelines of several hosts, newest first. If several hosts saw the same cluster event, it is attributed to the host that
/// comes first in `hosts`.
pub fn merge(hosts: Vec<(String, Vec<Event>)>) -> Vec<Event> {
    let mut all: Vec<Event> = Vec::new();
    let mut seen: HashMap<String, Vec<u64>> = HashMap::new();

    for (host, events) in hosts {
        let is_cluster_event = |e: &Event| {
            [EventKind::View, EventKind::Fence, EventKind::Service].iter().any(|k| k.name() == e.kind)
        };
        let is_duplicate = |e: &Event| {
            seen.get(&e.text).is_some_and(|all| all.iter().any(|at| at.abs_diff(e.at_ms) <= MERGE_WINDOW_MS))
        };
        let new_events: Vec<Event> =
            events.into_iter().filter(|e| !(is_cluster_event(e) && is_duplicate(e))).collect();

        for e in new_events.iter().filter(|e| is_cluster_event(e)) {
            seen.entry(e.text.clone()).or_default().push(e.at_ms);
        }

        all.extend(new_events.into_iter().map(|event| Event { machine: host.clone(), ..event }));
    }

    all.shared_sort_by_key(|event| (event.at_ms, KINDS.iter().position(|kind| *kind == event.kind)));
    all.into_iter().rev().take(EVENTS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(at_ms: u64, kind: EventKind, text: &str) -> Event {
        Event { at_ms, ..event(kind, HealthLevel::Ok, text.into()) }
    }

    #[test]
    fn event_flood_of_one_kind_does_not_evict_other_kinds() {
        let dir = world::TestDir::new();
        let timeline = Timeline::open(dir.path("/timeline")).unwrap();
        timeline.add([at(1, EventKind::Action, "drain")]);
        timeline.add((0..1000).map(|n| at(n, EventKind::Session, &"x".repeat(5000))));

        let (mark, events) = timeline.since(None);
        let events = events.unwrap();
        assert_eq!((events.len(), events[0].text.as_str()), (EVENTS_PER_KIND_MAX + 1, "drain"));
        assert_eq!((events[1].at_ms, events[1].text.len()), (900, TEXT_CHARS_MAX));
        assert_eq!(timeline.since(Some(mark)), (mark, None));

        timeline.close();
    }

    #[test]
    fn merge_deduplicates_cluster_events_and_orders_by_cause() {
        let own = vec![
            at(2000, EventKind::Fence, "c is fenced"),
            at(2000, EventKind::View, "c left"),
            at(9, EventKind::Daemon, "up"),
        ];

        let other = vec![
            at(4000, EventKind::View, "c left"),
            at(60_000, EventKind::View, "c left"),
            at(10, EventKind::Daemon, "up"),
        ];

        let all = merge(vec![("a".into(), own), ("b".into(), other)]);
        let all: Vec<String> = all.iter().map(|e| format!("{}: {}", e.machine, e.text)).collect();
        assert_eq!(all, ["b: c left", "a: c is fenced", "a: c left", "b: up", "a: up"]);
    }
}
