//! One thread's requests to a device with emulated sectors.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use block::{
    BlockDevice, Buf, Bufs, Channel, ChannelContext, CompletionHandler, FastRead, IoError, Notifiable, Op,
    Request,
};
use slab::Slab;

use super::SECTOR_BYTES;
use super::locks::{SectorLocks, Ticket};

/// The maximum number of bytes of an unaligned write that are copied at a time.
const STEP_BYTES_MAX: u64 = 1 << 20;

/// A request that needs more than to be passed on.
enum Job {
    /// An unaligned read or map, whose widened copy is in flight.
    Query(Request),
    /// A change that has to wait for its sectors. It keeps the channel open, as the frame of a request in flight does.
    Waiting(Request, Ticket, Rc<SmallSectorChannel>),
    /// An aligned change, which is itself in flight.
    Whole(Ticket),
    /// An unaligned change, and the bytes of its step in flight.
    Partial(Request, Ticket, Range<u64>),
}

/// A channel that accepts requests for any sectors of 512 bytes.
pub struct SmallSectorChannel {
    me: Weak<SmallSectorChannel>,
    lower: Rc<dyn Channel>,
    device: Arc<dyn BlockDevice>,
    sector_bytes: u64,
    locks: Arc<SectorLocks>,
    context: ChannelContext,
    /// By completion token. A slot is empty while its job is being advanced.
    jobs: RefCell<Slab<Option<Job>>>,
    waiting: RefCell<Vec<(usize, Ticket)>>,
}

/// Fills `target` from `source`, after its first `skipped` bytes.
fn copy_out(source: &[Buf], mut skipped: usize, mut target: &mut [u8]) {
    for buffer in source {
        let rest = &buffer[skipped.min(buffer.len())..];
        skipped = skipped.saturating_sub(buffer.len());

        let len = rest.len().min(target.len());
        let (part, remaining) = target.split_at_mut(len);
        part.copy_from_slice(&rest[..len]);
        target = remaining;
    }
}

impl SmallSectorChannel {
    /// Wraps a channel to `device`, if that has sectors of more than 512 bytes.
    pub fn wrap(
        lower: Rc<dyn Channel>,
        device: &Arc<dyn BlockDevice>,
        locks: Arc<SectorLocks>,
        context: &ChannelContext,
    ) -> Rc<dyn Channel> {
        let sector_bytes = device.geometry().logical_block_bytes;
        if sector_bytes <= SECTOR_BYTES {
            return lower;
        }

        let channel = Rc::new_cyclic(|me| SmallSectorChannel {
            me: Weak::clone(me),
            lower,
            device: Arc::clone(device),
            sector_bytes: sector_bytes.into(),
            locks,
            context: context.clone(),
            jobs: RefCell::default(),
            waiting: RefCell::default(),
        });
        context.notifications.add(Rc::downgrade(&channel) as _);
        channel
    }

    fn is_aligned(&self, offset: u64, len: u64) -> bool {
        (offset | len) & (self.sector_bytes - 1) == 0
    }

    fn widen(&self, offset: u64, len: u64) -> Range<u64> {
        offset - offset % self.sector_bytes
            ..offset.saturating_add(len).div_ceil(self.sector_bytes).saturating_mul(self.sector_bytes)
    }

    fn claim(&self, offset: u64, len: u64) -> (Ticket, bool) {
        let waiter = || self.context.notifications.notifier();
        self.locks.claim(self.widen(offset, len), !self.is_aligned(offset, len), waiter)
    }

    fn buffer(&self, bytes: &Range<u64>) -> Buf {
        self.context.pool.get((bytes.end - bytes.start) as usize)
    }

    fn send(&self, key: usize, job: Job, mut request: Request) {
        self.jobs.borrow_mut()[key] = Some(job);
        if let Some(me) = self.me.upgrade() {
            request.push_frame(me, key as u64);
        }
        self.lower.submit(request);
    }

    fn begin_query(&self, key: usize, query: Request) {
        let sectors = self.widen(query.offset, query.len);
        let widened = match query.op {
            Op::Read => Request::read(sectors.start, Bufs::from_iter([self.buffer(&sectors)])),
            op => Request::new(op, sectors.start, sectors.end - sectors.start),
        };
        self.send(key, Job::Query(query), widened);
    }

    fn finish_query(mut query: Request, done: Request) {
        let bytes = query.offset..query.offset + query.len;
        if done.result.is_ok() {
            let mut skipped = (query.offset - done.offset) as usize;
            for buffer in &mut query.bufs {
                copy_out(&done.bufs, skipped, buffer);
                skipped += buffer.len();
            }
        }

        query.extents = done.extents;
        query.extents.retain_mut(|extent| {
            let end = (extent.offset + extent.len).min(bytes.end);
            extent.offset = extent.offset.max(bytes.start);
            extent.len = end.saturating_sub(extent.offset);
            extent.len > 0
        });
        query.complete(done.result);
    }

    fn begin_change(&self, key: usize, change: Request, ticket: Ticket) {
        if self.is_aligned(change.offset, change.len) {
            return self.send(key, Job::Whole(ticket), change);
        }

        let start = change.offset;
        self.begin_step(key, change, ticket, start);
    }

