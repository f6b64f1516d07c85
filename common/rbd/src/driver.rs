//! Passes requests to librbd and completes them, as the only handler on its reactor.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use base::Mono;
use block::{BlockDevice, Buf, DetachedBuf, Extent, ExtentState, IoError, IoErrorKind, Op, Request};
use reactor::{DeviceInbox, Event, Handler, LocalChannel, Mailbox, Ring, ServedDevice};

use crate::sys::{Image, ImageOp};

/// The maximum number of requests in flight in librbd (`IN_FLIGHT_MAX`), and queued for it (`WAITING_MAX`).
const IN_FLIGHT_MAX: usize = 256;
const WAITING_MAX: usize = 65536;
/// The maximum size of a discard or write-zeroes call, because librbd issues a request for every object in the range
/// concurrently.
const RANGE_BYTES_MAX: u64 = 256 << 20;
/// The delay after which the cluster is reported as unresponsive.
const SLOW_REPLY_THRESHOLD: Duration = Duration::from_secs(5);
const TICK_INTERVAL: Duration = Duration::from_millis(250);
/// The error that OSDs return to a blocklisted client.
const EBLOCKLISTED: i32 = libc::ESHUTDOWN;

/// The health of an image.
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
}

struct PendingRequest {
    request: Request,
    since: Mono,
    /// The lengths of the request's buffers, which librbd holds.
    lengths: Vec<usize>,
    write_buffers: Option<Arc<Vec<DetachedBuf>>>,
    /// The completed bytes of a discard or write-zeroes range.
    done: u64,
}

pub(crate) struct RbdDriver {
    image: Arc<Image>,
    served: Arc<ServedDevice>,
    timeout: Duration,
    ring: Rc<Ring>,
    inbox: Rc<DeviceInbox>,
    port: Rc<LocalChannel>,
    completions: Mailbox<(u64, ImageOp, isize)>,
    waiting: VecDeque<(Request, Mono)>,
    /// The jobs by sequence number, and therefore oldest first.
    jobs: BTreeMap<u64, PendingRequest>,
    number: u64,
    /// The number of calls in flight in librbd whose requests have already failed.
    abandoned: usize,
    health: ImageHealth,
    published_health: Arc<Mutex<ImageHealth>>,
    tick_at: Mono,
}

