//! A channel wrapper that enforces the rules of [`WriteLossTracker`].

use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use super::{FlushStart, WriteLossTracker};
use crate::{Channel, CompletionHandler, FastRead, IoError, IoErrorKind, Op, Request};

/// Asks a device whether a writeback has failed since any channel last asked.
pub type WritebackErrorCheck = Box<dyn Fn() -> Option<IoError>>;

impl WriteLossTracker {
    /// Wraps `below`, a channel of the device whose losses are tracked. If `volatile` is false, the device treats every write as
    /// FUA. Without `writeback_error`, only the result of each request reveals a loss.
    pub fn guard(
        self: &Arc<Self>,
        below: Rc<dyn Channel>,
        volatile: bool,
        writeback_error: Option<WritebackErrorCheck>,
    ) -> Rc<dyn Channel> {
        Rc::new_cyclic(|me| LossGuard {
            me: Weak::clone(me),
            below,
            losses: Arc::clone(self),
            volatile,
            writeback_error,
            advanced_turn: Cell::new(false),
        })
    }
}

struct LossGuard {
    me: Weak<LossGuard>,
    below: Rc<dyn Channel>,
    losses: Arc<WriteLossTracker>,
    volatile: bool,
    writeback_error: Option<WritebackErrorCheck>,
    /// Whether this channel's flush that advanced `WriteLossTracker::turn` is in flight.
    advanced_turn: Cell<bool>,
}

impl Channel for LossGuard {
    fn submit(&self, mut request: Request) {
        let token = match request.op {
            Op::Read | Op::Map => return self.below.submit(request),
            Op::Flush => {
                let begun = self.losses.on_flush_submitted();
                self.advanced_turn.set(self.advanced_turn.get() || begun.advanced_turn);
                begun.token()
            }
            Op::Write { .. } | Op::Discard | Op::WriteZeroes { .. } => self.losses.epoch(),
        };
        if let Some(me) = self.me.upgrade() {
            request.push_frame(me, token);
        }
        self.below.submit(request);
    }

    fn read_now(&self, offset: u64, len: u32, lend: bool) -> Option<FastRead> {
        self.below.read_now(offset, len, lend)
    }

    fn write_now(&self, offset: u64, data: &[u8]) -> bool {
        let epoch = self.losses.epoch();
        let is_written = self.volatile && self.below.write_now(offset, data);
        if is_written {
            self.losses.written(epoch, offset, data.len() as u64);
        }
        is_written
    }
}

impl CompletionHandler for LossGuard {
    fn complete(&self, token: u64, request: Request) {
        let (offset, len, mut result) = (request.offset, request.len, request.result);
        let writeback_error = || match &self.writeback_error {
            Some(writeback_error) => writeback_error(),
            None => result.err().filter(|e| e.kind != IoErrorKind::Unsupported),
        };
        match request.op {
            Op::Flush => {
                let begun = FlushStart::of(token);
                self.advanced_turn.set(self.advanced_turn.get() && !begun.advanced_turn);
                result = self.losses.on_flush_completed(begun, result, writeback_error);
            }
            Op::Write { fua } if fua || !self.volatile => {
                result = self.losses.on_fua_completed(token, (offset, len), result, writeback_error);
            }
            Op::Write { .. } | Op::WriteZeroes { .. } if result.is_ok() => {
                self.losses.written(token, offset, len);
            }
            Op::Discard if result.is_ok() => self.losses.discarded(token, offset, len),
            _ => {}
        }
        request.complete(result);
    }
}

impl Drop for LossGuard {
    fn drop(&mut self) {
        if self.advanced_turn.get() {
            self.losses.on_flush_abandoned();
        }
    }
}
