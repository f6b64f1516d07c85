//! resync-after: devices that share a disk or a link are resynced one after the other.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use base::lock;
use replicator_formats::wire::{ConnectionState as Conn, ReplicaState};

/// A device's position in the resync order, and its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ResyncOrderEntry {
    pub resource: u32,
    pub volume: u16,
    /// The minor of the device that must resync before this one.
    pub after: Option<u32>,
    pub state: ReplicaState,
}

impl ResyncOrderEntry {
    /// Whether the devices after this one must wait for it.
    fn blocks_successors(&self) -> bool {
        let resyncs = (Conn::SyncSource..=Conn::PausedSyncT).contains(&self.state.connection);
        resyncs || self.state.paused_after || self.state.paused_by_peer || self.state.paused_by_user
    }
}

type Entries = BTreeMap<u32, ResyncOrderEntry>;

/// Makes an engine check its devices again. It does not block.
type Recheck = Box<dyn Fn() + Send>;

/// The devices of all engines, because a device may wait for one on another thread.
#[derive(Default)]
pub(crate) struct ResyncOrder {
    /// At least one device has used `resync-after`.
    is_used: AtomicBool,
    engines: Mutex<Vec<(Recheck, Entries)>>,
}

impl ResyncOrder {
    pub fn join(self: Arc<Self>, recheck: Recheck) -> ResyncOrderMember {
        let mut engines = lock(&self.engines);
        let index = engines.len();
        engines.push((recheck, Entries::new()));
        drop(engines);

        ResyncOrderMember { order: self, index }
    }
}

/// One engine's part of the order.
pub(crate) struct ResyncOrderMember {
    order: Arc<ResyncOrder>,
    index: usize,
}

impl ResyncOrderMember {
    pub fn enable(&self) {
        self.order.is_used.store(true, Ordering::Release);
    }

    pub fn is_used(&self) -> bool {
        self.order.is_used.load(Ordering::Acquire)
    }

    /// Publishes this engine's devices, and returns those whose `paused_after` must be inverted.
    pub fn devices_to_toggle(&self, own: &Entries) -> Vec<ResyncOrderEntry> {
        let all = self.publish(own);
        let must_toggle = |(minor, entry): &(&u32, &ResyncOrderEntry)| {
            let waits = entry.after.is_some() && is_blocked_by_predecessor(&all, **minor);
            waits != entry.state.paused_after
        };

        own.iter().filter(must_toggle).map(|(_, entry)| *entry).collect()
    }

    /// Replaces this engine's entries, and returns those of all engines. After a change, the other engines check their devices again.
    fn publish(&self, own: &Entries) -> Entries {
        let mut engines = lock(&self.order.engines);

        if engines[self.index].1 != *own {
            engines[self.index].1.clone_from(own);

            for (_, (recheck, _)) in engines.iter().enumerate().filter(|(index, _)| *index != self.index) {
                recheck();
            }
        }

        engines.iter().flat_map(|(_, entries)| entries.clone()).collect()
    }
}

/// Whether any direct or indirect predecessor holds up this device.
fn is_blocked_by_predecessor(entries: &BTreeMap<u32, ResyncOrderEntry>, minor: u32) -> bool {
    let before = |minor: u32| entries.get(&minor).and_then(|entry| entry.after);
    let chain: Vec<u32> = std::iter::successors(before(minor), |&m| before(m)).take(entries.len()).collect();

    // In a cycle every device would wait forever, so none waits.
    !chain.contains(&minor)
        && chain.iter().filter_map(|minor| entries.get(minor)).any(ResyncOrderEntry::blocks_successors)
}

#[cfg(test)]
mod tests {
    use replicator_core::peer::state_rules::UNCONFIGURED_STATE;

    use super::*;

    fn order_entries(all: &[(u32, Option<u32>, Conn)]) -> BTreeMap<u32, ResyncOrderEntry> {
        let entry = |&(minor, after, connection)| {
            (
                minor,
                ResyncOrderEntry {
                    resource: 0,
                    volume: 0,
                    after,
                    state: ReplicaState { connection, ..UNCONFIGURED_STATE },
                },
            )
        };
        all.iter().map(entry).collect()
    }

    #[test]
    fn resync_waits_for_all_transitive_dependencies() {
        let chain = |first| {
            order_entries(&[(0, None, first), (1, Some(0), Conn::Connected), (2, Some(1), Conn::SyncTarget)])
        };
        let waiting = |entries: &BTreeMap<u32, ResyncOrderEntry>| {
            [0, 1, 2].map(|minor| is_blocked_by_predecessor(entries, minor))
        };

        assert_eq!(waiting(&chain(Conn::SyncSource)), [false, true, true]);
        assert_eq!(waiting(&chain(Conn::Connected)), [false; 3]);

        // A dependency on a missing device, and a cycle.
        assert!(!is_blocked_by_predecessor(&order_entries(&[(1, Some(7), Conn::SyncTarget)]), 1));
        let cycle = order_entries(&[(0, Some(1), Conn::SyncSource), (1, Some(0), Conn::SyncSource)]);
        assert!(!is_blocked_by_predecessor(&cycle, 0) && !is_blocked_by_predecessor(&cycle, 1));
    }
}
