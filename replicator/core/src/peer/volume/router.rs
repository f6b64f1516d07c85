//! Runs the parts' transitions, applies their effects, and lets every part make progress after an event.

use base::invariant::{Checked, Violation};
use replicator_formats::wire::{ConnectionState as Conn, Role};

use super::Parts;
use crate::peer::comparison;
use crate::peer::effect::{ApplicationStep, Effect};
use crate::peer::operation::OperationId;
use crate::peer::shared::context::Context;
use crate::peer::shared::disk::{dirty_metadata, generations, lifecycle, log};
use crate::peer::shared::{reports, sizes};

/// A volume during one event.
pub struct Router<'a> {
    pub(super) parts: &'a mut Parts,
    pub(super) cx: Context<'a>,
}

impl<'a> Router<'a> {
    pub(super) fn new(parts: &'a mut Parts, cx: Context<'a>) -> Router<'a> {
        Router { parts, cx }
    }

    /// Runs a transition, and then its effects.
    #[inline]
    pub fn try_run<T>(
        &mut self,
        transition: impl FnOnce(&mut Parts, &mut Context<'a>) -> Checked<T>,
    ) -> Checked<T> {
        let outer_effects = self.cx.effects.len();
        let value = transition(self.parts, &mut self.cx)?;

        self.apply_effects_from(outer_effects)?;
        Ok(value)
    }

    /// The same for a transition that relies on no invariant.
    #[inline]
    pub fn run<T>(&mut self, transition: impl FnOnce(&mut Parts, &mut Context<'a>) -> T) -> Checked<T> {
        self.try_run(|parts, cx| Ok(transition(parts, cx)))
    }

    /// The effects form a stack, so that the depth of the calls does not depend on the number of waiting requests.
    fn apply_effects_from(&mut self, first: usize) -> Checked {
        let mut newest = first;

        loop {
            self.publish_facts();
            if self.cx.effects.len() == first {
                return Ok(());
            }

            self.cx.effects[newest..].reverse();
            if let Some(effect) = self.cx.effects.pop() {
                newest = self.cx.effects.len();
                self.apply(effect)?;
            }
        }
    }

    fn publish_facts(&mut self) {
        let facts = &mut self.cx.shared.facts;

        self.parts.primary.publish(facts);
        self.parts.resync.publish(facts);
        self.parts.negotiation.publish(facts);
    }

    fn apply(&mut self, effect: Effect) -> Checked {
        let parts = &mut *self.parts;
        let cx = &mut self.cx;

        match effect {
            Effect::Application(step) => parts.application.step(cx, step)?,
            Effect::PeerIo(step) => parts.peer_io.step(cx, step)?,
            Effect::Comparison(step) => comparison::step(cx, step),
            Effect::Resync(step) => parts.resync.step(cx, step)?,
            Effect::Repair(step) => parts.repairs.step(cx, step)?,

            Effect::ChangeState(new) => self.change_state(new)?,
            Effect::StartForcedGeneration => {
                // The promotion that follows must count as a change of the role, so that it is reported even on a primary.
                cx.state.role = Role::Primary;
                generations::start(cx);
                reports::send_uuids(cx);
                cx.state.role = Role::Secondary;
            }
            Effect::SendState => reports::send_state(cx),
            Effect::Send(packet) => cx.send(packet),
            Effect::SendMeta(packet) => cx.send_meta(packet),
            Effect::Notify(event) => cx.notify(event),
            Effect::Reply(result) => parts.negotiation.reply(cx, result),
            Effect::RequestDecided(result) => parts.primary.request_decided(cx, result),
            Effect::StartVerify(connection, blocks) => parts.verify.start(cx, connection, &blocks),
            Effect::BecomingTarget(cause) => parts.primary.becoming_target(cx, cause),

            Effect::DiskAttached => parts.primary.disk_attached(cx),
            Effect::BeginDetach => self.begin_detach()?,
            Effect::FailDisk => self.fail_disk()?,
            Effect::DataError => lifecycle::handle_data_error(cx),
            Effect::LogDiscarded => parts.application.forget_log(),

            Effect::ThawRequests => parts.application.step(cx, ApplicationStep::Thaw)?,
            Effect::WakeRequests => parts.application.step(cx, ApplicationStep::Wake)?,
            Effect::ResyncEnded => parts.application.record_resync_end(),
            Effect::StartRepair(bytes, requester) => parts.repairs.start(cx, &bytes, requester)?,
            Effect::OvertakeRepairs(sectors) => parts.repairs.overtake(&sectors),
            Effect::ResolveConflict(key) => parts
                .application
                .resolve_conflict(cx, key, |sectors, seq| parts.peer_io.has_applied(sectors, seq))?,
        }

        Ok(())
    }

    /// Makes all progress that has become possible.
    pub(super) fn advance(&mut self) -> Checked {
        loop {
            let mut made_progress = self.resume_requests()?;
            made_progress |= self.advance_resync()?;
            made_progress |= self.advance_requests()?;
            made_progress |= self.advance_disk()?;

            if !made_progress {
                self.parts.negotiation.release_replies(&mut self.cx);
                return Ok(());
            }
        }
    }

    /// Resumes the operations whose wait has ended. Those that have started go before those that are held.
    fn resume_requests(&mut self) -> Checked<bool> {
        let mut made_progress = self.run(|parts, cx| parts.application.resume_after_superblock(cx))?;
        made_progress |= self.run(|parts, cx| parts.peer_io.resume_after_superblock(cx))?;
        made_progress |= self.try_run(|parts, cx| parts.application.resume_admitted_writes(cx))?;
        made_progress |= self.run(|parts, cx| parts.application.resume_failures_on_peer(cx))?;

        while let Some(owner) = self.cx.ranges.next_ready() {
            self.range_granted(owner)?;
            made_progress = true;
        }

        Ok(self.run(|parts, cx| parts.application.resume_after_wakeup(cx))? || made_progress)
    }

    fn range_granted(&mut self, owner: OperationId) -> Checked {
        self.try_run(|parts, cx| match owner {
            OperationId::Write(key) => parts.application.send_write(cx, key),
            OperationId::Read(key) => parts.application.start_read(cx, key),
            OperationId::PeerWrite(key) => parts.peer_io.advance_write(cx, key),
            OperationId::PeerRead(key) => parts.peer_io.start_read(cx, key),
            OperationId::Repair(key) => parts.repairs.submit(cx, key),
            OperationId::Fetch(key) => parts.resync.target().request_blocks(cx, key),
            OperationId::Source(key) => parts.resync.source().start_or_queue(cx, key),
            OperationId::Verify(key) => parts.verify.request_digest(cx, key),
            _ => Err(Violation::new("a flush locks no range")),
        })
    }

    fn advance_resync(&mut self) -> Checked<bool> {
        let mut made_progress = self.run(|_, cx| lifecycle::apply_marks(cx))?;
        if self.cx.state.connection <= Conn::Connected && self.parts.resync.is_idle() {
            return Ok(made_progress);
        }

        made_progress |=
            self.run(|parts, cx| parts.resync.advance_start(cx, parts.peer_io.has_stale_writes()))?;
        made_progress |= self.run(|parts, cx| parts.resync.advance_unused(cx))?;
        made_progress |= self.try_run(|parts, cx| parts.resync.advance_source(cx))?;
        made_progress |= self.try_run(|parts, cx| parts.resync.advance_target(cx))?;
        made_progress |= self.run(|parts, cx| parts.resync.confirm_end(cx))?;
        made_progress |=
            self.run(|parts, cx| parts.resync.advance_ahead(cx, parts.peer_io.has_stale_writes()))?;
        Ok(made_progress)
    }

    fn advance_requests(&mut self) -> Checked<bool> {
        let mut made_progress = self.run(|parts, cx| parts.application.resume_delayed_writes(cx))?;
        made_progress |= self.run(|parts, cx| parts.application.resume_behind_displaced(cx))?;
        made_progress |=
            self.try_run(|parts, cx| parts.verify.advance(cx, parts.resync.requests_being_served() > 0))?;
        made_progress |= self.run(|parts, cx| sizes::advance(cx, parts.resync.owes_confirmation()))?;

        Ok(made_progress)
    }

    fn advance_disk(&mut self) -> Checked<bool> {
        let mut made_progress = log::advance(&mut self.cx);
        made_progress |=
            dirty_metadata::persist_after_demotion(&mut self.cx, self.parts.application.has_writes());
        made_progress |= dirty_metadata::persist_full_bitmap(&mut self.cx);
        made_progress |= self.try_run(|parts, cx| parts.peer_io.resume_marked_writes(cx))?;
        made_progress |= self.try_run(|parts, cx| {
            parts.peer_io.flush_superseding_writes(cx, |key| parts.application.is_write_at_disk(key))
        })?;

        made_progress |= self.run(|parts, cx| parts.primary.demote_if_due(cx))?;
        self.run(|parts, _| parts.primary.finish_demotion(|| parts.application.counts().users == 0))?;

        made_progress |= self.run(|_, cx| comparison::announce_attached_disk(cx))?;
        made_progress |= self.run(|_, cx| lifecycle::advance_detach(cx))?;
        lifecycle::submit_metadata_io(&mut self.cx);
        Ok(made_progress)
    }
}
