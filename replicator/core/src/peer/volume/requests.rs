//! Routes an administrator's requests.

use base::invariant::Checked;
use replicator_formats::wire::state::StateChangeReply;
use replicator_formats::wire::{ConnectionState as Conn, DiskState, ReplicaState, Role};

use super::{Parts, Router};
use crate::peer::admin::{self, AdminAction, change_state_and_reply};
use crate::peer::effect::Effect;
use crate::peer::negotiation::Change;
use crate::peer::shared::context::Context;
use crate::peer::shared::disk::generations;
use crate::peer::shared::sizes;
use crate::peer::units::blocks;

fn route_action(parts: &mut Parts, cx: &mut Context<'_>, action: AdminAction) {
    let state = cx.state();

    match action {
        AdminAction::Invalidate if admin::is_alone_as(cx, Role::Secondary) => {
            cx.mark_all_out_of_sync();
            return change_state_and_reply(cx, ReplicaState { disk: DiskState::Inconsistent, ..state });
        }
        AdminAction::InvalidatePeer if admin::is_alone_as(cx, Role::Primary) => {
            cx.mark_all_out_of_sync();
            return change_state_and_reply(cx, ReplicaState { peer_disk: DiskState::Inconsistent, ..state });
        }
        AdminAction::Invalidate => return parts.negotiation.request(cx, Change::ResyncFromPeer),
        AdminAction::InvalidatePeer => return parts.negotiation.request(cx, Change::ResyncToPeer),
        AdminAction::Verify(sectors) => {
            return parts.negotiation.request(cx, Change::Verify(blocks(&sectors)));
        }
        AdminAction::Outdate => return parts.negotiation.request(cx, Change::Outdate),

        AdminAction::PauseSync(paused_by_user) => {
            return change_state_and_reply(cx, ReplicaState { paused_by_user, ..state });
        }
        AdminAction::SuspendIo(suspended) => {
            if !suspended {
                parts.primary.resume_io(cx);
            }

            let new = admin::suspend_io(cx, suspended);
            return change_state_and_reply(cx, new);
        }

        AdminAction::NewGeneration { .. } | AdminAction::SkipInitialSync if !cx.disk.is_in_use() => {
            return cx.emit(Effect::Reply(Err(StateChangeReply::IS_DISKLESS)));
        }
        AdminAction::SkipInitialSync => {
            let new = parts.comparison.declare_identical(cx);
            return change_state_and_reply(cx, new);
        }
        AdminAction::NewGeneration { clear_bitmap } => {
            generations::start_with_new_base(cx);
            if clear_bitmap {
                cx.disk.mark_all_in_sync();
            }
        }

        AdminAction::PeerHasSpace => sizes::grow_without_peer(cx),
        AdminAction::Repromote(due) => parts.primary.schedule_return(cx, due),
    }

    cx.emit(Effect::Reply(Ok(())));
}

impl Router<'_> {
    pub fn admin_action(&mut self, action: AdminAction) -> Checked {
        // By resuming, the administrator asserts that the peer is fenced.
        if action == AdminAction::SuspendIo(false) && self.cx.state.suspended_fencing {
            self.run(|_, cx| admin::peer_fenced(cx, DiskState::Outdated))?;
        }

        self.run(|parts, cx| route_action(parts, cx, action))
    }

    pub fn detach(&mut self, is_forced: bool) -> Checked {
        if is_forced {
            self.begin_detach()
        } else {
            self.run(|parts, cx| parts.negotiation.request(cx, Change::Detach))
        }
    }

    pub fn detach_hung_disk(&mut self) -> Checked {
        // The peer's consent would never come in these states, because leaving them needs the disk. The peer cannot give up its own disk
        // in the meantime: it needs this node's consent, which is refused once this disk has failed.
        let awaits_disk = self.parts.resync.owes_confirmation()
            || matches!(self.cx.state.disk, DiskState::Attaching | DiskState::Negotiating);
        let keeps_peer_disk = self.cx.has_up_to_date_peer() && !self.cx.facts().has_granted_detach;

        self.detach(awaits_disk && keeps_peer_disk)
    }

    pub fn demote_for_restart(&mut self) -> Checked {
        let is_connected = self.cx.state.connection >= Conn::Connected;

        if self.run(|parts, cx| parts.primary.leave(cx))? {
            self.run(|parts, cx| parts.negotiation.request(cx, Change::Demote))?;
        }

        // The demotion clears the record of the connection, so set it afterwards.
        self.cx.disk.prepare_restart(is_connected);
        Ok(())
    }

    /// Promotes a returning primary if that is due. No volume's return may be undecided.
    pub fn advance_return(&mut self) -> Checked {
        let is_due = self.run(|parts, cx| {
            parts.negotiation.accepts_promotion(cx) && parts.primary.take_due_promotion(cx)
        })?;

        if is_due { self.run(|parts, cx| parts.negotiation.promote(cx, false)) } else { Ok(()) }
    }
}
