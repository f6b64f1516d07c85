//! Makes appends atomic across nodes.
//!
//! The kernel splits a system call into several WRITE requests after 256 pages or buffers, and does not mark the last request. The
//! node therefore keeps the glock until the call has returned. The kernel also does not pass on `RWF_APPEND`: it only sets the offset
//! to its own `i_size`, which may be outdated. If an offset could have come from an outdated `i_size`, the node asks the host whether
//! the caller meant to append.
//!
//! A call that stalls loses the glock. If another node then changes the file's size, the call ends with a short count.

use std::time::Duration;

use base::Mono;

use crate::fs::Glock;
use crate::node::cache::KernelCache;
use crate::node::error::NodeError;
use crate::node::executor::WaitTopic;
use crate::node::file_id::FileId;
use crate::node::safety_rules::{SafetyRule, is_enforced};
use crate::node::write_options::{WriteCall, WriteOptions};

/// A direct write request of fewer bytes than this cannot be full, so it is the last request of its system call.
const FULL_REQUEST_MIN: u64 = 256;
/// How often to check whether a call has returned, while another node waits.
const POLL_INTERVAL: Duration = Duration::from_micros(300);
/// The maximum time that another node waits for each request of a call.
const HOLD_TIMEOUT: Duration = Duration::from_secs(2);
/// More requests than one system call can send. The kernel limits a call to 2 GiB in 1,024 buffers, which makes at most 2,057
/// requests. The limit is needed because successive io_uring and AIO writes look like one call.
const LATE_REQUESTS_MAX: u32 = 2100;
/// Only the last request of a call, or one with at least 128 partial pages, is smaller than this.
const LARGE_REQUEST_MIN: u64 = 512 << 10;
/// More small requests than one system call can send. Its buffers have at most 2,048 partial pages.
const LATE_SMALL_REQUESTS_MAX: u32 = 64;

/// A write system call that may send more WRITE requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OpenCall {
    call: WriteCall,
    /// How many of its requests were accepted while another node was waiting, and how many of those were small.
    late_requests: u32,
    late_small_requests: u32,
    /// The offset that the kernel would give the call's next request.
    next_offset: u64,
    /// Where the call's data ends in the file.
    end: u64,
}

/// Keeps a file's glock on this node until the guard is dropped. Another node waits for at most [`HOLD_TIMEOUT`].
pub(crate) struct GlockHold<'a>(&'a KernelCache, FileId);

impl Drop for GlockHold<'_> {
    fn drop(&mut self) {
        self.0.update_referenced(self.1, |state| state.glock_holds = state.glock_holds.saturating_sub(1));
        self.0.mount.tasks.wake(WaitTopic::Glock(self.1.glock()));
    }
}

fn may_continue(len: u64, options: &WriteOptions) -> bool {
    len >= FULL_REQUEST_MIN || options.is_cached
}

