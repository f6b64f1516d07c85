//! Peer writes that a local write supersedes, so that they are never performed here.
//!
//! The peer's application considers such a write complete, but the peer's flushes do not cover it, because a rejected write is
//! removed from its epoch. The write is therefore acknowledged only once the superseding write is durable on this disk. This cannot
//! deadlock, because the superseding write has already been submitted to the disk.

use base::invariant::Checked;
use replicator_formats::wire::MetaPacket;

use super::PeerIo;
use crate::peer::operation::{InternalFlush, PeerWriteKey, WriteKey};
use crate::peer::shared::context::Context;

/// Superseded peer writes that have not been acknowledged yet.
#[derive(Debug, Default)]
pub struct SupersededWrites {
    waiting: Vec<(PeerWriteKey, WriteKey)>,
    /// The peer writes that the flush in flight covers.
    covered: Vec<PeerWriteKey>,
}

impl SupersededWrites {
    pub fn add(&mut self, peer_write: PeerWriteKey, local_write: WriteKey) {
        self.waiting.push((peer_write, local_write));
    }

    pub fn peer_writes(&self) -> impl Iterator<Item = PeerWriteKey> {
        self.waiting.iter().map(|(peer_write, _)| peer_write).chain(&self.covered).copied()
    }
}

impl PeerIo {
    /// Flushes the superseding writes that have returned from the disk. Returns whether there were any.
    pub fn flush_superseding_writes(
        &mut self,
        cx: &mut Context<'_>,
        is_at_disk: impl Fn(WriteKey) -> bool,
    ) -> Checked<bool> {
        let SupersededWrites { waiting, covered } = &mut self.superseded;
        if waiting.is_empty() || !covered.is_empty() {
            return Ok(false);
        }

        let written = waiting.extract_if(.., |(_, local_write)| !is_at_disk(*local_write));
        covered.extend(written.map(|(peer_write, _)| peer_write));
        if covered.is_empty() {
            return Ok(false);
        }

        if cx.has_disk() {
            cx.flush(InternalFlush::Superseding { connection: self.connection });
        } else {
            self.superseding_flush_done(cx, self.connection)?;
        }
        Ok(true)
    }

    /// If the flush has failed, the disk was detached and no longer counts.
    pub fn superseding_flush_done(&mut self, cx: &mut Context<'_>, connection: u32) -> Checked {
        if connection != self.connection {
            return Ok(());
        }

        for key in std::mem::take(&mut self.superseded.covered) {
            self.reject_write(cx, key, MetaPacket::Superseded)?;
        }

        // This may have finished an epoch that has no other writes.
        self.epoch_ended(cx);
        Ok(())
    }
}
