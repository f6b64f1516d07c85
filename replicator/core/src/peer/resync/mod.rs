//! Resync. The node with the older data, the target, requests the marked blocks, and the source sends them.
//!
//! ```text
//!   source: WFBitMapS ── flush, SYNC_UUID ──▶ SyncSource ─▶ Connected
//!   target: WFBitMapT ─▶ WFSyncUUID ────────▶ SyncTarget ─▶ Connected
//!           └─────────── start ────────────┘  source, target   end
//! ```
//!
//! Once the source reads a block, no application on either node writes to that block until the acknowledgement. Older data therefore
//! never overwrites newer data. A bit is cleared only when the data can no longer be lost.

mod ahead;
mod end;
mod exchange;
mod fallback;
mod pass;
mod source;
mod sparse;
mod start;
mod target;
mod unused_blocks;

use base::Mono;
use base::invariant::Checked;
use replicator_formats::wire::ConnectionState as Conn;

use self::ahead::AheadBackoff;
pub use self::ahead::congestion;
use self::end::ResyncEnd;
use self::exchange::BitmapExchange;
use self::fallback::ResyncFallback;
use self::source::Source;
pub use self::source::SourceRequestKind;
use self::start::Preparation;
use self::target::Target;
use self::unused_blocks::UnusedBlocks;
pub use self::unused_blocks::{SkipProgress, SkipRequest, SkipTicket};
use crate::peer::effect::ResyncStep;
use crate::peer::shared::Facts;
use crate::peer::shared::context::Context;
use crate::peer::shared::disk::superblock;

/// This node's side of a resync, in either role.
#[derive(Debug, Default)]
pub struct Resync {
    exchange: BitmapExchange,
    preparation: Preparation,
    /// Counts the flushes before a resync from this node.
    source_flushes: u32,
    target: Target,
    source: Source,
    end: ResyncEnd,
    fallback: ResyncFallback,
    unused: UnusedBlocks,
    ahead: AheadBackoff,
}

impl Resync {
    pub fn publish(&self, facts: &mut Facts) {
        facts.is_sending_bitmap = self.exchange.is_sending();
        facts.awaits_resync_confirmation = self.end.awaits_confirmation();
        facts.is_resync_end_unnoticed = self.end.is_unnoticed();
    }

    pub fn target(&mut self) -> &mut Target {
        &mut self.target
    }

    /// This side also serves the peer's verify.
    pub fn source(&mut self) -> &mut Source {
        &mut self.source
    }

    /// Whether nothing is left to do after the last resync.
    pub fn is_idle(&self) -> bool {
        self.source.is_empty()
            && self.unused.is_idle()
            && !self.owes_confirmation()
            && self.ahead.is_stopped()
    }

    pub fn fetches_in_flight(&self) -> usize {
        self.target.fetches_in_flight()
    }

    pub fn requests_being_served(&self) -> usize {
        self.source.len()
    }

    /// Whether the peer has too many outstanding requests.
    pub fn is_full(&self) -> bool {
        self.source.is_full()
    }

    pub fn next_deadline(&self) -> Option<Mono> {
        self.target.next_deadline().into_iter().chain(self.ahead.next_deadline()).min()
    }

    pub fn step(&mut self, cx: &mut Context<'_>, step: ResyncStep) -> Checked {
        match step {
            ResyncStep::Prepare => self.prepare(),
            ResyncStep::GoAhead => self.go_ahead(cx),
            ResyncStep::ResumeEarlyUuid => self.resume_early_uuid(cx),
            ResyncStep::CancelUnstartedRequests => self.source.cancel_unstarted(cx)?,
            ResyncStep::FetchFailed(key) => self.target.fetch_failed(cx, key)?,
            ResyncStep::TargetFinished => self.target_finished(cx),
            ResyncStep::AnnounceEnd { as_target } => self.announce_end(cx, as_target),

            ResyncStep::HostSurvived => self.fallback.record_host_survived(),
            ResyncStep::EvaluateFallback(differs_only_by_crash) => {
                self.fallback.evaluate(differs_only_by_crash);
            }
            ResyncStep::DiscardFallback => self.fallback.discard(),
            ResyncStep::DistrustDigests => self.source.set_stale_digests(true),
        }

        Ok(())
    }

    /// Call this with each new state.
    pub fn state_changed(&mut self, cx: &mut Context<'_>) {
        self.unused.void_ticket(cx.disk.bitmap());
    }

    /// Clears the bits of the blocks that the target has acknowledged, and ends the resync after the last. Returns whether there was progress.
    pub fn advance_source(&mut self, cx: &mut Context<'_>) -> Checked<bool> {
        let has_cleared = self.source.clear_acknowledged_blocks(cx)?;

        Ok(self.try_end_as_source(cx, has_cleared) || has_cleared)
    }

    /// Requests more blocks and writes the received ones, and ends the resync after the last. Returns whether there was progress.
    pub fn advance_target(&mut self, cx: &mut Context<'_>) -> Checked<bool> {
        if !matches!(cx.state().connection, Conn::SyncTarget | Conn::Behind) {
            return Ok(false);
        }

        let made_progress = self.target.advance(cx, self.unused.fetch_limit())?;
        Ok(self.try_end_as_target(cx) || made_progress)
    }

    /// Abandons the resync, because the connection or a disk is gone. Queued marks are still applied.
    pub fn stop(&mut self, cx: &mut Context<'_>) -> Checked {
        self.exchange.stop(cx.disk.bitmap());
        self.preparation = Preparation::default();
        self.end.discard_target_report();

        self.target.stop(cx)?;
        self.source.stop(cx)
    }

    /// Falls back to the saved generations after the source is lost. Returns whether the disk is as usable as before the resync.
    pub fn fall_back(&mut self, cx: &mut Context<'_>) -> bool {
        let (has_all_writes, uuids) = self.fallback.take();

        if let Some(before) = uuids {
            superblock::update_generations(cx, |uuids| *uuids = before);
        }
        has_all_writes && (Conn::WFBitMapT..=Conn::PausedSyncT).contains(&cx.state().connection)
    }

    pub fn check_invariants(&self) -> Checked {
        self.target.check_invariants()?;
        self.source.check_invariants()
    }
}
