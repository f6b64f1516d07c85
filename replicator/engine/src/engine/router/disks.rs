//! Attaches and detaches a resource's disks, and passes on their requests and results.

use std::sync::Arc;

use base::invariant::Checked;
use block::{IoErrorKind, Request};
use checksums::Access;
use replicator_core::peer::DiskToken;
use replicator_core::snapshot::Snapshot;
use replicator_formats::conf::options::DiskOptions;
use replicator_formats::ondisk::{Superblock, SuperblockFlags};

use super::Router;
use crate::api::LastPeerState;
use crate::disk::backing::BackingDisk;
use crate::disk::{AttachedDisk, DiskIoPurpose, DiskPolicy};
use crate::divergence::{self, CreateError, FinishedStore};
use crate::error_code;
use crate::integrity::PreparedChecksums;
use crate::reply::{DeferredReply, RequestRefusal, ok};
use crate::waiters::AwaitedResult;

/// The peer's last state according to a disk's superblock.
fn last_peer_state(superblock: &Superblock) -> LastPeerState {
    let flags = superblock.flags;
    match (flags.has(SuperblockFlags::PEER_OUTDATED), flags.has(SuperblockFlags::CONNECTED)) {
        (true, false) => LastPeerState::Outdated,
        (false, false) => LastPeerState::Disconnected,
        (_, true) => LastPeerState::Connected,
    }
}

