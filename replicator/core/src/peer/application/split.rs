//! Splits a write that is too large for one packet.

use base::invariant::{Checked, require};
use block::{IoError, Op, Request};

use super::ApplicationIo;
use crate::peer::buffer_copy;
use crate::peer::capabilities::PACKET_BYTES_MAX;
use crate::peer::effect::ApplicationStep;
use crate::peer::operation::SplitKey;
use crate::peer::shared::context::Context;

/// The largest part that carries no data.
const RANGE_BYTES_MAX: u64 = 4 * PACKET_BYTES_MAX;
/// The maximum number of parts of one request in flight.
const PARTS_MAX: u32 = 16;

#[derive(Debug)]
pub struct SplitWrite {
    /// `None` once the volume has stopped.
    pub(super) request: Option<Request>,
    /// The offset within the request of the next part to submit.
    next: u64,
    in_flight: u32,
    result: Result<(), IoError>,
}

pub fn part_bytes(cx: &Context<'_>, op: Op) -> u64 {
    match op {
        Op::Discard => RANGE_BYTES_MAX,
        Op::WriteZeroes { .. } if cx.peer().zeroes => RANGE_BYTES_MAX,
        _ => cx.peer().packet_bytes,
    }
}

impl ApplicationIo {
    pub(super) fn new_split(&mut self, cx: &mut Context<'_>, request: Request) -> Checked {
        let key =
            self.splits.insert(SplitWrite { request: Some(request), next: 0, in_flight: 0, result: Ok(()) });

        self.submit_next_part(cx, key)
    }

    pub(super) fn part_done(
        &mut self,
        cx: &mut Context<'_>,
        key: SplitKey,
        result: Result<(), IoError>,
    ) -> Checked {
        let split = self.splits.get_mut(key)?;
        split.in_flight -= 1;
        split.result = split.result.and(result);

        cx.emit(ApplicationStep::SubmitPart(key));
        Ok(())
    }

    /// Submits one more part, or completes the request.
    pub(super) fn submit_next_part(&mut self, cx: &mut Context<'_>, key: SplitKey) -> Checked {
        // A part that fails immediately completes the request before the step that follows its submission.
        let Some(split) = self.splits.find_mut(key) else { return Ok(()) };
        let whole = require(split.request.as_ref(), "a split write has its request")?;

        if split.next == whole.len || split.in_flight == PARTS_MAX || split.result.is_err() {
            if split.in_flight == 0
                && let SplitWrite { request: Some(request), result, .. } = self.splits.remove(key)?
            {
                cx.finish(request, result);
            }
            return Ok(());
        }

        let len = (whole.len - split.next).min(part_bytes(cx, whole.op));
        let mut part = Request::new(whole.op, whole.offset + split.next, len);
        if matches!(whole.op, Op::Write { .. }) {
            part.bufs = buffer_copy::copy(cx.pool, &whole.bufs, split.next, len);
        }

        split.next += len;
        split.in_flight += 1;
        self.new_write(cx, part, Some(key))?;

        cx.emit(ApplicationStep::SubmitPart(key));
        Ok(())
    }
}
