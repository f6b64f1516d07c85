//! Online verify: compares the blocks of both disks by their digests while the device is in use.
//!
//! ```text
//!   started by this node:  Locking ─▶ Requested ─▶ Unread ─▶ Reading ─▶ compared, OV_RESULT
//!   started by the peer:   the resync's source reads and sends the digest; this part only counts
//! ```
//!
//! Writes to these blocks are delayed from the first read until the result is known, so a reported difference is never transient.
//! Whole chunks are compared first. If a chunk differs, its blocks are compared individually.

mod progress;

use std::collections::BTreeMap;
use std::ops::Range;

use base::Mono;
use base::invariant::{Checked, ensure, require};
use block::Request;
use replicator_formats::wire::packet::{BlockRequest, OvResult};
use replicator_formats::wire::{
    BlockId, ConnectionState as Conn, DataPacket, Digest, Extent, MetaPacket, ReplicaState,
};

use self::progress::OnlineVerify;
use crate::peer::api::VolumeEvent;
use crate::peer::buffer_copy;
use crate::peer::effect::Effect;
use crate::peer::operation::{Key, Table, VerifyKey};
use crate::peer::range_locks::RangeLockKind;
use crate::peer::shared::context::Context;
use crate::peer::shared::disk::superblock;
use crate::peer::units::{blocks, extent, sectors};

/// The number of blocks that one digest covers in the first comparison.
const CHUNK_BLOCKS: u64 = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Locking,
    Requested(BlockId),
    /// The peer's digest has arrived. Earlier peer writes to these blocks must complete first.
    Unread(Digest),
    Reading(Digest),
    /// The disk is still reading, but the verify was aborted.
    Abandoned,
}

/// Blocks that are being compared.
#[derive(Debug)]
struct Comparison {
    blocks: Range<u64>,
    sectors: Range<u64>,
    stage: Stage,
    requested_at: Mono,
}

#[derive(Debug, Default)]
pub struct Verify {
    /// `None` unless a verify is running.
    progress: Option<OnlineVerify>,
    comparisons: Table<VerifyKey, Comparison>,
    /// The requested comparisons, by their first sector.
    requested: BTreeMap<u64, VerifyKey>,
    unread: Vec<VerifyKey>,
}

fn report_differences(cx: &mut Context<'_>, run: &Range<u64>) {
    if !run.is_empty() {
        cx.notify(VolumeEvent::Differs { sectors: cx.size.sectors_of(run) });
    }
}

impl Verify {
    /// The number of blocks that remain to be compared.
    pub fn unverified(&self) -> Option<u64> {
        self.progress.as_ref().map(OnlineVerify::unverified)
    }

    pub fn is_idle(&self) -> bool {
        self.comparisons.is_empty()
    }

    pub fn next_deadline(&self) -> Option<Mono> {
        self.progress.as_ref()?.next_deadline()
    }

    pub fn tick(&mut self) {
        if let Some(progress) = &mut self.progress {
            progress.tick();
        }
    }

    #[track_caller]
    fn running(&mut self) -> Checked<&mut OnlineVerify> {
        require(self.progress.as_mut(), "only an abandoned comparison outlasts its verify")
    }

    /// Starts a verify that both nodes have agreed on.
    pub fn start(&mut self, cx: &Context<'_>, connection: Conn, blocks: &Range<u64>) {
        self.progress = Some(OnlineVerify::new(blocks, cx.size.blocks(), connection == Conn::VerifyT));
    }

    /// Starts more comparisons, and ends the verify after the last. `is_serving` says whether requests of the peer are outstanding.
    /// Returns whether there was progress.
    pub fn advance(&mut self, cx: &mut Context<'_>, is_serving: bool) -> Checked<bool> {
        let connection = cx.state().connection;
        let mut made_progress = false;

        let is_finished = match connection {
            Conn::VerifyT => !is_serving && self.progress.as_ref().is_some_and(OnlineVerify::is_peer_done),
            Conn::VerifyS => {
                made_progress = self.start_comparisons(cx)? | self.read_blocks(cx)?;
                self.progress.as_ref().is_none_or(OnlineVerify::is_finished)
            }
            _ => false,
        };

        if is_finished {
            self.finish(cx);
            cx.change_state(ReplicaState { connection: Conn::Connected, ..cx.state() });
        }
        if is_finished && connection == Conn::VerifyS {
            cx.emit(Effect::SendState);
        }
        Ok(made_progress || is_finished)
    }

