//! An origin into which a snapshot is being merged (`lvconvert --merge`).
//!
//! Users see the snapshot's contents immediately, and can write to them while a [`crate::snapshot::Merger`] moves the exceptions out of the store.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::{Rc, Weak as RcWeak};
use std::sync::{Arc, Weak};

use block::{
    BlockDevice, Channel, ChannelContext, ChannelNotifier, CompletionHandler, CompletionQueue, Features,
    Geometry, IoError, IoErrorKind, Notifiable, Op, Request, ResizeWatcher,
};

use crate::snapshot::merge_lock::MergeRangeLock;
use crate::snapshot::remap::RemapChannel;
use crate::snapshot::store::{CowStore, StoreValidity};

/// The user-visible device of an origin during a merge.
#[derive(Debug)]
pub struct MergingOrigin {
    pub(crate) origin: Arc<dyn BlockDevice>,
    pub(crate) store: Arc<CowStore>,
    pub(crate) range_lock: Arc<MergeRangeLock>,
}

impl MergingOrigin {
    /// Creates the device for merging `store` into `origin`, which is an [`crate::snapshot::OriginDevice`] with the stores of all other
    /// snapshots.
    ///
    /// # Errors
    /// The snapshot is invalid.
    pub fn new(origin: Arc<dyn BlockDevice>, store: Arc<CowStore>) -> Result<MergingOrigin, IoError> {
        match store.health() {
            StoreValidity::Valid => Ok(MergingOrigin { origin, store, range_lock: Arc::default() }),
            StoreValidity::Invalid { cause, .. } => Err(cause.unwrap_or(IoErrorKind::Medium.into())),
        }
    }

    /// Pauses the merge after the exceptions that it is copying. Returns true once their removal has been committed. From then on
    /// the merge writes nothing, so another device may take over the origin and the store.
    pub fn pause(&self) -> bool {
        self.range_lock.pause()
    }

    /// Resumes the merge after [`MergingOrigin::pause`].
    pub fn resume(&self) {
        self.range_lock.resume();
    }
}

impl BlockDevice for MergingOrigin {
    fn geometry(&self) -> Geometry {
        self.origin.geometry()
    }

    fn features(&self) -> Features {
        let origin = self.origin.features();
        let store = self.store.device.features();
        let volatile_cache = origin.volatile_cache || store.volatile_cache;
        Features {
            discard: false,
            discard_zeroes: false,
            zero_holes: false,
            maps: false,
            volatile_cache,
            ..origin
        }
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        let origin = self.origin.open(context)?;
        let device = self.store.device.open(context)?;
        let channels = (Rc::clone(&origin), Rc::clone(&device));

        let inner = Rc::new_cyclic(|me| Inner {
            me: RcWeak::clone(me),
            remap: RemapChannel::new(&self.store, channels, context, false),
            origin,
            device,
            range_lock: Arc::clone(&self.range_lock),
            notifier: context.notifications.notifier(),
            completions: context.completions.clone(),
            waiting: RefCell::default(),
        });

        let notifiable = Rc::downgrade(&inner);
        context.notifications.add(notifiable);
        Ok(Rc::new(MergingChannel(inner)))
    }

    fn refresh(&self) -> Result<Geometry, IoError> {
        self.origin.refresh()
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.origin.watch_size(watcher);
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        vec![Arc::clone(&self.origin), Arc::clone(&self.store.device)]
    }
}

struct MergingChannel(Rc<Inner>);

struct Inner {
    me: RcWeak<Inner>,
    remap: Rc<RemapChannel>,
    origin: Rc<dyn Channel>,
    device: Rc<dyn Channel>,
    range_lock: Arc<MergeRangeLock>,
    notifier: ChannelNotifier,
    completions: CompletionQueue,
    waiting: RefCell<VecDeque<Request>>,
}

/// The completion token of a flush of the store. The origin is flushed next.
const STORE_FLUSH_TOKEN: u64 = u64::MAX;

impl Channel for MergingChannel {
    fn submit(&self, mut request: Request) {
        match request.op {
            Op::Read => self.0.remap.submit(request),
            Op::Write { .. } | Op::WriteZeroes { .. } => self.0.submit_write(request),
            Op::Flush => {
                request.push_frame(Rc::clone(&self.0) as Rc<dyn CompletionHandler>, STORE_FLUSH_TOKEN);
                self.0.device.submit(request);
            }
            Op::Map | Op::Discard | Op::Share { .. } => {
                self.0.completions.push(request, Err(IoErrorKind::Unsupported.into()));
            }
        }
    }
}

impl Drop for MergingChannel {
    fn drop(&mut self) {
        for request in self.0.waiting.take() {
            self.0.completions.push(request, Err(IoErrorKind::Gone.into()));
        }
    }
}

impl Inner {
    fn submit_write(&self, mut request: Request) {
        let (Some(end), Some(me)) = (request.end(), self.me.upgrade()) else {
            return self.completions.push(request, Err(IoErrorKind::OutOfRange.into()));
        };
        match self.range_lock.begin_write(request.offset..end, &self.notifier) {
            Some(write_key) => {
                request.push_frame(me, write_key as u64);
                self.remap.submit(request);
            }
            None => self.waiting.borrow_mut().push_back(request),
        }
    }
}

impl CompletionHandler for Inner {
    fn complete(&self, token: u64, request: Request) {
        let result = request.result;
        if token != STORE_FLUSH_TOKEN {
            self.range_lock.end_write(token as usize);
        } else if result.is_ok() {
            return self.origin.submit(request);
        }

        request.complete(result);
    }
}

impl Notifiable for Inner {
    fn on_notify(self: Rc<Self>) {
        for request in self.waiting.take() {
            self.submit_write(request);
        }
    }
}
