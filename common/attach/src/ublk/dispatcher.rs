//! Passes the requests of one ublk queue to a device, and commits their results.
//!
//! The queue outlives the device, because the kernel does not let a running thread open a queue again. Without a device, requests
//! are held. After a revocation, every request fails, and none reaches a device any more.

use std::cell::RefCell;
use std::io;
use std::rc::{Rc, Weak};
use std::sync::mpsc::SyncSender;

use block::{Channel, CompletionHandler, Op, Pool, Request};

use super::abi::{KernelRequest, QUEUE_DEPTH};
use crate::errno;

/// The kernel's side of a queue. A tag identifies a request until its result is committed.
pub trait RequestQueue {
    /// Copies the data of a write request.
    fn read_payload(&self, tag: u16, data: &mut [u8]) -> io::Result<()>;
    /// Supplies data for a read request, at `offset` within the request.
    fn write_payload(&self, tag: u16, offset: u64, data: &[u8]) -> io::Result<()>;
    /// Completes a request with the number of transferred bytes, or with a negative errno.
    fn commit(&self, tag: u16, result: i32);
}

/// The requests of one queue.
pub struct Dispatcher {
    in_flight: Rc<InFlight>,
    pool: Pool,
    read_only: bool,
    state: DispatchState,
}

enum DispatchState {
    /// These requests wait for a device. There is at most one for each tag.
    Holding(Vec<(u16, KernelRequest)>),
    Serving(Rc<DeviceSession>),
    Revoked,
}

struct InFlight {
    queue: Rc<dyn RequestQueue>,
    /// For each tag, whether the kernel is waiting for the result of a request that a device has.
    is_awaited: RefCell<[bool; QUEUE_DEPTH as usize]>,
}

/// An open device. Its requests in flight keep it alive.
struct DeviceSession {
    channel: Rc<dyn Channel>,
    /// Weak, so that a hung device does not keep the queue open.
    in_flight: Weak<InFlight>,
    _alive: SyncSender<()>,
}

impl Dispatcher {
    /// Creates a dispatcher without a device.
    pub fn new(queue: Rc<dyn RequestQueue>, pool: Pool, read_only: bool) -> Dispatcher {
        let in_flight = Rc::new(InFlight { queue, is_awaited: RefCell::new([false; QUEUE_DEPTH as usize]) });
        Dispatcher { in_flight, pool, read_only, state: DispatchState::Holding(Vec::new()) }
    }

    /// Sends the held requests and all later ones to `channel`. `alive` is dropped once the channel is disconnected and has completed its
    /// requests. Returns false if the queue has been revoked.
    pub fn connect(&mut self, channel: Rc<dyn Channel>, alive: SyncSender<()>) -> bool {
        if matches!(self.state, DispatchState::Revoked) {
            return false;
        }

        let session = DeviceSession { channel, in_flight: Rc::downgrade(&self.in_flight), _alive: alive };
        self.change_state(DispatchState::Serving(Rc::new(session)));
        true
    }

    /// Holds all later requests. Those in flight complete normally.
    pub fn disconnect(&mut self) {
        if matches!(self.state, DispatchState::Serving(_)) {
            self.state = DispatchState::Holding(Vec::new());
        }
    }

    /// Fails all held, in-flight and later requests. This cannot be undone.
    pub fn revoke(&mut self) {
        self.change_state(DispatchState::Revoked);
        let awaited = self.in_flight.is_awaited.replace([false; QUEUE_DEPTH as usize]);
        for tag in (0..QUEUE_DEPTH).filter(|tag| awaited[usize::from(*tag)]) {
            self.in_flight.queue.commit(tag, -libc::EIO);
        }
    }

    fn change_state(&mut self, state: DispatchState) {
        if let DispatchState::Holding(held) = std::mem::replace(&mut self.state, state) {
            for (tag, request) in held {
                self.dispatch(tag, request);
            }
        }
    }

