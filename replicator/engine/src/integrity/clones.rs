//! Keeps a pool's disk from passing for current after it was reverted to a clone, such as a snapshot of a virtual machine.

use std::sync::atomic::Ordering;

use block::Request;
use replicator_formats::wire::{ConnectionState, DiskState, Role};

use super::{Report, StoreHistory, VolumeChecksums, WriteHistory};

/// Why a node with [`OldClone::MayBeChosen`] does not connect.
pub(crate) const REJECTED_CLONE: &str = "this node's disk is an older clone of itself, and the peer has later writes; \
    on the node whose data is to be replaced, run `drbdadm disconnect` and `drbdadm invalidate`; \
    then run `drbdadm connect` on both, and `drbdadm primary --force` on the other one if its disk is Outdated";

/// What must happen to a disk that is an older clone of itself, after the connection has been closed.
pub(crate) enum OldClone {
    /// Somebody may have chosen this data, so only the administrator can discard it. The disk becomes outdated.
    MayBeChosen,
    /// The peer's next label would hide the evidence, so the disk is invalidated before it takes any write.
    MustBeDiscarded,
}

impl VolumeChecksums<'_> {
    /// Notes a request to the data area of the disk.
    pub fn record_write(&mut self, request: &Request) {
        let is_source = self.state().disk == DiskState::UpToDate;

        if let Some(writes) = &mut self.integrity.writes {
            writes.record(request, is_source);
        }
    }

    /// The generation that the peer's disk must have. A disk whose data is being discarded demands none.
    pub(super) fn paired_generation(&self) -> u64 {
        let writes = self.integrity.writes.as_ref().filter(|_| self.state().disk >= DiskState::Outdated);

        writes.map_or(0, WriteHistory::paired_generation)
    }

    /// Runs after each change of the replica's state, and once per round of the disk watch.
    pub fn follow_pairing(&mut self) {
        let state = self.state();
        let is_paired = self.has_peer_disk()
            && state.disk >= DiskState::Inconsistent
            && !matches!(state.connection, ConnectionState::Ahead | ConnectionState::Behind);

        if !self.integrity.holds_labeled_pool() {
            self.integrity.writes = None;
            return;
        }

        let writes = self.integrity.writes.get_or_insert_with(|| {
            if state.disk >= DiskState::Outdated {
                WriteHistory::with_unknown_labels()
            } else {
                WriteHistory::default()
            }
        });
        if let Some(pool) = self.integrity.pool.upgrade() {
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
            self.cx.with_state_machine(|m, cx, number| m.mark_out_of_sync(cx, number, blocks));
        }
    }

    /// Compares the disk with the generation that the peer's report demands. The report precedes the peer's writes.
    pub fn detect_old_clone(&mut self, report: &Report) -> Option<OldClone> {
        let state = self.state();
        let is_old = self
            .integrity
            .writes
            .as_ref()
            .is_some_and(|writes| writes.is_older_than(report.paired_generation));
        if !is_old || state.connection < ConnectionState::Connected || state.disk < DiskState::Inconsistent {
            return None;
        }

        let minor = self.cx.volume.minor;
        let is_source = matches!(
            state.connection,
            ConnectionState::WFBitMapS | ConnectionState::SyncSource | ConnectionState::PausedSyncS
        );
        if is_source || state.role == Role::Primary {
            tracing::error!(minor, "{REJECTED_CLONE}");
            return Some(OldClone::MayBeChosen);
        }

        tracing::error!(minor, "the disk is an older clone of itself; comparing all of it with the peer");
        self.integrity.writes = Some(WriteHistory::default());
        self.integrity.history = StoreHistory::Rejoining;

        Some(OldClone::MustBeDiscarded)
    }
}
