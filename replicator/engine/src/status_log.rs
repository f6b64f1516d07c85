//! Turns the changes of each resource's status into events for listeners.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use base::lock;
use replicator_formats::wire::ConnectionState;

use crate::api::{EventBatch, ResourceStatus};
use crate::event_log::{EventLog, unix_us};
use crate::show;

/// The events, and the state that they add up to.
pub(crate) struct StatusLog {
    pub events: Arc<EventLog>,
    /// Each resource's state as last reported. Its lock is held while an event is appended, so the two always agree.
    reported: Mutex<BTreeMap<String, ResourceStatus>>,
}

impl StatusLog {
    pub fn new(events: Arc<EventLog>) -> StatusLog {
        StatusLog { events, reported: Mutex::default() }
    }

    /// Reports a resource's changes since the last call.
    pub fn report(&self, new: ResourceStatus) {
        let mut reported = lock(&self.reported);
        self.events.append(show::changes(reported.get(&new.name), Some(&new), unix_us()));
        reported.insert(new.name.clone(), new);
    }

    pub fn report_deleted(&self, name: &str) {
        let mut reported = lock(&self.reported);
        if let Some(old) = reported.remove(name) {
            self.events.append(show::changes(Some(&old), None, unix_us()));
        }
    }

    /// Whether a resource is new, or was last reported with another connection state or number of volumes.
    pub fn is_outdated(&self, name: &str, connection: Option<ConnectionState>, volumes: usize) -> bool {
        lock(&self.reported).get(name).is_none_or(|reported| {
            reported.connection.as_ref().map(|c| c.state) != connection || reported.volumes.len() != volumes
        })
    }

    /// The full reported state as events, with the position of the events that follow.
    pub fn initial_state(&self) -> EventBatch {
        let reported = lock(&self.reported);
        let next = self.events.next();
        let at_us = unix_us();
        let events = reported.values().flat_map(|resource| show::exists(resource, at_us)).collect();

        EventBatch { next, is_reset: true, events }
    }
}