    pub fn dispatch(&mut self, tag: u16, request: KernelRequest) {
        let session = match &mut self.state {
            DispatchState::Holding(held) => return held.push((tag, request)),
            DispatchState::Revoked => return self.in_flight.queue.commit(tag, -libc::EIO),
            DispatchState::Serving(session) => Rc::clone(session),
        };
        match self.prepare(tag, request) {
            Ok(mut request) => {
                self.in_flight.is_awaited.borrow_mut()[usize::from(tag)] = true;
                request.push_frame(Rc::clone(&session) as Rc<dyn CompletionHandler>, tag.into());
                session.channel.submit(request);
            }
            Err(errno) => self.in_flight.queue.commit(tag, -errno),
        }
    }

    fn prepare(&self, tag: u16, KernelRequest { op, offset, len }: KernelRequest) -> Result<Request, i32> {
        match op {
            Op::Read => Ok(Request::read(offset, std::iter::once(self.pool.get(len as usize)).collect())),
            Op::Flush => Ok(Request::flush()),
            // `blockdev --setrw` must not make the device writable.
            _ if self.read_only => Err(libc::EROFS),
            Op::Write { fua } => {
                let mut data = self.pool.get(len as usize);
                self.in_flight.queue.read_payload(tag, &mut data).map_err(|e| copy_failed(&e))?;
                Ok(Request::write(offset, std::iter::once(data).collect(), fua))
            }
            _ => Ok(Request::new(op, offset, len)),
        }
    }
}

fn copy_failed(error: &io::Error) -> i32 {
    tracing::error!(%error, "cannot copy the data of a ublk request");
    libc::EIO
}