fn error(errno: i32, offset: u64) -> IoError {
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
        published_health: Arc<Mutex<ImageHealth>>,
    ) -> RbdDriver {
        let inbox = Rc::<DeviceInbox>::default();
        ring.set_busy_polling(false);
        RbdDriver {
            port: LocalChannel::open(&served, 0, &inbox, ring),
            completions: Mailbox::new(ring, IN_FLIGHT_MAX),
            ring: Rc::clone(ring),
            image,
            served,
            timeout,
            inbox,
            waiting: VecDeque::new(),
            jobs: BTreeMap::new(),
            number: 0,
            abandoned: 0,
            health: ImageHealth::Healthy,
            published_health,
            tick_at: Mono::ZERO,
        }
    }

    fn set(&mut self, health: ImageHealth) {
        if health == self.health || self.health == ImageHealth::Blocklisted {
            return;
        }
        self.health = health;
        *self.published_health.lock().unwrap_or_else(PoisonError::into_inner) = health;
        match health.problem(self.timeout) {
            Some(problem) => {
                tracing::warn!(device = %self.served.name(), reason = %problem, "the Ceph image is unhealthy");
            }
            None => tracing::info!(device = %self.served.name(), "the Ceph cluster is responding again"),
        }
    }

    fn enqueue(&mut self, now: Mono, mut request: Request) {
        let result = match self.health {
            ImageHealth::Blocklisted => Err(IoErrorKind::Fenced.into()),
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

    fn start(&mut self, number: u64, mut job: PendingRequest) {
        let bufs: Vec<DetachedBuf> = job.request.bufs.drain(..).map(Buf::detach).collect();
        job.lengths = bufs.iter().map(|buf| buf.len()).collect();
        let len = (job.request.len - job.done).min(RANGE_BYTES_MAX);
        let call = match job.request.op {
            Op::Read => ImageOp::Read(bufs),
            // Without a cache, every write has FUA semantics.
            Op::Write { .. } => ImageOp::Write(Arc::clone(job.write_buffers.insert(Arc::new(bufs)))),
            Op::Discard => ImageOp::Discard(len),
            Op::WriteZeroes { unmap } => ImageOp::Zeroes { len, unmap },
            Op::Flush | Op::Map => ImageOp::Flush,
        };
        let (sender, offset) = (self.completions.sender(), job.request.offset + job.done);
        self.jobs.insert(number, job);
        // The mailbox has space for all calls. Sending fails only after the device is closed.
        self.image.start(
            offset,
            call,
            Box::new(move |call, result| drop(sender.send((number, call, result)))),
        );
    }

    fn ended(&mut self, number: u64, call: ImageOp, code: isize) {
        if code == -(EBLOCKLISTED as isize) {
            self.set(ImageHealth::Blocklisted);
        }
        let Some(mut job) = self.jobs.remove(&number) else {
            self.abandoned -= 1;
            return;
        };
        let Request { offset, len, op, .. } = job.request;
        let result = match code {
            ..0 => Err(error(i32::try_from(code.unsigned_abs()).unwrap_or(libc::EIO), offset)),
            // The image has shrunk.
            read if op == Op::Read && read as u64 != len => Err(IoError::at(IoErrorKind::OutOfRange, offset)),
            _ => Ok(()),
        };
        let read = match call {
            ImageOp::Discard(part) | ImageOp::Zeroes { len: part, .. }
                if result.is_ok() && job.done + part < len =>
            {
                job.done += part;
                return self.start(number, job);
            }
            ImageOp::Read(bufs) => Some(bufs),
            ImageOp::Write(bufs) => {
                drop(bufs);
                None
            }
            _ => None,
        };
        self.finish(job, read, result);
    }

    /// Completes a request with its buffers, or with replacements if librbd still holds them.
    fn finish(&self, job: PendingRequest, read: Option<Vec<DetachedBuf>>, result: Result<(), IoError>) {
        let (PendingRequest { mut request, lengths, write_buffers: written, .. }, pool) =
            (job, self.ring.pool());
        request.bufs = match (read, written.map(Arc::try_unwrap)) {
            (Some(bufs), _) | (_, Some(Ok(bufs))) => bufs.into_iter().map(|buf| buf.attach(pool)).collect(),
            (_, Some(Err(bufs))) => bufs.iter().map(|buf| Buf::copy_of(buf)).collect(),
            (None, None) => lengths.into_iter().map(Buf::zeroed).collect(),
        };
        self.ring.completions().push(request, result);
    }

    fn fail_all(&mut self, kind: IoErrorKind) {
        self.abandoned += self.jobs.len();
        std::mem::take(&mut self.jobs).into_values().for_each(|job| self.finish(job, None, Err(kind.into())));
        self.waiting
            .drain(..)
            .for_each(|(request, _)| self.ring.completions().push(request, Err(kind.into())));
    }
}

impl ImageHealth {
    pub fn problem(self, timeout: Duration) -> Option<String> {
        Some(match self {
            ImageHealth::Healthy => return None,
            ImageHealth::Slow => format!(
                "the cluster is not responding, or another client holds the image's lock; requests wait for up to {} s",
                timeout.as_secs()
            ),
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
        while let Some((number, call, code)) = self.completions.try_recv() {
            self.ended(number, call, code);
        }
        let waited = self.jobs.first_key_value().map_or(Duration::ZERO, |(_, job)| now.since(job.since));
        if self.health == ImageHealth::Blocklisted {
            self.fail_all(IoErrorKind::Fenced);
        } else if waited >= self.timeout {
            self.fail_all(IoErrorKind::TimedOut);
        }
        self.set(match (self.abandoned, waited >= SLOW_REPLY_THRESHOLD) {
            (0, false) => ImageHealth::Healthy,
            (0, true) => ImageHealth::Slow,
            _ => ImageHealth::Stalled,
        });
        for (_, request) in self.inbox.requests.take() {
            self.enqueue(now, request);
        }
        while self.jobs.len() < IN_FLIGHT_MAX
            && let Some((request, since)) = self.waiting.pop_front()
        {
            self.number += 1;
            self.start(
                self.number,
                PendingRequest { request, since, lengths: Vec::new(), write_buffers: None, done: 0 },
            );
        }
        self.tick_at = if self.jobs.is_empty() { Mono::NEVER } else { now + TICK_INTERVAL };
        !self.ring.completions().is_empty()
    }

    fn deadline(&self) -> Mono {
        self.tick_at
    }
}

impl Drop for RbdDriver {
    fn drop(&mut self) {
        self.port.close();
        self.waiting.extend(self.inbox.requests.take().into_iter().map(|(_, request)| (request, Mono::ZERO)));
        self.fail_all(IoErrorKind::Gone);
    }
}
