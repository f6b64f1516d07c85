//! The requests of administrators and applications.

use std::ops::Range;

use base::invariant::Checked;
use block::{IoError, IoErrorKind, Request};
use replicator_formats::wire::state::StateChangeReply;
use replicator_formats::wire::{DiskState, ReplicaState};

use super::ReplicatedResource;
use crate::peer::admin::{self, AdminAction};
use crate::peer::api::{CallContext, DiskAttachment, RoleRecovery, VolumeEvent};
use crate::peer::effect::{ApplicationStep, Requester};
use crate::peer::negotiation::Change;
use crate::peer::resync::SkipRequest;
use crate::peer::shared::disk::{OutOfSyncBatch, growth, lifecycle, superblock};
use crate::peer::shared::sizes;
use crate::peer::volume::Router;

impl ReplicatedResource {
    /// Routes a request whose caller waits for a reply, which even a stopped volume must give.
    fn request(
        &mut self,
        cx: &mut CallContext<'_>,
        volume: u16,
        event: impl FnOnce(&mut Router<'_>) -> Checked,
    ) {
        if self.violation(volume).is_some() {
            return self.notify(volume, VolumeEvent::AdminResult(Err(StateChangeReply::IS_DISKLESS)));
        }

        self.with_volume(cx, volume, event);
    }

    /// Attaches a disk to a volume.
    ///
    /// # Errors
    /// The disk's metadata cannot be used with this configuration.
    pub fn attach(
        &mut self,
        cx: &mut CallContext<'_>,
        volume: u16,
        disk: DiskAttachment,
    ) -> Result<(), IoError> {
        let result = self.run(cx, volume, |_, cx| lifecycle::attach(cx, disk));

        result.unwrap_or(Err(IoErrorKind::Gone.into()))
    }

    /// Detaches a volume's disk. Emits [`crate::peer::VolumeEvent::Detached`], or [`crate::peer::VolumeEvent::AdminResult`] if the detach is
    /// refused. `forced` detaches regardless of the consequences for the data.
    pub fn detach(&mut self, cx: &mut CallContext<'_>, volume: u16, forced: bool) {
        self.request(cx, volume, |router| router.detach(forced));
    }

    /// Detaches a disk that no longer completes requests, provided that the peer keeps an up-to-date disk. Emits the same events as
    /// [`Self::detach`].
    pub fn detach_hung_disk(&mut self, cx: &mut CallContext<'_>, volume: u16) {
        self.request(cx, volume, |router| router.detach_hung_disk());
    }

    /// Submits an application request. It completes through [`EngineAction::Finish`](crate::peer::api::EngineAction::Finish).
    pub fn submit(&mut self, cx: &mut CallContext<'_>, volume: u16, request: Request) {
        if let Some(stopped) = self.volumes.all().get(&volume).filter(|volume| volume.violation().is_some()) {
            return stopped.fail_request(&mut self.actions, request);
        }

        self.with_volume(cx, volume, |router| {
            router.try_run(|parts, cx| parts.application.submit(cx, request))
        });

        // A flush closes an epoch.
        self.send_flush_probe();
    }

    /// Records which checksum file the volume's disk uses from now on, or 0 for none.
    pub fn set_checksum_stamp(&mut self, cx: &mut CallContext<'_>, volume: u16, stamp: u64) {
        self.run(cx, volume, |_, cx| superblock::set_checksum_stamp(cx, stamp));
    }

    /// Moves the metadata of an attached disk that now has `disk_bytes`. [`VolumeEvent::DiskGrew`] follows, unless the disk fails or an
    /// earlier move is still running.
    pub fn grow_disk(&mut self, cx: &mut CallContext<'_>, volume: u16, disk_bytes: u64) {
        self.run(cx, volume, |_, cx| growth::begin(cx, disk_bytes));
    }

    /// Applies the configured size limit, and offers the peer a data area of `data_sectors`. With `assume_clean`, the new space is not
    /// resynced.
    pub fn resize(&mut self, cx: &mut CallContext<'_>, volume: u16, data_sectors: u64, assume_clean: bool) {
        self.run(cx, volume, |_, cx| sizes::resize(cx, data_sectors, assume_clean));
    }

    /// Answers [`VolumeEvent::PeerGrew`] with the size of the local data area, or with `None` after a failure.
    pub fn follow_resize(&mut self, cx: &mut CallContext<'_>, volume: u16, data_sectors: Option<u64>) {
        self.run(cx, volume, |_, cx| sizes::follow_resize(cx, data_sectors));
    }

    /// Starts to repair the suspect blocks in a byte range with the peer's copy.
    pub fn repair(&mut self, cx: &mut CallContext<'_>, volume: u16, bytes: Range<u64>) {
        self.with_volume(cx, volume, |router| {
            router.try_run(|parts, cx| parts.repairs.start(cx, &bytes, Requester::Scrubber))
        });
    }

    /// Returns false if the request has come too late.
    pub fn skip_unused(&mut self, cx: &mut CallContext<'_>, volume: u16, request: SkipRequest) -> bool {
        self.run(cx, volume, |parts, cx| parts.resync.skip_unused(cx, request)) == Some(true)
    }

    /// Promotes a volume. `forced` does so regardless of the state of its data. [`crate::peer::VolumeEvent::AdminResult`] follows.
    pub fn promote(&mut self, cx: &mut CallContext<'_>, volume: u16, forced: bool) {
        self.prepare_promotion(cx, volume, forced);
        self.request(cx, volume, |router| router.run(|parts, cx| parts.negotiation.promote(cx, forced)));
    }

    /// Emits [`crate::peer::VolumeEvent::ReturnAbandoned`] if the applications of a former primary cannot continue after this promotion.
    pub fn prepare_promotion(&mut self, cx: &mut CallContext<'_>, volume: u16, forced: bool) {
        self.run(cx, volume, |parts, cx| {
            // While a state change is pending, the promotion is refused and retried.
            if !parts.negotiation.is_busy(cx) {
                parts.primary.cancel_unverifiable_return(cx, forced);
            }
        });
    }

    /// Keeps a former primary secondary. Emits [`crate::peer::VolumeEvent::ReturnAbandoned`] if it was waiting to be promoted again.
    pub fn cancel_return(&mut self, cx: &mut CallContext<'_>, volume: u16) {
        self.run(cx, volume, |parts, cx| parts.primary.cancel_return(cx, RoleRecovery::Manual));
    }

    /// Demotes a volume.
    pub fn demote(&mut self, cx: &mut CallContext<'_>, volume: u16) {
        self.request(cx, volume, |router| {
            router.run(|parts, cx| parts.negotiation.request(cx, Change::Demote))
        });
    }

    /// Performs an administrative action on a volume. [`crate::peer::VolumeEvent::AdminResult`] follows.
    pub fn run_admin_action(&mut self, cx: &mut CallContext<'_>, volume: u16, action: AdminAction) {
        if matches!(action, AdminAction::Repromote(_)) {
            self.volumes.expect_return();
        }

        self.request(cx, volume, |router| router.admin_action(action));
    }

    /// Marks all of a disconnected secondary's data for replacement by the peer's.
    pub fn discard_data(&mut self, cx: &mut CallContext<'_>, volume: u16) {
        self.run(cx, volume, |_, cx| admin::discard_data(cx));
    }

    /// Adds ranges of blocks to a volume's next resync.
    pub fn mark_out_of_sync(&mut self, cx: &mut CallContext<'_>, volume: u16, ranges: Vec<Range<u64>>) {
        self.run(cx, volume, |_, cx| admin::mark_out_of_sync(cx, ranges));
    }

    /// Sets or clears a volume's user suspension, without an `AdminResult` event.
    pub fn set_user_suspended(&mut self, cx: &mut CallContext<'_>, volume: u16, suspended: bool) {
        self.run(cx, volume, |_, cx| {
            let new = admin::suspend_io(cx, suspended);
            cx.change_state(new);
            cx.emit(ApplicationStep::Thaw);
        });
    }

    /// Records that all blocks of a volume are being copied, so it no longer matters whether the disks were identical.
    pub fn record_full_sync(&mut self, cx: &mut CallContext<'_>, volume: u16) {
        self.run(cx, volume, |_, cx| superblock::record_full_comparison(cx));
    }

    /// resync-after: pauses a volume's resync while another device is resyncing.
    pub fn set_resync_after_paused(&mut self, cx: &mut CallContext<'_>, volume: u16, paused: bool) {
        self.run(cx, volume, |_, cx| cx.change_state(ReplicaState { paused_after: paused, ..cx.state() }));
    }

    /// Demotes this node for a daemon restart. Application requests wait for the next daemon.
    pub fn demote_for_restart(&mut self, cx: &mut CallContext<'_>) {
        self.each_volume(cx, |router| router.demote_for_restart());
    }

    /// Lets a resync start after [`crate::peer::VolumeEvent::BeforeResync`].
    pub fn allow_resync_start(&mut self, cx: &mut CallContext<'_>, volume: u16) {
        self.run(cx, volume, |parts, cx| parts.resync.handler_finished(cx));
    }

    /// Records that the disconnected peer is fenced, so that I/O continues without it.
    pub fn mark_peer_fenced(&mut self, cx: &mut CallContext<'_>) {
        self.each_volume(cx, |router| router.run(|_, cx| admin::peer_fenced(cx, DiskState::Outdated)));
    }

    /// The same as [`ReplicatedResource::mark_peer_fenced`], for a peer whose disks are known to be inconsistent.
    pub fn mark_peer_inconsistent(&mut self, cx: &mut CallContext<'_>) {
        self.each_volume(cx, |router| router.run(|_, cx| admin::peer_fenced(cx, DiskState::Inconsistent)));
    }

    /// Marks this secondary's disks as outdated, because the unreachable peer is primary.
    pub fn outdate_self(&mut self, cx: &mut CallContext<'_>) {
        self.each_volume(cx, |router| router.run(|_, cx| admin::outdate_self(cx)));
    }

    /// Writes a volume's superblock again, unchanged.
    pub fn rewrite_superblock(&mut self, cx: &mut CallContext<'_>, volume: u16) {
        self.run(cx, volume, |_, cx| superblock::rewrite(cx));
    }

    /// Demotes this node and fails its application requests, because the peer may continue without it. Call this only while
    /// disconnected.
    pub fn force_demote(&mut self, cx: &mut CallContext<'_>) {
        self.each_volume(cx, |router| router.run(|parts, cx| parts.primary.force_demote(cx)));
    }

    /// Lists the out-of-sync blocks, starting at `from`. See [`OutOfSyncBatch`].
    pub fn differing(
        &mut self,
        cx: &mut CallContext<'_>,
        volume: u16,
        from: u64,
        max_runs: usize,
    ) -> Option<OutOfSyncBatch> {
        self.run(cx, volume, |_, cx| cx.disk.differing(from, max_runs))?
    }

    /// Returns the device UUID and snapshot ID from a volume's metadata, for a new snapshot. Assigns them if necessary.
    pub fn ensure_snapshot_ids(&mut self, cx: &mut CallContext<'_>, volume: u16) -> Option<[u64; 2]> {
        self.run(cx, volume, |_, cx| superblock::ensure_snapshot_ids(cx))?
    }

    /// Clears the snapshot ID `uuid` from the metadata, because no such snapshot remains.
    pub fn clear_snapshot_id(&mut self, cx: &mut CallContext<'_>, volume: u16, uuid: u64) {
        self.run(cx, volume, |_, cx| superblock::clear_snapshot_id(cx, uuid));
    }
}
