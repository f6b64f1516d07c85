//! Long reads go to their disks a few at a time, with a turn of the ring in between.
//!
//! What the page cache has is copied by this very thread. All of a resync's or a verify's window at once would keep it from the sockets
//! meanwhile: the peer would have nothing to do, and users nobody to answer them.

use std::collections::VecDeque;
use std::rc::Rc;

use base::Mono;
use block::{Channel, Op, Request, Tether};

const LONG_BYTES: u64 = 64 << 10;
/// For one turn: so much is still in the processor's cache when it is sent or compared.
const TURN_BYTES: u64 = 512 << 10;

/// See the module. What waits here is bounded by the machines' windows, and by the queues of users.
#[derive(Default)]
pub(crate) struct Bulk {
    waiting: VecDeque<(Rc<Tether>, Request)>,
    /// The last turn that had its part.
    turn: Option<Mono>,
}

impl Bulk {
    pub fn submit(&mut self, disk: Rc<Tether>, request: Request) {
        if request.op == Op::Read && request.len >= LONG_BYTES {
            return self.waiting.push_back((disk, request));
        }
        disk.submit(request);
    }

    /// Gives the disks the part of the turn that began `now`. Whether there was any.
    pub fn turn(&mut self, now: Mono) -> bool {
        if self.waiting.is_empty() || self.turn.replace(now) == Some(now) {
            return false;
        }
        let mut bytes = 0;
        while bytes < TURN_BYTES
            && let Some((disk, request)) = self.waiting.pop_front()
        {
            bytes += request.len;
            disk.submit(request);
        }
        true
    }

    pub fn deadline(&self) -> Mono {
        if self.waiting.is_empty() { Mono::NEVER } else { Mono::ZERO }
    }
}

impl Drop for Bulk {
    /// The thread ends, and with it everybody who could be told.
    fn drop(&mut self) {
        self.waiting.drain(..).for_each(|(_, request)| request.abandon());
    }
}
