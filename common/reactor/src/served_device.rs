//! A [`BlockDevice`] that is served by a handler on a reactor.
//!
//! ```text
//!   on the reactor's thread  LocalChannel::submit ───────────────────────▶ DeviceInbox ─▶ the handler's `poll`
//!   on any other thread      relay ══message══▶ LocalChannel::submit ────▶   │                   │
//!                                             CompletionQueue ◀──────────────┴───────────────────┘
//! ```
//!
//! The device is shared between threads, but its [`LocalChannel`] belongs to the reactor's thread. That thread looks up the channel by
//! the device's number.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, Weak};

use block::{
    BlockDevice, Channel, ChannelContext, CompletionQueue, Features, Geometry, IoError, IoErrorKind, Request,
    ResizeWatcher, ResizeWatchers,
};

use crate::{ReactorThread, Ring, relay};

/// Pending work from the devices' users. The handler checks it in every loop iteration.
#[derive(Default)]
pub struct DeviceInbox {
    /// Requests with the key of their device.
    pub requests: RefCell<VecDeque<(u32, Request)>>,
    /// The keys of the devices whose size must be reread.
    pub refresh: RefCell<Vec<u32>>,
}

/// A served device's channel for users on the reactor's thread.
pub struct LocalChannel {
    number: u64,
    key: u32,
    inbox: Rc<DeviceInbox>,
    completions: CompletionQueue,
    is_closed: Cell<bool>,
}

thread_local! {
    /// The local channels of this thread's handlers, by device number.
    static LOCAL_CHANNELS: RefCell<HashMap<u64, Rc<LocalChannel>>> = RefCell::default();
}

impl LocalChannel {
    /// Opens the local channel of `device`, which queues requests in `inbox` under `key`.
    pub fn open(device: &ServedDevice, key: u32, inbox: &Rc<DeviceInbox>, ring: &Ring) -> Rc<LocalChannel> {
        let channel = Rc::new(LocalChannel {
            number: device.number,
            key,
            inbox: Rc::clone(inbox),
            completions: ring.completions().clone(),
            is_closed: Cell::new(false),
        });

        LOCAL_CHANNELS.with_borrow_mut(|channels| channels.insert(device.number, Rc::clone(&channel)));
        channel
    }

    /// Closes the channel, so that later requests fail.
    pub fn close(&self) {
        self.is_closed.set(true);
        // An exiting thread may already have dropped its table of channels.
        let _ = LOCAL_CHANNELS.try_with(|channels| channels.borrow_mut().remove(&self.number));
    }
}

impl Channel for LocalChannel {
    fn submit(&self, request: Request) {
        if self.is_closed.get() {
            self.completions.push(request, Err(IoErrorKind::Gone.into()));
        } else {
            self.inbox.requests.borrow_mut().push_back((self.key, request));
        }
    }
}

/// A block device that queues its requests for a reactor's handler, from any thread.
pub struct ServedDevice {
    self_ref: Weak<ServedDevice>,
    number: u64,
    name: String,
    reactor: ReactorThread,
    properties: RwLock<(Geometry, Features)>,
    watchers: ResizeWatchers,
}

impl fmt::Debug for ServedDevice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ServedDevice({})", self.name)
    }
}

impl ServedDevice {
    /// Creates a device that `reactor` serves once a [`LocalChannel`] has been opened there.
    pub fn new(
        name: &str,
        reactor: &ReactorThread,
        geometry: Geometry,
        features: Features,
    ) -> Arc<ServedDevice> {
        static NEXT_DEVICE_ID: AtomicU64 = AtomicU64::new(1);
        Arc::new_cyclic(|self_ref| ServedDevice {
            self_ref: Weak::clone(self_ref),
            number: NEXT_DEVICE_ID.fetch_add(1, Ordering::Relaxed),
            name: name.to_owned(),
            reactor: reactor.clone(),
            properties: RwLock::new((geometry, features)),
            watchers: ResizeWatchers::default(),
        })
    }

    /// The name in the registry.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Stores the current geometry and features, and notifies the watchers if the geometry has changed.
    pub fn update(&self, geometry: Geometry, features: Features) {
        let mut properties = self.properties.write().unwrap_or_else(PoisonError::into_inner);
        let old = std::mem::replace(&mut *properties, (geometry, features));
        drop(properties);

        if old.0 != geometry {
            tracing::info!(device = %self.name, size_bytes = geometry.size_bytes, old_size_bytes = old.0.size_bytes, "device geometry changed");
            self.watchers.notify(geometry);
        }
    }

    fn properties(&self) -> (Geometry, Features) {
        *self.properties.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn local_channel(number: u64) -> Option<Rc<LocalChannel>> {
        LOCAL_CHANNELS.with_borrow(|channels| channels.get(&number).cloned())
    }
}

impl BlockDevice for ServedDevice {
    fn geometry(&self) -> Geometry {
        self.properties().0
    }

    fn features(&self) -> Features {
        self.properties().1
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        if !self.reactor.is_current() {
            let self_ref = self.self_ref.upgrade().ok_or(IoErrorKind::Gone)?;
            return relay(self_ref, &self.reactor, context);
        }

        let channel = ServedDevice::local_channel(self.number).ok_or(IoErrorKind::Gone)?;
        Ok(channel)
    }

    /// Asks the handler to reread the size, and returns the last known geometry. The watchers are notified if the size has changed.
    fn refresh(&self) -> Result<Geometry, IoError> {
        let number = self.number;
        let queued = self.reactor.run(move |_| {
            if let Some(channel) = ServedDevice::local_channel(number) {
                channel.inbox.refresh.borrow_mut().push(channel.key);
            }
        });

        if queued { Ok(self.geometry()) } else { Err(IoErrorKind::Gone.into()) }
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.watchers.add(watcher);
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        Vec::new()
    }
}