    fn finish(&mut self, cx: &mut Context<'_>) {
        let Some(progress) = self.progress.take() else { return };

        report_differences(cx, progress.last_run());
        if progress.covers_device(cx.size.blocks()) {
            superblock::record_full_comparison(cx);
        }
        cx.notify(VolumeEvent::VerifyFinished { differing: progress.differing() });
    }

    /// Aborts the verify, because the connection or a disk is gone.
    pub fn stop(&mut self, cx: &mut Context<'_>) -> Checked {
        self.requested.clear();
        self.unread.clear();

        for key in self
            .comparisons
            .keys_where(|comparison| !matches!(comparison.stage, Stage::Reading(_) | Stage::Abandoned))
        {
            self.remove(cx, key)?;
        }
        for comparison in self.comparisons.values_mut() {
            comparison.stage = Stage::Abandoned;
        }

        if let Some(progress) = self.progress.take() {
            report_differences(cx, progress.last_run());
            cx.notify(VolumeEvent::VerifyAborted { unverified: progress.unverified() });
        }
        Ok(())
    }

    fn remove(&mut self, cx: &mut Context<'_>, key: VerifyKey) -> Checked<Comparison> {
        let comparison = self.comparisons.remove(key)?;

        cx.ranges.release(key, &comparison.sectors);
        Ok(comparison)
    }

    /// Records blocks that either node has found to differ.
    pub fn record_difference(&mut self, cx: &mut Context<'_>, blocks: Range<u64>) {
        cx.disk.marks.set(blocks.clone());
        superblock::record_blocks_differ(cx);

        if let Some(run) = self.progress.as_mut().and_then(|progress| progress.record_difference(blocks)) {
            report_differences(cx, &run);
        }
    }

    // A verify that this node has started.

    fn start_comparisons(&mut self, cx: &mut Context<'_>) -> Checked<bool> {
        let chunk_blocks = if cx.peer().verify_chunks { CHUNK_BLOCKS } else { 1 };
        let competing = cx.competing_io(cx.now);
        let mut has_started = false;

        while let Some(progress) = &mut self.progress
            && let Some(blocks) =
                progress.next_blocks(cx.now, competing, chunk_blocks, cx.config.resync_window_bytes)
        {
            let sectors = cx.size.sectors_of(&blocks);
            let key = self.comparisons.insert(Comparison {
                blocks,
                sectors: sectors.clone(),
                stage: Stage::Locking,
                requested_at: cx.now,
            });

            if cx.ranges.acquire(key, &sectors, RangeLockKind::Fetching) {
                self.request_digest(cx, key)?;
            }
            has_started = true;
        }

        Ok(has_started)
    }

    /// Asks the peer for the digest of blocks whose range is locked.
    pub fn request_digest(&mut self, cx: &mut Context<'_>, key: VerifyKey) -> Checked {
        let comparison = self.comparisons.get_mut(key)?;
        let extent = require(extent(&comparison.sectors), "a comparison fits in one packet")?;
        let id = if cx.peer().request_ids { key.block_id() } else { BlockId::SYNCER };

        comparison.stage = Stage::Requested(id);
        comparison.requested_at = cx.now;
        self.requested.insert(comparison.sectors.start, key);

        cx.send(DataPacket::OvRequest(BlockRequest { extent, id }));
        Ok(())
    }

    /// Takes the requested comparison to which a reply belongs.
    fn match_reply(&mut self, at: Extent, id: Option<BlockId>) -> Option<VerifyKey> {
        let comparison = self.comparisons.find(*self.requested.get(&at.sector().get())?)?;
        let is_match =
            comparison.sectors == sectors(at) && id.is_none_or(|id| comparison.stage == Stage::Requested(id));

        if is_match { self.requested.remove(&at.sector().get()) } else { None }
    }

