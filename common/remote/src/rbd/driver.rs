//! Passes requests to librbd and completes them, as the only handler on its reactor.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::Mono;
use block::{BlockDevice, Buf, DetachedBuf, Extent, ExtentState, IoError, IoErrorKind, Op, Request};
use reactor::{DeviceInbox, Event, Handler, LocalChannel, Mailbox, Ring, ServedDevice};

use crate::rbd::sys::{Image, ImageOp};

/// The maximum number of requests in flight in librbd.
const IN_FLIGHT_MAX: usize = 256;
/// The maximum number of requests that wait to be passed to librbd.
const WAITING_MAX: usize = 65536;
/// The maximum size of a discard or write-zeroes call, because librbd issues a request for every object in the range
/// concurrently.
const RANGE_BYTES_MAX: u64 = 256 << 20;
/// The delay after which the cluster is reported as unresponsive.
const SLOW_REPLY_THRESHOLD: Duration = Duration::from_secs(5);
/// The delay after which the image's user may look for another path.
const OVERDUE_THRESHOLD: Duration = Duration::from_secs(3);
const TICK_INTERVAL: Duration = Duration::from_millis(250);
/// The error that OSDs return to a blocklisted client.
const EBLOCKLISTED: i32 = libc::ESHUTDOWN;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ImageHealth {
    #[default]
    Healthy,
    /// A request has been waiting unusually long.
    Slow,
    /// A request has timed out, but is still in flight in librbd.
    Stalled,
    /// The cluster permanently rejects this client.
    Blocklisted,
    /// The image's user has given this client up.
    Abandoned,
}

/// The state that the driver shares with other threads.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ImageStatus {
    pub health: ImageHealth,
    /// The offset of the oldest request, if it is overdue or has timed out.
    pub overdue_offset: Option<u64>,
    /// A request to the driver.
    pub must_abandon: bool,
}

struct PendingRequest {
    request: Request,
    since: Mono,
    /// The lengths of the request's buffers, recorded because librbd holds the buffers themselves.
    lengths: Vec<usize>,
    write_buffers: Option<Arc<Vec<DetachedBuf>>>,
    /// The completed bytes of a discard or write-zeroes range.
    done_bytes: u64,
}

pub(crate) struct RbdDriver {
    image: Arc<Image>,
    served: Arc<ServedDevice>,
    timeout: Duration,
    ring: Rc<Ring>,
    inbox: Rc<DeviceInbox>,
    channel: Rc<LocalChannel>,
    completions: Mailbox<(u64, ImageOp, isize)>,
    waiting: VecDeque<(Request, Mono)>,
    /// The requests in flight in librbd, by sequence number and therefore oldest first.
    in_flight: BTreeMap<u64, PendingRequest>,
    sequence: u64,
    /// The number of calls in flight in librbd whose requests have already failed.
    abandoned: usize,
    /// Whether those include a write.
    has_stale_writes: Arc<AtomicBool>,
    health: ImageHealth,
    status: Arc<Mutex<ImageStatus>>,
    /// Whether `status` has an overdue request.
    is_overdue: bool,
    tick_at: Mono,
}

fn io_error(errno: i32, offset: u64) -> IoError {
    let kind = match errno {
        EBLOCKLISTED => IoErrorKind::Fenced,
        libc::ENOSPC | libc::EDQUOT => IoErrorKind::NoSpace,
        libc::EROFS | libc::EPERM => IoErrorKind::ReadOnly,
        libc::EIO => IoErrorKind::Medium,
        libc::ENOENT => IoErrorKind::Gone,
        _ => IoErrorKind::Other,
    };
    IoError { errno: Some(errno), ..IoError::at(kind, offset) }
}

impl RbdDriver {
    pub fn new(
        ring: &Rc<Ring>,
        (image, served): (Arc<Image>, Arc<ServedDevice>),
        timeout: Duration,
        status: Arc<Mutex<ImageStatus>>,
        has_stale_writes: Arc<AtomicBool>,
    ) -> RbdDriver {
        let inbox = Rc::<DeviceInbox>::default();
        ring.set_busy_polling(false);
        RbdDriver {
            channel: LocalChannel::open(&served, 0, &inbox, ring),
            completions: Mailbox::new(ring, IN_FLIGHT_MAX),
            ring: Rc::clone(ring),
            image,
            served,
            timeout,
            inbox,
            waiting: VecDeque::new(),
            in_flight: BTreeMap::new(),
            sequence: 0,
            abandoned: 0,
            has_stale_writes,
            health: ImageHealth::Healthy,
            status,
            is_overdue: false,
            tick_at: Mono::ZERO,
        }
    }

