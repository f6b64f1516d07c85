//! Routes the disk's completions and the timers.

use base::invariant::{Checked, Violation};
use block::{IoErrorKind, Request};
use replicator_formats::ondisk::MetadataIoId;

use super::Router;
use crate::peer::effect::Effect;
use crate::peer::operation::{InternalFlush, OperationId};
use crate::peer::shared::disk::{lifecycle, superblock};

impl Router<'_> {
    pub fn disk_done(&mut self, owner: OperationId, request: Request) -> Checked {
        let is_ok = request.result.is_ok();
        let application = &self.parts.application;

        // The application must get its request back, even if the volume stops now.
        let is_orphan = application.owns_request(owner) && !application.contains(owner);
        let counted = self.cx.disk.data_completed();
        if is_orphan || counted.is_err() {
            if application.owns_request(owner) {
                self.cx.finish(request, Err(IoErrorKind::Fenced.into()));
            }
            return counted.and(Err(Violation::new("a request at the disk has its operation")));
        }

        self.try_run(|parts, cx| match owner {
            OperationId::Write(key) => parts.application.write_done(cx, key, request),
            OperationId::Read(key) => parts.application.read_done(cx, key, request),
            OperationId::Flush(key) => parts.application.flush_done(cx, key, request, is_ok),
            OperationId::PeerWrite(key) => parts.peer_io.disk_done(cx, key, request),
            OperationId::PeerRead(key) => parts.peer_io.read_done(cx, key, request),
            OperationId::Repair(key) => parts.repairs.disk_done(cx, key, request.result),
            OperationId::Fetch(key) => parts.resync.target().disk_done(cx, key, &request),
            OperationId::Source(key) => parts.resync.source().read_done(cx, key, request),
            OperationId::Verify(key) => parts.verify.read_done(cx, key, &request),

            // The disk may have lost any write that this flush should have covered.
            OperationId::InternalFlush(_) if !is_ok => {
                cx.emit(Effect::FailDisk);
                Ok(())
            }
            OperationId::InternalFlush(_) => Ok(()),
        })?;

        if let OperationId::InternalFlush(flush) = owner { self.flush_done(flush, is_ok) } else { Ok(()) }
    }

    fn flush_done(&mut self, flush: InternalFlush, is_ok: bool) -> Checked {
        self.try_run(|parts, cx| {
            match flush {
                InternalFlush::Epoch(key) => parts.peer_io.epoch_flush_done(cx, key, is_ok)?,
                InternalFlush::Superseding { connection } => {
                    parts.peer_io.superseding_flush_done(cx, connection)?;
                }
                InternalFlush::Log { covers } => cx.disk.unflushed.end_flush(covers, is_ok),
                _ if !is_ok => {}
                InternalFlush::Resync { resync } => parts.resync.target().flush_done(cx, resync)?,
                InternalFlush::Source { number } => parts.resync.source_flush_done(number),
                InternalFlush::Final => cx.disk.final_flush_completed(),
            }

            Ok(())
        })
    }

    pub fn metadata_done(&mut self, id: MetadataIoId, bytes: Option<&[u8]>) -> Checked {
        self.cx.disk.metadata_completed()?;

        self.try_run(|_, cx| lifecycle::metadata_done(cx, id, bytes))
    }

    pub fn superblock_saved(&mut self, revision: u64, is_ok: bool) -> Checked {
        self.cx.disk.metadata_completed()?;

        self.try_run(|_, cx| superblock::saved(cx, revision, is_ok))
    }

    /// Runs the due timers. A throttled resync may continue, and a wait for the peer may expire.
    pub fn tick(&mut self) -> Checked {
        self.run(|parts, cx| {
            parts.primary.tick(cx);
            parts.resync.target().tick(cx.now);
            parts.verify.tick();
        })
    }
}