/// Copies the data of a completed read to the kernel.
fn deliver(queue: &dyn RequestQueue, tag: u16, request: &Request) -> io::Result<()> {
    let mut done = 0;
    for buf in &request.bufs {
        queue.write_payload(tag, done, buf)?;
        done += buf.len() as u64;
    }

    if done == request.len { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

impl CompletionHandler for DeviceSession {
    fn complete(&self, token: u64, request: Request) {
        let (tag, Some(in_flight)) = (token as u16, self.in_flight.upgrade()) else { return };

        // After a revocation, the tag may already belong to another request.
        if !std::mem::take(&mut in_flight.is_awaited.borrow_mut()[usize::from(tag)]) {
            return;
        }

        let result = match (request.result, request.op) {
            (Err(e), _) => -errno::of(&e),
            (Ok(()), Op::Read) => deliver(&*in_flight.queue, tag, &request)
                .map_or_else(|e| -copy_failed(&e), |()| request.len as i32),
            (Ok(()), Op::Write { .. }) => request.len as i32,
            (Ok(()), _) => 0,
        };

        in_flight.queue.commit(tag, result);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};

    use block::IoErrorKind;

    use super::*;

    /// Records what the kernel and the device receive.
    #[derive(Default)]
    struct Recorder {
        results: RefCell<Vec<(u16, i32)>>,
        read_data: RefCell<Vec<u8>>,
        requests: RefCell<Vec<Request>>,
    }

    impl RequestQueue for Recorder {
        fn read_payload(&self, tag: u16, data: &mut [u8]) -> io::Result<()> {
            data.fill(tag as u8);
            Ok(())
        }

        fn write_payload(&self, _: u16, _: u64, data: &[u8]) -> io::Result<()> {
            self.read_data.borrow_mut().extend(data);
            Ok(())
        }

        fn commit(&self, tag: u16, result: i32) {
            self.results.borrow_mut().push((tag, result));
        }
    }

    impl Channel for Recorder {
        fn submit(&self, request: Request) {
            self.requests.borrow_mut().push(request);
        }
    }

    fn setup(read_only: bool) -> (Rc<Recorder>, Dispatcher) {
        let recorder = Rc::new(Recorder::default());
        (Rc::clone(&recorder), Dispatcher::new(recorder, Pool::default(), read_only))
    }

    fn connect(dispatcher: &mut Dispatcher, recorder: &Rc<Recorder>) -> Option<Receiver<()>> {
        let (alive, ended) = sync_channel(1);
        dispatcher.connect(Rc::clone(recorder) as Rc<dyn Channel>, alive).then_some(ended)
    }

    fn request(op: Op) -> KernelRequest {
        KernelRequest { op, offset: 4096, len: 512 }
    }

    #[test]
    fn results_are_committed_only_after_the_device_completes() {
        let (recorder, mut dispatcher) = setup(false);
        connect(&mut dispatcher, &recorder).unwrap();

        for (tag, op) in (1..).zip([Op::Write { fua: true }, Op::Read, Op::Discard, Op::Flush]) {
            dispatcher.dispatch(tag, request(op));
        }

        assert_eq!(recorder.results.take(), []);
        let [write, mut read, discard, flush] = recorder.requests.take().try_into().unwrap();
        assert_eq!(
            (write.op, write.offset, &write.bufs[0][..]),
            (Op::Write { fua: true }, 4096, &[1; 512][..])
        );

        read.bufs[0].fill(9);
        flush.complete(Err(IoErrorKind::NoSpace.into()));

        for request in [write, read, discard] {
            request.complete(Ok(()));
        }

        assert_eq!(recorder.results.take(), [(4, -libc::ENOSPC), (1, 512), (2, 512), (3, 0)]);
        assert_eq!(recorder.read_data.take(), [9; 512]);
    }

    #[test]
    fn requests_wait_for_the_next_device() {
        let (recorder, mut dispatcher) = setup(false);
        let ended = connect(&mut dispatcher, &recorder).unwrap();
        dispatcher.dispatch(1, request(Op::Flush));
        dispatcher.disconnect();
        dispatcher.dispatch(2, request(Op::Discard));
        assert_eq!(ended.try_recv(), Err(TryRecvError::Empty));

        for request in recorder.requests.take() {
            request.complete(Ok(()));
        }

        assert_eq!(
            (recorder.results.take(), ended.try_recv()),
            (vec![(1, 0)], Err(TryRecvError::Disconnected))
        );

        connect(&mut dispatcher, &recorder).unwrap();
        for request in recorder.requests.take() {
            request.complete(Ok(()));
        }

        assert_eq!(recorder.results.take(), [(2, 0)]);
    }

    #[test]
    fn revoked_queue_fails_each_request_once_and_reaches_no_later_device() {
        let (recorder, mut dispatcher) = setup(false);
        connect(&mut dispatcher, &recorder).unwrap();
        dispatcher.dispatch(1, request(Op::Read));

        let hung = recorder.requests.take();
        dispatcher.disconnect();
        dispatcher.dispatch(2, request(Op::Write { fua: false }));
        dispatcher.revoke();
        dispatcher.disconnect();
        assert!(connect(&mut dispatcher, &recorder).is_none());

        dispatcher.dispatch(3, request(Op::Write { fua: false }));
        for request in hung {
            request.complete(Ok(()));
        }

        assert_eq!(recorder.results.take(), [2, 1, 3].map(|tag| (tag, -libc::EIO)));
        assert!(recorder.requests.take().is_empty() && recorder.read_data.take().is_empty());
    }

    #[test]
    fn read_only_queue_rejects_changes() {
        let (recorder, mut dispatcher) = setup(true);
        connect(&mut dispatcher, &recorder).unwrap();

        for (tag, op) in (1..).zip([Op::Write { fua: false }, Op::Discard, Op::WriteZeroes { unmap: true }]) {
            dispatcher.dispatch(tag, request(op));
        }

        assert_eq!(recorder.results.take(), [1, 2, 3].map(|tag| (tag, -libc::EROFS)));
        assert!(recorder.requests.take().is_empty());
    }
}