    fn set_health(&mut self, health: ImageHealth) {
        if health == self.health || self.health.is_final() {
            return;
        }

        self.health = health;
        base::lock(&self.status).health = health;

        match health.problem(self.timeout) {
            Some(problem) => {
                tracing::warn!(device = %self.served.name(), reason = %problem, "the Ceph image is unhealthy");
            }
            None => tracing::info!(device = %self.served.name(), "the Ceph cluster is responding again"),
        }
    }

    /// Reports the oldest request, which has `waited`, and learns whether the user still waits for it.
    fn exchange_status(&mut self, waited: Duration) {
        let mut status = base::lock(&self.status);
        if waited >= OVERDUE_THRESHOLD {
            status.overdue_offset =
                self.in_flight.first_key_value().map(|(_, pending)| pending.request.offset);
        } else if self.abandoned == 0 {
            status.overdue_offset = None;
        }

        let ImageStatus { overdue_offset, must_abandon, .. } = *status;
        drop(status);

        self.is_overdue = overdue_offset.is_some() || must_abandon;
        if must_abandon {
            self.set_health(ImageHealth::Abandoned);
        }
    }

    fn enqueue(&mut self, now: Mono, mut request: Request) {
        let result = match self.health {
            ImageHealth::Blocklisted | ImageHealth::Abandoned => Err(IoErrorKind::Fenced.into()),
            ImageHealth::Stalled => Err(IoErrorKind::TimedOut.into()),
            _ if self.waiting.len() >= WAITING_MAX => Err(IoErrorKind::TimedOut.into()),
            _ => block::check(&request, &self.served.geometry(), self.served.features()),
        };

        if result.is_ok() && request.op == Op::Map {
            request.extents =
                vec![Extent { offset: request.offset, len: request.len, state: ExtentState::Mapped }];
        } else if result.is_ok() && (request.len > 0 || request.op == Op::Flush) {
            return self.waiting.push_back((request, now));
        }

        self.ring.completions().push(request, result);
    }

    fn start(&mut self, sequence: u64, mut pending: PendingRequest) {
        let bufs: Vec<DetachedBuf> = pending.request.bufs.drain(..).map(Buf::detach).collect();
        pending.lengths = bufs.iter().map(|buf| buf.len()).collect();

        let len = (pending.request.len - pending.done_bytes).min(RANGE_BYTES_MAX);
        let call = match pending.request.op {
            Op::Read => ImageOp::Read(bufs),
            // Without a cache, every write has FUA semantics.
            Op::Write { .. } => ImageOp::Write(Arc::clone(pending.write_buffers.insert(Arc::new(bufs)))),
            Op::Discard => ImageOp::Discard(len),
            Op::WriteZeroes { unmap } => ImageOp::Zeroes { len, unmap },
            Op::Flush | Op::Map => ImageOp::Flush,
            Op::Share { .. } => unreachable!("`check` refuses it"),
        };

        let sender = self.completions.sender();
        let offset = pending.request.offset + pending.done_bytes;
        self.in_flight.insert(sequence, pending);

        // The mailbox has space for the results of all calls in flight. Sending fails only after the device is closed.
        self.image.start(
            offset,
            call,
            Box::new(move |call, result| drop(sender.send((sequence, call, result)))),
        );
    }

    fn on_completion(&mut self, sequence: u64, call: ImageOp, code: isize) {
        if code == -(EBLOCKLISTED as isize) {
            self.set_health(ImageHealth::Blocklisted);
        }

        let Some(mut pending) = self.in_flight.remove(&sequence) else {
            self.abandoned -= 1;
            if self.abandoned == 0 {
                self.has_stale_writes.store(false, Ordering::Release);
            }
            return;
        };

        let Request { offset, len, op, .. } = pending.request;
        let result = match code {
            ..0 => Err(io_error(i32::try_from(code.unsigned_abs()).unwrap_or(libc::EIO), offset)),
            // The image has shrunk.
            read if op == Op::Read && read as u64 != len => Err(IoError::at(IoErrorKind::OutOfRange, offset)),
            _ => Ok(()),
        };

        let read_buffers = match call {
            ImageOp::Discard(part) | ImageOp::Zeroes { len: part, .. }
                if result.is_ok() && pending.done_bytes + part < len =>
            {
                pending.done_bytes += part;
                return self.start(sequence, pending);
            }
            ImageOp::Read(bufs) => Some(bufs),
            ImageOp::Write(bufs) => {
                drop(bufs);
                None
            }
            _ => None,
        };

        self.finish(pending, read_buffers, result);
    }

