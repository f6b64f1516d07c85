//! Keeps a pool's disk from passing for current after it was reverted to a clone, such as a snapshot of a virtual machine.

use std::sync::atomic::Ordering;

use block::Request;
use replicator_wire::{ConnectionState, DiskState, Role};

use super::StoreHistory;
use super::write_history::WriteHistory;
use crate::engine::ReplicationEngine;
use crate::resource::EngineVolume;

impl EngineVolume {
    /// Notes a request to the data area of the disk.
    pub fn record_write(&mut self, request: &Request) {
        let is_source = self.reported_state.disk == DiskState::UpToDate;

        if let Some(writes) = &mut self.integrity.writes {
            writes.record(request, is_source);
        }
    }

    /// The generation that the peer's disk must have. A disk whose data is being discarded demands none.
    pub(super) fn paired_generation(&self) -> u64 {
        let writes =
            self.integrity.writes.as_ref().filter(|_| self.reported_state.disk >= DiskState::Outdated);

        writes.map_or(0, WriteHistory::paired_generation)
    }
}

impl ReplicationEngine {
    /// Runs after each change of the replica's state, and once per round of the disk watch.
    pub fn follow_pairing(&mut self, key: u32, number: u16) -> Option<()> {
        let volume = self.volume(key, number)?;
        let state = volume.reported_state;
        let is_paired = volume.has_peer_disk()
            && state.disk >= DiskState::Inconsistent
            && !matches!(state.connection, ConnectionState::Ahead | ConnectionState::Behind);

        if !volume.integrity.holds_labeled_pool() {
            volume.integrity.writes = None;
            return None;
        }

        let writes = volume.integrity.writes.get_or_insert_with(|| {
            if state.disk >= DiskState::Outdated {
                WriteHistory::with_unknown_labels()
            } else {
                WriteHistory::default()
            }
        });
        if let Some(pool) = volume.integrity.pool.upgrade() {
            pool.has_recent_writes.store(writes.has_recent_writes(), Ordering::Relaxed);
        }

        let blocks = if is_paired {
            writes.pair();
            Vec::new()
        } else {
            writes.unpair()
        };
        if state.disk == DiskState::Inconsistent {
            writes.drop_claim();
        }

        if !blocks.is_empty() {
            self.with_state_machine(key, |m, cx| m.mark_out_of_sync(cx, number, blocks));
        }
        Some(())
    }

    /// Compares the disk with the peer's `paired_generation`, which precedes the peer's writes. Returns whether the connection was closed.
    pub(super) fn reject_old_clone(&mut self, key: u32, number: u16, paired_generation: u64) -> bool {
        let Some(volume) = self.volume(key, number) else { return false };
        let state = volume.reported_state;
        let is_old =
            volume.integrity.writes.as_ref().is_some_and(|writes| writes.is_older_than(paired_generation));
        if !is_old || state.connection < ConnectionState::Connected || state.disk < DiskState::Inconsistent {
            return false;
        }

        let minor = volume.minor;
        let is_source = matches!(
            state.connection,
            ConnectionState::WFBitMapS | ConnectionState::SyncSource | ConnectionState::PausedSyncS
        );

        // Somebody may have chosen this data, so only the administrator can discard it.
        if is_source || state.role == Role::Primary {
            let reason = "this node's disk is an older clone of itself, and the peer has later writes; \
                on the node whose data is to be replaced, run `drbdadm disconnect` and `drbdadm invalidate`; \
                then run `drbdadm connect` on both, and `drbdadm primary --force` on the other one if its disk is Outdated";
            tracing::error!(minor, "{reason}");
            self.close_peer_link(key, reason.to_owned(), true);
            self.with_state_machine(key, |m, cx| m.outdate_self(cx));
            return true;
        }

        // The peer's next label would hide the evidence, so the disk is invalidated before it takes any write.
        tracing::error!(minor, "the disk is an older clone of itself; comparing all of it with the peer");
        volume.integrity.writes = Some(WriteHistory::default());
        volume.integrity.history = StoreHistory::Rejoining;
        self.handle_link_lost(key, "this node's disk is an older clone of itself".to_owned());
        self.with_state_machine(key, |m, cx| m.discard_data(cx, number));
        true
    }
}