    pub fn digest_received(
        &mut self,
        cx: &mut Context<'_>,
        request: BlockRequest,
        digest: Digest,
    ) -> Checked {
        let Some(key) = self.match_reply(request.extent, Some(request.id)) else {
            cx.unexpected_reply(format!(
                "received a verify digest for blocks that were not requested: {:?}",
                request.extent
            ));
            return Ok(());
        };

        let comparison = self.comparisons.get_mut(key)?;
        let blocks = comparison.blocks.clone();
        comparison.stage = Stage::Unread(digest);

        self.running()?.digest_received(&blocks);
        self.unread.push(key);
        Ok(())
    }

    /// Handles blocks that the peer could not read. They count as differing. Returns whether they belong to this verify.
    pub fn peer_read_failed(&mut self, cx: &mut Context<'_>, at: Extent) -> Checked<bool> {
        let Some(key) = self.match_reply(at, None) else { return Ok(false) };
        let blocks = self.remove(cx, key)?.blocks;

        self.running()?.peer_read_failed(&blocks);
        self.record_difference(cx, blocks);
        Ok(true)
    }

    /// Reads the blocks for which the peer has sent a digest. Returns whether there were any.
    fn read_blocks(&mut self, cx: &mut Context<'_>) -> Checked<bool> {
        let mut has_started = false;

        for key in std::mem::take(&mut self.unread) {
            let comparison = self.comparisons.get_mut(key)?;

            match comparison.stage {
                Stage::Unread(digest) if !cx.ranges.has_peer_write(&comparison.sectors) => {
                    comparison.stage = Stage::Reading(digest);
                    cx.ranges.change(key, &comparison.sectors, RangeLockKind::Resync);
                    cx.submit(key, cx.read_request(&comparison.sectors));
                    has_started = true;
                }
                _ => self.unread.push(key),
            }
        }

        Ok(has_started)
    }

    pub fn read_done(&mut self, cx: &mut Context<'_>, key: VerifyKey, request: &Request) -> Checked {
        let Comparison { blocks, sectors, stage, requested_at } = self.remove(cx, key)?;
        if request.result.is_err_and(|error| !cx.is_repairable(&error)) {
            cx.emit(Effect::FailDisk);
            return Ok(());
        }

        let algorithm = cx.parameters().and_then(|parameters| parameters.verify);
        let (Stage::Reading(digest), Some(algorithm), Some(extent)) = (stage, algorithm, extent(&sectors))
        else {
            return Ok(());
        };
        let count = blocks.end - blocks.start;
        let progress = self.running()?;
        progress.blocks_read(
            cx.now,
            cx.competing_io(cx.now),
            count,
            cx.now.since(requested_at),
            cx.config.resync_window_bytes,
        );

        let differs = request.result.is_err() || buffer_copy::digest(algorithm, &request.bufs) != digest;
        match (differs, count) {
            (false, _) => {}
            (true, 1) => self.record_difference(cx, blocks),
            (true, _) => progress.recheck_individually(blocks),
        }

        // The result for a chunk only ends the request. Its differing blocks are reported individually later.
        let equal = !differs || count > 1;
        let seq = cx.reports.next_seq();
        cx.send_meta(MetaPacket::OvResult(OvResult { extent, equal, seq }));
        Ok(())
    }

    // A verify that the peer has started.

    pub fn peer_requested(&mut self, at: Extent) {
        if let Some(progress) = &mut self.progress {
            progress.track_peer_request(&blocks(&sectors(at)));
        }
    }

    /// The peer returns to Connected once it has compared everything.
    pub fn peer_state_received(&mut self, cx: &Context<'_>, peer: &ReplicaState) {
        let is_finished = cx.state().connection == Conn::VerifyT && peer.connection == Conn::Connected;

        if let Some(progress) = self.progress.as_mut().filter(|_| is_finished) {
            progress.peer_finished();
        }
    }

    pub fn check_invariants(&self) -> Checked {
        let count = |is_counted: fn(Stage) -> bool| {
            self.comparisons.values().filter(|comparison| is_counted(comparison.stage)).count()
        };

        ensure(
            count(|stage| matches!(stage, Stage::Requested(_))) == self.requested.len(),
            "each requested comparison is indexed",
        )?;
        ensure(
            count(|stage| matches!(stage, Stage::Unread(_))) == self.unread.len(),
            "each unread comparison is queued",
        )?;
        ensure(
            self.progress.is_some() || count(|stage| stage != Stage::Abandoned) == 0,
            "only an abandoned comparison outlasts its verify",
        )
    }
}