impl Router<'_> {
    /// Applies a volume's new options, and attaches a disk to it.
    pub fn attach(
        &mut self,
        number: u16,
        options: &DiskOptions,
        path: String,
        backing: &BackingDisk,
        prepared: PreparedChecksums,
    ) -> Result<(), RequestRefusal> {
        self.cx.set_disk_options(number, options)?;
        let context = self.cx.env.ring.channel_context();
        let channels = backing.open_channels(&path, &context)?;

        let cx = self.cx.volume(number)?;
        if cx.volume.disk.is_some() {
            return Err(RequestRefusal::already_attached_error());
        }
        let device_sectors = cx.machine.geometry(number).map_or(0, |geometry| geometry.size_bytes / 512);
        backing
            .check_capacity(options.size_sectors, device_sectors)
            .map_err(|reason| RequestRefusal::new(error_code::DISK_TOO_SMALL, format!("{path}: {reason}")))?;

        // Copy-on-write resumes before the volume has the disk, so that no write bypasses a snapshot.
        let superblock = &backing.attachment.superblock;
        let minor = cx.volume.minor;
        let disk = AttachedDisk::new(path, backing, channels, (cx.resource_name, minor), &context);
        disk.configure(DiskPolicy::of(options));
        if let Some(catalog) = self.catalog {
            divergence::resume_copy_on_write(
                &disk,
                minor,
                superblock.snapshot_uuid,
                catalog,
                self.me.clone(),
            )?;
        }

        cx.volume.disk = Some(disk);
        cx.volume.read_path.set_disk(Some(Arc::clone(&backing.disk)));
        cx.volume.last_peer_state = last_peer_state(superblock);
        if cx.volume.last_peer_state == LastPeerState::Outdated {
            self.fencing.expect_unfencing(self.cx.resource);
        }
        self.cx.env.disks.keep_watching(self.cx.env.now);

        // The checksums are in place before the state machine can write.
        let mut attachment = backing.attachment;
        attachment.superblock.checksum_stamp = self.cx.checksums(number)?.install(prepared).unwrap_or(0);
        let result = self.cx.with_state_machine(|m, cx| {
            let result = m.attach(cx, number, attachment);
            if attachment.superblock != *superblock {
                m.set_checksum_stamp(cx, number, attachment.superblock.checksum_stamp);
            }
            result
        });

        result.map_err(|e| RequestRefusal::new(error_code::NOMEM, e.to_string()))
    }

    /// Releases a disk that the state machine no longer uses.
    pub(super) fn on_detached(&mut self, number: u16) -> Checked {
        // Every user lets go of the disk before the caller gets its reply, because the caller may open the disk next.
        let mut checksums = self.cx.checksums(number)?;
        checksums.cx.volume.read_path.set_disk(None);
        checksums.stop_scrubber();
        let channels = checksums.cx.volume.disk.take().map(AttachedDisk::close);
        self.cx.env.disks.track_detached(channels.unwrap_or_default());

        self.cx.resource.waiters.reply_success(AwaitedResult::Detached(number));
        Ok(())
    }

    pub(super) fn submit_data_request(
        &mut self,
        number: u16,
        token: DiskToken,
        access: Option<Access>,
        request: Request,
    ) {
        if let Some(mut checksums) = self.cx.find_checksums(number) {
            checksums.record_write(&request);
            checksums.cx.submit_data_request(token, access, request);
        } else {
            self.cx.env.disks.submit(
                (self.cx.resource.key(), number),
                DiskIoPurpose::Data(token),
                None,
                request,
            );
        }
    }

    /// Handles a completed disk request. The volume may be gone, because a detach does not wait for the requests that it aborts.
    pub(in crate::engine) fn complete_disk_request(
        &mut self,
        number: u16,
        purpose: DiskIoPurpose,
        request: Request,
    ) {
        let mut found = self.cx.find_volume(number);
        if let (Err(error), Some(cx)) = (&request.result, &mut found)
            && !checksums::is_mismatch(error)
            && let Some(disk) = &mut cx.volume.disk
        {
            disk.log_first_error(cx.volume.minor, &request, error);
        }

        match (purpose, found) {
            (DiskIoPurpose::Data(token), Some(mut cx)) => cx.complete_data_request(token, request),
            (DiskIoPurpose::Superblock { number: write, revision }, Some(mut cx)) => {
                let is_saved = request.result.is_ok();
                if is_saved {
                    cx.env.shared.revisions.record_persisted(cx.volume.minor, revision);
                }
                if !is_saved || !cx.env.stale_peers.delay_superblock(cx.volume.minor, write) {
                    cx.with_state_machine(|m, cx, number| m.superblock_saved(cx, number, write, is_saved));
                }
            }
            (DiskIoPurpose::Invalidation { number: write }, Some(mut cx)) => {
                cx.with_state_machine(|m, cx, number| m.superblock_saved(cx, number, write, false));
            }
            (DiskIoPurpose::Metadata(id), Some(mut cx)) => {
                let bytes = request.bufs.first().map_or(&[][..], |buf| buf);
                let bytes = request.result.is_ok().then_some(bytes);
                cx.with_state_machine(|m, cx, number| m.metadata_done(cx, number, id, bytes));
            }
            (DiskIoPurpose::SecondaryRead(id), _) => {
                // The promoting device may have been fenced in the meantime.
                let is_fenced = self.cx.env.promoting.get(id).is_none();
                let result = if is_fenced { Err(IoErrorKind::Fenced.into()) } else { request.result };
                self.cx.env.complete(request, result);
            }
            (DiskIoPurpose::Flush, _) => {
                let failed = |error| {
                    RequestRefusal::new(
                        error_code::IO_MD_DISK,
                        format!("the disk could not be flushed: {error}"),
                    )
                    .to_reply()
                };
                let reply = request.result.map_or_else(failed, |()| ok(String::new()));
                self.cx.resource.waiters.reply(AwaitedResult::Flushed(number), &DeferredReply::Done(reply));
            }
            (_, None) => {}
        }
    }

    /// Checks a volume's disk, if it has one, at the end of `round`. Its oldest request has waited for `rounds_waited`.
    pub(in crate::engine) fn watch_disk(&mut self, number: u16, round: u64, rounds_waited: u64) -> Checked {
        let mut checksums = self.cx.checksums(number)?;
        if checksums.cx.volume.disk.is_none() {
            return Ok(());
        }

        checksums.cx.env.disks.keep_watching(checksums.cx.env.now);
        checksums.cx.watch_disk(rounds_waited)?;
        checksums.finish_switch(round - rounds_waited);
        self.review_integrity(number);

        Ok(())
    }

    /// Starts to use a divergence snapshot's new store. Returns `None` if the volume has been deleted.
    pub(in crate::engine) fn finish_store(
        &mut self,
        number: u16,
        created: Result<Arc<Snapshot>, CreateError>,
    ) -> Option<FinishedStore> {
        let (parts, cx) = self.cx.find_parts(number)?;
        Some(parts.divergence.finish_store(&cx, created, self.catalog?, self.me))
    }
}
