//! A channel wrapper that enforces the rules of [`WriteLossTracker`].

use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use super::{FlushStart, WriteLossTracker};
use crate::{Channel, CompletionHandler, FastRead, IoError, IoErrorKind, Op, Request};

/// A function that checks for a failed writeback. It returns the error if a writeback has failed since any of the device's channels
/// last checked.
pub type WritebackErrorCheck = Box<dyn Fn() -> Option<IoError>>;

impl WriteLossTracker {
    /// Wraps `lower`, a channel of the device whose losses are tracked. If `volatile` is false, the device treats every write as
    /// FUA. Without `writeback_error`, only the result of each request reveals a loss.
    pub fn guard(
        self: &Arc<Self>,
        lower: Rc<dyn Channel>,
        volatile: bool,
        writeback_error: Option<WritebackErrorCheck>,
    ) -> Rc<dyn Channel> {
        Rc::new_cyclic(|me| LossGuard {
            me: Weak::clone(me),
            lower,
            loss_tracker: Arc::clone(self),
            volatile,
            writeback_error,
            advanced_generation: Cell::new(false),
        })
    }
}

struct LossGuard {
    me: Weak<LossGuard>,
    lower: Rc<dyn Channel>,
    loss_tracker: Arc<WriteLossTracker>,
    volatile: bool,
    writeback_error: Option<WritebackErrorCheck>,
    /// Whether this channel has a flush in flight that advanced `WriteLossTracker::flush_generation`.
    advanced_generation: Cell<bool>,
}

impl Channel for LossGuard {
    fn submit(&self, mut request: Request) {
        let token = match request.op {
            Op::Read | Op::Map | Op::Share { .. } => return self.lower.submit(request),
            Op::Flush => {
                let flush_start = self.loss_tracker.on_flush_submitted();
                self.advanced_generation
                    .set(self.advanced_generation.get() || flush_start.advanced_generation);
                flush_start.token()
            }
            Op::Write { .. } | Op::Discard | Op::WriteZeroes { .. } => self.loss_tracker.epoch(),
        };

        if let Some(me) = self.me.upgrade() {
            request.push_frame(me, token);
        }

        self.lower.submit(request);
    }

    fn read_now(&self, offset: u64, len: u32, lend: bool) -> Option<FastRead> {
        self.lower.read_now(offset, len, lend)
    }

    fn write_now(&self, offset: u64, data: &[u8]) -> bool {
        let epoch = self.loss_tracker.epoch();
        let is_written = self.volatile && self.lower.write_now(offset, data);
        if is_written {
            self.loss_tracker.record_write(epoch, offset, data.len() as u64);
        }
        is_written
    }
}

impl CompletionHandler for LossGuard {
    fn complete(&self, token: u64, request: Request) {
        let offset = request.offset;
        let len = request.len;
        let mut result = request.result;

        let writeback_error = || match &self.writeback_error {
            Some(writeback_error) => writeback_error(),
            None => result.err().filter(|e| e.kind != IoErrorKind::Unsupported),
        };

        match request.op {
            Op::Flush => {
                let flush_start = FlushStart::of(token);
                self.advanced_generation
                    .set(self.advanced_generation.get() && !flush_start.advanced_generation);
                result = self.loss_tracker.on_flush_completed(flush_start, result, writeback_error);
            }
            Op::Write { fua } if fua || !self.volatile => {
                result = self.loss_tracker.on_fua_completed(token, (offset, len), result, writeback_error);
            }
            Op::Write { .. } | Op::WriteZeroes { .. } if result.is_ok() => {
                self.loss_tracker.record_write(token, offset, len);
            }
            Op::Discard if result.is_ok() => self.loss_tracker.record_discard(token, offset, len),
            _ => {}
        }

        request.complete(result);
    }
}

impl Drop for LossGuard {
    fn drop(&mut self) {
        if self.advanced_generation.get() {
            self.loss_tracker.on_flush_abandoned();
        }
    }
}
