//! Suspends and resumes a device's I/O as its [`crate::suspensions`] require.

use base::Mono;
use base::invariant::Checked;
use block::Request;
use replicator_core::peer::AdminAction;

use super::{Administration, VolumeRequests};
use crate::api::SuspensionStatus;
use crate::disk::{DiskIoPurpose, DiskRoute};
use crate::error_code;
use crate::event_log::unix_us;
use crate::reply::{RequestOutcome, RequestRefusal};
use crate::resource::Context;
use crate::show::format_local_time;
use crate::suspensions::{CallingProcess, SUSPENSION_TIMEOUT, SUSPENSIONS_MAX};
use crate::waiters::AwaitedResult;

impl VolumeRequests {
    fn persist_suspensions(&self, cx: &Context<'_>) {
        let all = &mut cx.env.persisted_config().suspensions;

        if self.suspensions.is_empty() {
            all.remove(&self.minor);
        } else {
            all.insert(self.minor, self.suspensions.clone());
        }
    }
}

impl Administration {
    /// The active suspensions of a volume.
    pub fn suspensions(&mut self, number: u16) -> Checked<Vec<SuspensionStatus>> {
        Ok(self.volume(number)?.suspensions.view())
    }

    /// Suspends a device's I/O on behalf of `by`.
    pub fn suspend(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        by: &CallingProcess,
    ) -> Result<RequestOutcome, RequestRefusal> {
        // Check this before the suspension is added, because the caller repeats the whole request.
        if cx.resource.waiters.is_awaited(AwaitedResult::AdminAction(number)) {
            return Ok(RequestOutcome::Retry);
        }

        let volume = self.volume(number)?;
        let minor = volume.minor;
        let was_suspended = volume.suspensions.is_io_suspended();
        if !volume.suspensions.add(cx.env.now, unix_us() / 1_000_000, by.clone()) {
            let message =
                format!("I/O is already suspended by {SUSPENSIONS_MAX} callers; run resume-io first");
            return Err(RequestRefusal::new(error_code::INVALID_REQUEST, message).at(minor));
        }

        if let Some(suspension) = volume.suspensions.view().last() {
            tracing::info!(minor, caller = %suspension, timeout_seconds = SUSPENSION_TIMEOUT.as_secs(), "suspending I/O");
        }
        volume.persist_suspensions(cx);

        if was_suspended {
            return Ok(RequestOutcome::success());
        }
        Ok(self.start_action(cx, number, AdminAction::SuspendIo(true))?)
    }

    /// Flushes a device's completed writes to its local disk, so that a snapshot taken below the page cache includes them.
    pub fn flush_disk(cx: &mut Context<'_>, number: u16) -> Checked<RequestOutcome> {
        if cx.volume(number)?.volume.disk.is_none() {
            return Ok(RequestOutcome::success());
        }
        if cx.resource.waiters.is_awaited(AwaitedResult::Flushed(number)) {
            return Ok(RequestOutcome::Retry);
        }

        let receiver = cx.resource.waiters.add(AwaitedResult::Flushed(number));
        cx.volume(number)?.submit_disk_request(DiskIoPurpose::Flush, DiskRoute::Data, Request::flush());

        Ok(RequestOutcome::Deferred(receiver))
    }

    /// Ends the suspension of `by`. If it was the last one, I/O resumes, even if I/O was also suspended for another reason.
    pub fn resume(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        by: &CallingProcess,
    ) -> Result<RequestOutcome, RequestRefusal> {
        let volume = self.volume(number)?;
        let minor = volume.minor;

        // The end of a snapshot's suspension is not consent to continue without the marker.
        if !volume.suspensions.is_io_suspended() && cx.env.stale_peers.is_blocked_by_failure(minor) {
            tracing::warn!(minor, "continuing without a record that the peer has older data");
            if let Some(write) = cx.env.stale_peers.stop_waiting(minor) {
                cx.with_state_machine(|m, cx| m.superblock_saved(cx, number, write, true));
            }
            // A suspension for fencing needs a command of its own.
            return Ok(RequestOutcome::success());
        }
        if cx.resource.waiters.is_awaited(AwaitedResult::AdminAction(number)) {
            return Ok(RequestOutcome::Retry);
        }

        // Expire first, so that a caller that is too late learns it even before the timer has run.
        self.expire_suspensions(cx);
        let volume = self.volume(number)?;
        let was_active = volume.suspensions.is_io_suspended();
        let interrupted = volume.suspensions.resume(cx.env.now, by);
        volume.persist_suspensions(cx);

        let outcome = if volume.suspensions.is_io_suspended() {
            tracing::info!(minor, pid = by.pid, "resume-io received; I/O stays suspended for other callers");
            RequestOutcome::success()
        } else if was_active || interrupted.is_none() {
            self.start_action(cx, number, AdminAction::SuspendIo(false))?
        } else {
            RequestOutcome::success()
        };
        let Some(interrupted) = interrupted.as_ref().map(|suspension| suspension.view()) else {
            return Ok(outcome);
        };

        let state = cx.resource.state(number);
        let note = if state.suspended_fencing || state.suspended_no_data {
            "; I/O is now suspended waiting for the peer or its data: run `resume-io` again to override that"
        } else {
            ""
        };
        let message = format!(
            "the suspension by {interrupted} expired {} s after {}, and I/O resumed, so a snapshot taken for it is not a point-in-time image{note}",
            SUSPENSION_TIMEOUT.as_secs(),
            format_local_time(interrupted.since)
        );

        Err(RequestRefusal::new(error_code::INVALID_REQUEST, message).at(minor))
    }

    /// Expires suspensions whose callers have not resumed, and returns the next expiry time.
    pub fn expire_suspensions(&mut self, cx: &mut Context<'_>) -> Mono {
        let now = cx.env.now;

        for (&number, volume) in
            self.volumes.iter_mut().filter(|(_, volume)| volume.suspensions.next_deadline() <= now)
        {
            let expired = volume.suspensions.expire_due(now);
            let is_active = volume.suspensions.is_io_suspended();
            let note = if is_active { "I/O stays suspended for other callers" } else { "I/O resumes" };
            for suspension in expired.iter().map(|suspension| suspension.view()) {
                tracing::error!(
                    minor = volume.minor, caller = %suspension, since = %format_local_time(suspension.since),
                    timeout_seconds = SUSPENSION_TIMEOUT.as_secs(), outcome = note,
                    "suspend-io expired without resume-io"
                );
            }

            volume.persist_suspensions(cx);
            if !is_active {
                cx.with_state_machine(|m, cx| m.set_user_suspended(cx, number, false));
            }
        }

        self.volumes.values().map(|volume| volume.suspensions.next_deadline()).min().unwrap_or(Mono::NEVER)
    }

    pub(super) fn restore_suspensions(&mut self, cx: &mut Context<'_>, number: u16) -> Checked {
        let volume = self.volume(number)?;
        let Some(before) = cx.env.persisted_config().suspensions.get(&volume.minor).cloned() else {
            return Ok(());
        };
        volume.suspensions = before;

        self.expire_suspensions(cx);
        if self.volume(number)?.suspensions.is_io_suspended() {
            cx.with_state_machine(|m, cx| m.set_user_suspended(cx, number, true));
        }

        Ok(())
    }
}