    /// Starts with the bytes from `start` on: those of one partial sector, or a run of whole ones.
    fn begin_step(&self, key: usize, change: Request, ticket: Ticket, start: u64) {
        let end = change.offset + change.len;
        let sector = self.widen(start, 1);
        if start == end {
            return self.finish_change(key, change, ticket, Ok(()));
        }

        if start > sector.start || end < sector.end {
            let bytes = start..end.min(sector.end);
            if change.op == Op::Discard && !self.device.features().discard_zeroes {
                return self.begin_step(key, change, ticket, bytes.end);
            }

            let read = Request::read(sector.start, Bufs::from_iter([self.buffer(&sector)]));
            return self.send(key, Job::Partial(change, ticket, bytes), read);
        }

        let mut bytes = start..end - end % self.sector_bytes;
        let step = if let Op::Write { fua } = change.op {
            bytes.end = bytes.end.min(start + STEP_BYTES_MAX);
            let mut data = self.buffer(&bytes);
            copy_out(&change.bufs, (start - change.offset) as usize, &mut data);
            Request::write(start, Bufs::from_iter([data]), fua)
        } else {
            Request::new(change.op, start, bytes.end - start)
        };
        self.send(key, Job::Partial(change, ticket, bytes), step);
    }

    fn step_done(&self, key: usize, change: Request, ticket: Ticket, bytes: Range<u64>, mut done: Request) {
        if done.result.is_err() {
            return self.finish_change(key, change, ticket, done.result);
        }
        let Some(sector) = done.bufs.first_mut().filter(|_| done.op == Op::Read) else {
            return self.begin_step(key, change, ticket, bytes.end);
        };

        // A change without buffers leaves the zeroes.
        let part = &mut sector[(bytes.start - done.offset) as usize..(bytes.end - done.offset) as usize];
        part.fill(0);
        if matches!(change.op, Op::Write { .. }) {
            copy_out(&change.bufs, (bytes.start - change.offset) as usize, part);
        }

        let write = Request::write(done.offset, done.bufs, change.op == Op::Write { fua: true });
        self.send(key, Job::Partial(change, ticket, bytes), write);
    }

    fn finish_change(&self, key: usize, change: Request, ticket: Ticket, result: Result<(), IoError>) {
        self.jobs.borrow_mut().remove(key);
        self.locks.release(ticket);
        self.context.completions.push(change, result);
        self.resume();
    }

    /// Starts the waiting changes that have been granted their sectors.
    fn resume(&self) {
        loop {
            let granted = self.waiting.borrow().iter().position(|(_, ticket)| self.locks.is_granted(*ticket));
            let Some(position) = granted else { return };

            let (key, _) = self.waiting.borrow_mut().remove(position);
            let job = self.jobs.borrow_mut()[key].take();
            if let Some(Job::Waiting(change, ticket, _open_channel)) = job {
                self.begin_change(key, change, ticket);
            }
        }
    }
}

impl Channel for SmallSectorChannel {
    fn submit(&self, request: Request) {
        let is_query = matches!(request.op, Op::Read | Op::Map);
        let is_aligned = self.is_aligned(request.offset, request.len);
        if request.op == Op::Flush || is_query && is_aligned {
            return self.lower.submit(request);
        }

        // The device checks an aligned request itself, but would notice a bad unaligned one only after some of its steps.
        if !is_aligned {
            let geometry = super::emulated(self.device.geometry());
            let checked = block::check(&request, &geometry, self.device.features());
            if checked.is_err() || request.len == 0 {
                return self.context.completions.push(request, checked);
            }
        }

        let key = self.jobs.borrow_mut().insert(None);
        if is_query {
            return self.begin_query(key, request);
        }

        let (ticket, is_granted) = self.claim(request.offset, request.len);
        match self.me.upgrade().filter(|_| !is_granted) {
            Some(me) => {
                self.jobs.borrow_mut()[key] = Some(Job::Waiting(request, ticket, me));
                self.waiting.borrow_mut().push((key, ticket));
            }
            None => self.begin_change(key, request, ticket),
        }
    }

    fn read_now(&self, offset: u64, len: u32, lend: bool) -> Option<FastRead> {
        self.is_aligned(offset, len.into()).then(|| self.lower.read_now(offset, len, lend))?
    }

    fn write_now(&self, offset: u64, data: &[u8]) -> bool {
        if !self.is_aligned(offset, data.len() as u64) {
            return false;
        }

        let (ticket, is_granted) = self.claim(offset, data.len() as u64);
        let is_written = is_granted && self.lower.write_now(offset, data);
        self.locks.release(ticket);
        is_written
    }
}

impl CompletionHandler for SmallSectorChannel {
    fn complete(&self, token: u64, done: Request) {
        let key = token as usize;
        let job = self.jobs.borrow_mut()[key].take();

        match job {
            Some(Job::Query(query)) => {
                self.jobs.borrow_mut().remove(key);
                Self::finish_query(query, done);
            }
            Some(Job::Whole(ticket)) => {
                let result = done.result;
                self.finish_change(key, done, ticket, result);
            }
            Some(Job::Partial(change, ticket, bytes)) => self.step_done(key, change, ticket, bytes, done),
            Some(Job::Waiting(..)) | None => debug_assert!(false, "only a job in flight completes"),
        }
    }
}

impl Notifiable for SmallSectorChannel {
    fn on_notify(self: Rc<Self>) {
        self.resume();
    }
}

impl Drop for SmallSectorChannel {
    /// Abandons the remaining requests. Requests remain only if the thread is stopping.
    fn drop(&mut self) {
        for job in self.jobs.get_mut().drain().flatten() {
            match job {
                Job::Query(request) => request.abandon(),
                Job::Whole(ticket) => self.locks.release(ticket),
                Job::Waiting(request, ticket, _) | Job::Partial(request, ticket, _) => {
                    self.locks.release(ticket);
                    request.abandon();
                }
            }
        }
    }
}
