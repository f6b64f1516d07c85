//! The changes that this table sends to other directors, and the entries that it adopts from them.

use super::Table;
use crate::model::{Connection, ConnectionChanges, FlowState, Server, Timeouts};
use crate::table::entries::{Entry, EntryHandle};

/// Maximum number of changes waiting to be fetched.
pub const CHANGES_MAX: usize = 65_536;

/// Whether the entry `local` takes precedence over the entry `remote` that another director sent for the same tuple.
///
/// The director that saw the connection's packets most recently wins. The remaining timeout shows how long ago each director saw a
/// packet. Old state therefore cannot be revived by a delayed stream, or by a table that outlived its daemon.
pub fn local_entry_wins(local: &Connection, remote: &Connection, timeouts: &Timeouts) -> bool {
    let is_same_server = (local.service, local.server) == (remote.service, remote.server);
    let idle_ms = |c: &Connection| i64::from(timeouts.of(c.state)) * 1000 - i64::from(c.expires_ms);

    match remote.expires_ms {
        _ if remote.is_adopted => true,
        0 => !is_same_server,
        _ if local.is_adopted => false,
        left_ms if local.is_template => local.expires_ms > left_ms,
        // Keep the established connection unless the remote entry is clearly newer. If the other director has longer timeouts, the
        // idle time computed for the remote entry can be negative. A negative idle time proves nothing.
        _ if local.state == FlowState::Established && !is_same_server => {
            !(0..idle_ms(local)).contains(&idle_ms(remote))
        }
        _ => idle_ms(local) < idle_ms(remote),
    }
}

#[derive(Default)]
pub(crate) struct PendingChanges {
    changed: Vec<EntryHandle>,
    ended: Vec<Connection>,
    overflowed: bool,
}

impl PendingChanges {
    fn has_capacity(&mut self) -> bool {
        let has_capacity = self.changed.len() + self.ended.len() < CHANGES_MAX;
        self.overflowed |= !has_capacity;
        has_capacity
    }
}

impl Entry {
    /// Records that the other directors have the entry's current state.
    fn mark_announced(&mut self, now_ms: u64) {
        self.peer_copies_expire_ms = self.expires_ms;
        // Announce it again before half of its lifetime has passed, with a margin for a late timer.
        self.reannounce_at_ms = now_ms + self.expires_ms.saturating_sub(now_ms) * 3 / 8;
    }
}

impl Table {
    pub(crate) fn set_change_tracking(&mut self, enabled: bool) {
        if enabled {
            self.pending_changes.get_or_insert_default();
        } else if let Some(pending) = self.pending_changes.take() {
            for handle in pending.changed {
                if let Some(number) = self.entries.resolve(handle) {
                    self.entries[number].is_queued = false;
                }
            }
        }
    }

    /// Queues an entry as a change, if it is synchronised to other directors.
    pub(crate) fn queue_change(&mut self, number: usize) {
        let (entry, Some(pending)) = (&self.entries[number], &mut self.pending_changes) else { return };
        if !entry.is_shared || entry.is_adopted || entry.is_queued {
            return;
        }

        if pending.has_capacity() {
            pending.changed.push(self.entries.handle(number));
            self.entries[number].is_queued = true;
        } else {
            // The queue is full, so a table walk will announce the entry instead. The lifetime that the walk will announce is not
            // known here.
            self.entries[number].peer_copies_expire_ms = 0;
            self.entries[number].reannounce_at_ms = 0;
        }
    }

    /// Announces an entry again if it would outlive the other directors' copies and `reannounce_at_ms` has been reached. Returns the
    /// time at which the entry must next be examined.
    pub(crate) fn announce_if_due(&mut self, number: usize, now_ms: u64) -> u64 {
        let Entry { expires_ms, peer_copies_expire_ms, reannounce_at_ms, is_shared, is_adopted, .. } =
            self.entries[number];
        if self.pending_changes.is_some() && is_shared && !is_adopted && expires_ms > peer_copies_expire_ms {
            if reannounce_at_ms > now_ms {
                return reannounce_at_ms.min(expires_ms);
            }
            self.queue_change(number);
        }

        expires_ms
    }

    pub(crate) fn set_timer(&mut self, number: usize, now_ms: u64) {
        let due_ms = self.announce_if_due(number, now_ms);
        self.entries.expedite(number, due_ms);
    }

    /// Removes an entry before it expires, here and on the other directors.
    pub(crate) fn remove_and_announce(&mut self, number: usize) {
        if self.entries[number].is_shared && !self.entries[number].is_adopted {
            let ended = Connection { expires_ms: 0, ..self.connection(number, 0) };
            if let Some(pending) = &mut self.pending_changes
                && pending.has_capacity()
            {
                pending.ended.push(ended);
            }
        }
        self.remove(number);
    }

    /// Removes an expired entry. The removal is announced only if a change to the entry is still queued, because otherwise the other
    /// directors already know its expiry time.
    pub(crate) fn remove_expired(&mut self, number: usize) {
        if self.entries[number].is_queued { self.remove_and_announce(number) } else { self.remove(number) }
    }

    pub(crate) fn take_pending_changes(&mut self, now_ms: u64) -> ConnectionChanges {
        let Some(pending) = &mut self.pending_changes else { return ConnectionChanges::default() };
        let overflowed = std::mem::take(&mut pending.overflowed);
        let mut connections = std::mem::take(&mut pending.ended);
        let mut changed = std::mem::take(&mut pending.changed);
        for handle in changed.drain(..) {
            let Some(number) = self.entries.resolve(handle) else { continue };
            self.entries[number].is_queued = false;

            if !self.entries[number].is_adopted {
                self.entries[number].mark_announced(now_ms);
                connections.push(self.connection(number, now_ms));
            }
        }

        // Reuse the queue's memory, so that packets do not have to allocate it again.
        self.pending_changes = Some(PendingChanges { changed, ..PendingChanges::default() });
        ConnectionChanges { connections, overflowed }
    }

    /// Adopts a connection from another director. Returns false if the table has no space for it.
    pub(crate) fn adopt_connection(&mut self, remote: &Connection, now_ms: u64) -> bool {
        let expires_ms = now_ms + u64::from(remote.expires_ms);
        if let Some(number) = self.entries.find(&remote.tuple, remote.is_template) {
            let local = self.connection(number, now_ms);
            if !self.entries[number].is_expired_and_unused(now_ms)
                && local_entry_wins(&local, remote, &self.timeouts)
            {
                return true;
            }

            let forwarding = |c: &Connection| (c.service, c.server, c.forward, c.local);
            if remote.expires_ms > 0 && forwarding(&local) == forwarding(remote) {
                self.set_state(number, remote.state);
                self.entries[number].expires_ms = expires_ms;
                self.mark_adopted(number, now_ms);
                return true;
            }

            self.remove(number);
        }

        if remote.expires_ms == 0 {
            return true;
        }
        if !self.has_capacity(1, now_ms) {
            return false;
        }

        let real = self.find_or_insert_real(remote.service, Server::new(remote.server, remote.forward, 0));
        let number = self.insert(Entry::of(remote, real, now_ms));
        self.mark_adopted(number, now_ms);
        true
    }

    fn mark_adopted(&mut self, number: usize, now_ms: u64) {
        let entry = &mut self.entries[number];
        entry.is_adopted = true;
        entry.is_shared = true;
        entry.mark_announced(now_ms);
        self.link_template(number);
        self.set_timer(number, now_ms);
    }
}