impl KernelCache {
    pub(crate) fn hold_glock(&self, file: FileId) -> GlockHold<'_> {
        self.update_referenced(file, |state| state.glock_holds += 1);
        GlockHold(self, file)
    }

    /// Whether this request needs [`WriteOptions::call`], because it may begin or continue an append that spans several requests.
    pub fn needs_write_call(&self, file: FileId, (offset, len): (u64, u64), options: &WriteOptions) -> bool {
        let is_needed = self.update_referenced(file, |state| {
            let extends = options.appends || offset.saturating_add(len) > state.size.low;
            state.open_call.is_some()
                || state.cut_call.is_some()
                || may_continue(len, options) && (extends || state.size.may_be_stale_end(offset))
        });
        self.mount.is_shared() && !options.is_mapped && is_needed == Some(true)
    }

    /// Admits the next request of an open call immediately. A new call waits if the glock is about to go to another node.
    ///
    /// If the request continues a call, returns where that call's data ends in the file.
    pub(crate) async fn admit_write(
        &self,
        file: FileId,
        (offset, len): (u64, u64),
        call: Option<WriteCall>,
    ) -> Result<Option<u64>, NodeError> {
        let topic = WaitTopic::Glock(file.glock());
        let is_hold_expired = || self.glocks.peek(file.glock(), |entry| entry.is_hold_expired);
        let is_late = is_hold_expired();

        let admitted = self.update_referenced(file, |state| {
            let is_continued = |open: &OpenCall| Some(open.call) == call && open.next_offset == offset;

            // That many small requests cannot be one call, so they need not be contiguous.
            state.open_call.take_if(|open| {
                Some(open.call) != call || open.late_small_requests >= LATE_SMALL_REQUESTS_MAX
            });
            let end = state.cut_call.take().or(state.open_call).filter(is_continued).map(|open| open.end);

            state.open_call.take_if(|open| open.late_requests >= LATE_REQUESTS_MAX);
            if let Some(open) = state.open_call.as_mut().filter(|_| is_late) {
                open.late_requests += 1;
                open.late_small_requests += u32::from(len < LARGE_REQUEST_MIN);
            }
            (state.open_call.is_some(), end)
        });

        let (continues, end) = admitted.unwrap_or_default();
        if is_late && !continues {
            self.mount.tasks.wake(topic);
            self.mount.until(topic, || !is_hold_expired() || self.mount.is_killed()).await?;
        }
        Ok(end)
    }

    /// Records that the data of a request has been written up to `end`, and that its call may send another request.
    pub(crate) fn record_write_call(
        &self,
        file: FileId,
        (offset, len): (u64, u64),
        end: u64,
        options: &WriteOptions,
    ) {
        let call = options.call.filter(|_| may_continue(len, options) && is_enforced(SafetyRule::HoldAppend));
        self.update_referenced(file, |state| {
            let (late_requests, late_small_requests) =
                state.open_call.map_or((0, 0), |open| (open.late_requests, open.late_small_requests));
            let next_offset = offset.saturating_add(len);

            state.cut_call = None;
            state.open_call =
                call.map(|call| OpenCall { call, late_requests, late_small_requests, next_offset, end });
        });
    }

    /// The write call that may send more requests for the file.
    pub fn open_write_call(&self, file: FileId) -> Option<WriteCall> {
        self.update_referenced(file, |state| state.open_call.map(|open| open.call))?
    }

    /// Whether the kernel is writing back and dropping pages of the file, for example because its glock goes to another node.
    pub fn is_evicting_pages(&self, file: FileId) -> bool {
        self.glocks.peek(file.glock(), |entry| entry.is_writing_back)
            || self.files.borrow().invalidations.values().any(|other_file| *other_file == file)
    }

    /// Whether a request or an open call still needs the glock.
    pub(crate) fn is_glock_held(&self, glock: Glock) -> bool {
        let Glock::Inode(at) = glock else { return false };
        let files = self.files_at(at);
        files.into_iter().any(|file| {
            self.update_referenced(file, |state| state.glock_holds > 0 || state.open_call.is_some())
                == Some(true)
        })
    }

    /// Waits until no request and no open call needs the glock; returns false after a timeout.
    pub(crate) async fn await_glock_holds(&self, glock: Glock) -> Result<bool, NodeError> {
        let Glock::Inode(at) = glock else { return Ok(true) };
        let mut deadline = Mono::ZERO;
        let mut progress = None;

        while self.is_glock_held(glock) {
            let files = self.files_at(at);
            let mut requests = 0;

            for file in &files {
                let Some((holds, Some(open))) =
                    self.update_referenced(*file, |state| (state.glock_holds, state.open_call))
                else {
                    continue;
                };

                requests += open.late_requests;
                if holds == 0 && self.mount.host.has_returned(open.call) {
                    self.update_referenced(*file, |state| state.open_call = None);
                }
            }

            let now = self.mount.host.now();
            if progress < Some(requests) {
                deadline = now + HOLD_TIMEOUT;
                progress = Some(requests);
            } else if now >= deadline {
                for file in files {
                    self.update_referenced(file, |state| {
                        state.cut_call = state.open_call.take().or(state.cut_call);
                    });
                }
                return Ok(false);
            }

            self.mount
                .until_or_deadline(WaitTopic::Glock(glock), now + POLL_INTERVAL, || {
                    !self.is_glock_held(glock)
                })
                .await?;
        }

        Ok(true)
    }
}
