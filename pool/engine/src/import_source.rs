//! The device through which the volume of a live import reads its source. The import's process has the source open, and answers.
//!
//! A read waits while that process starts again, as it does after a failover.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::os::unix::net::UnixStream;
use std::rc::Rc;
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use base::lock;
use block::{
    BlockDevice, Channel, ChannelContext, ChannelNotifier, CompletionQueue, Features, Geometry, IoError,
    IoErrorKind, Notifiable, Op, Request, ResizeWatcher,
};
use pool_api::worker_link::{self, SourceRead};
use pool_catalog::imports::Import;
use runtime::task;

/// A read fails after this time, so that the host repeats it before its own timeout resets the session.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_millis(250);

type Answer = Result<Vec<u8>, IoErrorKind>;

/// The answers that one channel has not taken yet.
struct Inbox {
    answers: Mutex<Vec<(u64, Answer)>>,
    notifier: ChannelNotifier,
}

struct PendingRead {
    read: SourceRead,
    since: Instant,
    inbox: Arc<Inbox>,
}

impl PendingRead {
    fn finish(self, answer: Answer) {
        lock(&self.inbox.answers).push((self.read.id, answer));
        self.inbox.notifier.notify();
    }
}

#[derive(Default)]
struct State {
    pending: BTreeMap<u64, PendingRead>,
    next_id: u64,
    /// The reads from this ID on have not been sent to the current process.
    first_unsent: u64,
    link: Option<Arc<UnixStream>>,
    is_closed: bool,
    /// A read has timed out since the last answer.
    is_silent: bool,
}

/// The reads of one source.
#[derive(Default)]
pub(crate) struct SourceReads {
    state: Mutex<State>,
    has_work: Condvar,
}

impl SourceReads {
    /// Sends all reads to a new process.
    pub fn connect(&self, link: Arc<UnixStream>) {
        let mut state = lock(&self.state);
        state.link = Some(link);
        state.first_unsent = 0;
        state.is_silent = false;

        self.has_work.notify_one();
    }

    pub fn answer(&self, id: u64, data: Option<Vec<u8>>) {
        let mut state = lock(&self.state);
        state.is_silent = false;
        let Some(pending) = state.pending.remove(&id) else { return };
        drop(state);

        let data = data.filter(|data| data.len() == pending.read.len as usize);

        pending.finish(data.ok_or(IoErrorKind::Medium));
    }

    pub fn is_silent(&self) -> bool {
        lock(&self.state).is_silent
    }

    fn add(&self, offset: u64, len: u32, inbox: &Arc<Inbox>) -> Option<u64> {
        let mut state = lock(&self.state);
        if state.is_closed {
            return None;
        }

        let id = state.next_id;
        let pending = PendingRead {
            read: SourceRead { id, offset, len },
            since: Instant::now(),
            inbox: Arc::clone(inbox),
        };
        state.next_id += 1;
        state.pending.insert(id, pending);

        self.has_work.notify_one();
        Some(id)
    }

    fn close(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;

        for pending in std::mem::take(&mut state.pending).into_values() {
            pending.finish(Err(IoErrorKind::TimedOut));
        }
        self.has_work.notify_one();
    }

    /// Sends the reads, and fails those that are late. The pool's thread cannot do that, because it may be waiting for them.
    fn serve(&self) {
        let mut state = lock(&self.state);

        while !state.is_closed {
            while let Some(oldest) =
                state.pending.first_entry().filter(|oldest| oldest.get().since.elapsed() >= READ_TIMEOUT)
            {
                oldest.remove().finish(Err(IoErrorKind::TimedOut));
                state.is_silent = true;
            }

            let unsent = state.pending.range(state.first_unsent..).next().map(|(_, pending)| pending.read);
            let Some((read, link)) = unsent.zip(state.link.clone()) else {
                state = self
                    .has_work
                    .wait_timeout(state, TIMEOUT_CHECK_INTERVAL)
                    .unwrap_or_else(PoisonError::into_inner)
                    .0;
                continue;
            };

            state.first_unsent = read.id + 1;
            drop(state);
            let result = worker_link::send(&link, &read);

            // A process that takes no requests is stuck. It ends when its link does, and the next one gets all reads.
            state = lock(&self.state);
            if result.is_err() {
                drop(link.shutdown(std::net::Shutdown::Both));
                state.link.take_if(|current| Arc::ptr_eq(current, &link));
            }
        }
    }
}