    /// Completes a request with its buffers, or with replacements if librbd still holds them.
    fn finish(
        &self,
        pending: PendingRequest,
        read_buffers: Option<Vec<DetachedBuf>>,
        result: Result<(), IoError>,
    ) {
        let PendingRequest { mut request, lengths, write_buffers, .. } = pending;
        let pool = self.ring.pool();
        request.bufs = match (read_buffers, write_buffers.map(Arc::try_unwrap)) {
            (Some(bufs), _) | (_, Some(Ok(bufs))) => bufs.into_iter().map(|buf| buf.attach(pool)).collect(),
            (_, Some(Err(bufs))) => bufs.iter().map(|buf| Buf::copy_of(buf)).collect(),
            (None, None) => lengths.into_iter().map(Buf::zeroed).collect(),
        };

        self.ring.completions().push(request, result);
    }

    fn fail_all(&mut self, kind: IoErrorKind) {
        self.abandoned += self.in_flight.len();
        for pending in std::mem::take(&mut self.in_flight).into_values() {
            if !matches!(pending.request.op, Op::Read | Op::Flush | Op::Map) {
                self.has_stale_writes.store(true, Ordering::Release);
            }
            self.finish(pending, None, Err(kind.into()));
        }

        for (request, _) in self.waiting.drain(..) {
            self.ring.completions().push(request, Err(kind.into()));
        }
    }
}

impl ImageHealth {
    pub fn is_final(self) -> bool {
        matches!(self, ImageHealth::Blocklisted | ImageHealth::Abandoned)
    }

    pub fn problem(self, timeout: Duration) -> Option<String> {
        Some(match self {
            ImageHealth::Healthy => return None,
            ImageHealth::Slow => format!(
                "the cluster is not responding, or another client holds the image's lock; requests wait for up to {} s",
                timeout.as_secs()
            ),
            ImageHealth::Abandoned => {
                "this host has lost its path to the cluster, and has given the image up".into()
            }
            ImageHealth::Stalled => "the cluster is not responding; requests fail until it recovers".into(),
            ImageHealth::Blocklisted => {
                "the cluster has put this client on its blocklist; requests fail until the image is reopened"
                    .into()
            }
        })
    }
}

impl Handler for RbdDriver {
    fn event(&mut self, _: Mono, _: Event) {}

    fn poll(&mut self, now: Mono) -> bool {
        while let Some((sequence, call, code)) = self.completions.try_recv() {
            self.on_completion(sequence, call, code);
        }

        let waited =
            self.in_flight.first_key_value().map_or(Duration::ZERO, |(_, pending)| now.since(pending.since));

        if waited >= OVERDUE_THRESHOLD || self.health != ImageHealth::Healthy || self.is_overdue {
            self.exchange_status(waited);
        }

        if self.health.is_final() {
            self.fail_all(IoErrorKind::Fenced);
        } else if waited >= self.timeout {
            self.fail_all(IoErrorKind::TimedOut);
        }

        self.set_health(match (self.abandoned, waited >= SLOW_REPLY_THRESHOLD) {
            (0, false) => ImageHealth::Healthy,
            (0, true) => ImageHealth::Slow,
            _ => ImageHealth::Stalled,
        });

        for (_, request) in self.inbox.requests.take() {
            self.enqueue(now, request);
        }

        while self.in_flight.len() < IN_FLIGHT_MAX
            && let Some((request, since)) = self.waiting.pop_front()
        {
            self.sequence += 1;
            self.start(
                self.sequence,
                PendingRequest { request, since, lengths: Vec::new(), write_buffers: None, done_bytes: 0 },
            );
        }

        self.tick_at = if self.in_flight.is_empty() { Mono::NEVER } else { now + TICK_INTERVAL };
        !self.ring.completions().is_empty()
    }

    fn deadline(&self) -> Mono {
        self.tick_at
    }
}

impl Drop for RbdDriver {
    fn drop(&mut self) {
        self.channel.close();
        self.waiting.extend(self.inbox.requests.take().into_iter().map(|(_, request)| (request, Mono::ZERO)));
        self.fail_all(IoErrorKind::Gone);
    }
}
