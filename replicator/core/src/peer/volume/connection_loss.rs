//! Routes the loss of the connection to every part. No request completes before the new state says whether it may.

use base::invariant::Checked;
use replicator_formats::wire::{ConnectionState as Conn, DiskState, ReplicaState, Role};

use super::Router;
use crate::peer::comparison::Comparison;
use crate::peer::effect::ApplicationStep;
use crate::peer::link::LinkState;
use crate::peer::negotiation::disconnect::DisconnectTerms;
use crate::peer::shared::disk::generations;
use crate::peer::state_rules::FencingPolicy;

impl Router<'_> {
    /// `link` is the lost connection, and `connection` the new connection state.
    pub fn connection_lost(&mut self, link: &LinkState, connection: Conn, terms: DisconnectTerms) -> Checked {
        let old = self.cx.state;
        let was_resync_unconfirmed = self.cx.facts.awaits_resync_confirmation;

        // In Ahead mode, the peer has this node's generation but not all of its data.
        let was_ahead = old.connection == Conn::Ahead;
        let was_source = matches!(old.connection, Conn::SyncSource | Conn::PausedSyncS)
            || was_ahead
            || self.parts.resync.has_target_finished();
        self.cx.disk.generation.connection_lost(was_source && link.capabilities.resync_confirmation);

        let mut has_in_doubt_writes = self.cx.disk.mark_unflushed_out_of_sync(&link.sent);
        has_in_doubt_writes |= self.parts.application.record_peer_loss(&mut self.cx);

        // The peer may have granted a resync to this node. It then takes this disk for inconsistent, and would not fence it.
        let may_be_invalidated =
            self.cx.facts.is_requesting_resync && self.cx.config.rules.fencing != FencingPolicy::DontCare;
        let terms = DisconnectTerms { outdates_local: terms.outdates_local || may_be_invalidated, ..terms };

        self.forget_connection(link)?;
        let disconnected = self.run(|parts, cx| {
            let best_disk = parts.resync.abandon_end(cx);
            let has_all_writes = parts.resync.fall_back(cx);
            let state = terms.state_after(cx);
            let disk = if has_all_writes { DiskState::UpToDate } else { state.disk };

            ReplicaState { connection, disk: disk.min(best_disk), ..state }
        })?;
        self.change_state(disconnected)?;

        // DRBD copies the blocks that a verify found only from a newer generation. And a source that has missed the end of its resync
        // would seem to have the newer data.
        let has_untracked_differences =
            !link.capabilities.exact_bitmaps && self.cx.disk.out_of_sync() != Some(0);
        let is_newer =
            has_in_doubt_writes || was_ahead || has_untracked_differences || was_resync_unconfirmed;
        if is_newer && self.cx.state.role == Role::Primary {
            generations::schedule_if_alone(&mut self.cx);
        }

        self.run(|parts, cx| {
            parts.repairs.connection_lost(cx);
            cx.emit(ApplicationStep::Thaw);
            cx.emit(ApplicationStep::ContinueWithoutPeer);
        })
    }

    fn forget_connection(&mut self, link: &LinkState) -> Checked {
        self.try_run(|parts, cx| parts.peer_io.connection_lost(cx, &link.received))?;
        self.stop_resync_and_verify()?;

        self.parts.comparison = Comparison::default();
        self.cx.reports.connection_lost();
        self.cx.size.connection_lost();
        self.run(|parts, cx| parts.negotiation.connection_lost(cx))
    }

    /// Updates the state while no peer is connected. `connection` says whether this node keeps trying.
    pub fn set_unconnected_state(&mut self, connection: Conn) -> Checked {
        if self.cx.state.connection >= Conn::WFReportParams {
            return Ok(());
        }

        self.change_state(ReplicaState { connection, ..self.cx.state })
    }
}