/// The sources of a pool's live imports, by ticket. Dropping this fails their reads.
#[derive(Default)]
pub(crate) struct ImportSources(BTreeMap<u64, Arc<SourceReads>>);

impl ImportSources {
    pub fn reads(&mut self, import: &Import) -> io::Result<Arc<SourceReads>> {
        if let Some(reads) = self.0.get(&import.ticket) {
            return Ok(Arc::clone(reads));
        }

        let reads = Arc::<SourceReads>::default();
        let own = Arc::clone(&reads);
        task::detach("pool-import-read", move || own.serve())?;

        self.0.insert(import.ticket, Arc::clone(&reads));
        Ok(reads)
    }

    pub fn device(&mut self, import: &Import) -> io::Result<Arc<dyn BlockDevice>> {
        Ok(Arc::new(SourceDevice { reads: self.reads(import)?, size_bytes: import.source_bytes }))
    }

    /// Closes the sources other than these.
    pub fn retain(&mut self, is_used: impl Fn(u64) -> bool) {
        self.0.retain(|ticket, reads| {
            if !is_used(*ticket) {
                reads.close();
            }
            is_used(*ticket)
        });
    }
}

impl Drop for ImportSources {
    fn drop(&mut self) {
        self.retain(|_| false);
    }
}

struct SourceDevice {
    reads: Arc<SourceReads>,
    size_bytes: u64,
}

impl std::fmt::Debug for SourceDevice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SourceDevice")
    }
}

impl BlockDevice for SourceDevice {
    /// The process widens the reads that the source needs in larger blocks.
    fn geometry(&self) -> Geometry {
        Geometry {
            size_bytes: self.size_bytes,
            logical_block_bytes: 512,
            physical_block_bytes: 512,
            optimal_io_bytes: 0,
            discard_granularity_bytes: 0,
        }
    }

    fn features(&self) -> Features {
        Features { read_only: true, ..Features::default() }
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        let channel = Rc::new(SourceChannel {
            reads: Arc::clone(&self.reads),
            inbox: Arc::new(Inbox { answers: Mutex::default(), notifier: context.notifications.notifier() }),
            requests: RefCell::default(),
            completions: context.completions.clone(),
        });

        let notifiable = Rc::downgrade(&channel);
        context.notifications.add(notifiable);
        Ok(channel)
    }

    fn watch_size(&self, _: Weak<dyn ResizeWatcher>) {}

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        Vec::new()
    }
}

struct SourceChannel {
    reads: Arc<SourceReads>,
    inbox: Arc<Inbox>,
    requests: RefCell<HashMap<u64, Request>>,
    completions: CompletionQueue,
}

impl Channel for SourceChannel {
    fn submit(&self, request: Request) {
        // A thin volume reads at most one chunk at a time.
        let Some(len) = u32::try_from(request.len).ok().filter(|_| request.op == Op::Read) else {
            return self.completions.push(request, Err(IoErrorKind::Unsupported.into()));
        };

        match self.reads.add(request.offset, len, &self.inbox) {
            Some(id) => drop(self.requests.borrow_mut().insert(id, request)),
            None => self.completions.push(request, Err(IoErrorKind::TimedOut.into())),
        }
    }
}

impl Notifiable for SourceChannel {
    fn on_notify(self: Rc<Self>) {
        let answers = std::mem::take(&mut *lock(&self.inbox.answers));

        for (id, answer) in answers {
            let Some(mut request) = self.requests.borrow_mut().remove(&id) else { continue };
            let result = answer.map(|data| {
                let mut rest = &data[..];
                for buf in &mut request.bufs {
                    let part;
                    (part, rest) = rest.split_at(buf.len());
                    buf.copy_from_slice(part);
                }
            });

            self.completions.push(request, result.map_err(IoError::from));
        }
    }
}

impl Drop for SourceChannel {
    fn drop(&mut self) {
        self.requests.take().into_values().for_each(Request::abandon);
    }
}
