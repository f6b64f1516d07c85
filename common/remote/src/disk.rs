//! A remote disk that is open.

use std::io;
use std::rc::Rc;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use base::lock;
use block::{
    BlockDevice, Channel, ChannelContext, Features, Geometry, IoError, IoErrorKind, Losses, Request,
    ResizeWatcher,
};
use reactor::Blocking;
use serde::{Deserialize, Serialize};

use crate::name::Address;

/// Spellings of one disk that are remembered.
const NAMES_MAX: usize = 16;

#[derive(Debug)]
enum Backend {
    Nbd(nbd::Device),
    Rbd(rbd::Device),
}

/// See the module.
#[derive(Debug)]
pub struct Disk {
    me: Weak<Disk>,
    backend: Backend,
    about: String,
    names: Mutex<Vec<String>>,
}

/// How one does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// What it was opened by, the first one first.
    pub names: Vec<String>,
    /// What it is, in words.
    pub about: String,
    /// Bytes.
    pub size_bytes: u64,
    /// Why its requests wait or fail, where they do.
    pub trouble: Option<String>,
}

/// A channel keeps its disk open, as one of a file does.
struct Keeping {
    channel: Rc<dyn Channel>,
    _disk: Arc<Disk>,
}

impl Channel for Keeping {
    fn submit(&self, request: Request) {
        self.channel.submit(request);
    }
}

impl Disk {
    pub(crate) fn connect(
        name: &str,
        address: &Address,
        losses: Arc<Losses>,
        life: Box<dyn Send>,
    ) -> io::Result<Arc<Disk>> {
        let backend = match address {
            Address::Nbd(address) => Backend::Nbd(nbd::Device::connect(name, address.clone(), losses, life)?),
            Address::Rbd(address) => Backend::Rbd(rbd::Device::connect(name, address, life)?),
        };
        let names = Mutex::new(vec![name.to_owned()]);
        Ok(Arc::new_cyclic(|me| Disk { me: Weak::clone(me), backend, about: address.about(), names }))
    }

    fn device(&self) -> &dyn BlockDevice {
        match &self.backend {
            Backend::Nbd(device) => device,
            Backend::Rbd(device) => device,
        }
    }

    pub(crate) fn call(&self, name: &str) {
        let mut names = lock(&self.names);
        if names.len() < NAMES_MAX && names.iter().all(|known| known != name) {
            names.push(name.to_owned());
        }
    }

    /// The name that it was opened by first.
    pub fn name(&self) -> String {
        lock(&self.names).first().cloned().unwrap_or_default()
    }

    /// Whether it is refused for good: who opens its name gets a new one.
    pub fn is_over(&self) -> bool {
        matches!(&self.backend, Backend::Rbd(device) if device.is_blocklisted())
    }

    /// How it does.
    pub fn view(&self) -> View {
        let trouble = match &self.backend {
            Backend::Nbd(device) => device.trouble(),
            Backend::Rbd(device) => device.trouble(),
        };
        let names = lock(&self.names).clone();
        View { names, about: self.about.clone(), size_bytes: self.geometry().size_bytes, trouble }
    }

    pub(crate) fn close(&self) {
        match &self.backend {
            Backend::Nbd(device) => device.close(),
            Backend::Rbd(device) => device.close(),
        }
    }
}

impl BlockDevice for Disk {
    fn geometry(&self) -> Geometry {
        self.device().geometry()
    }

    fn features(&self) -> Features {
        self.device().features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        let disk = self.me.upgrade().ok_or(IoErrorKind::Gone)?;
        Ok(Rc::new(Keeping { channel: self.device().open(context)?, _disk: disk }))
    }

    fn refresh(&self) -> Result<Geometry, IoError> {
        self.device().refresh()
    }

    fn lost(&self) -> Option<IoError> {
        self.device().lost()
    }

    fn accept_loss(&self) {
        self.device().accept_loss();
    }

    fn put_away(&self, limit: Duration) {
        let Some(disk) = self.me.upgrade().filter(|disk| disk.features().volatile_cache) else { return };
        if disk.view().trouble.is_some() {
            // A flush would keep it open for as long as its server is gone; closing notes what is lost.
            return;
        }
        let (ends, ended) = sync_channel::<()>(0);
        let body = move || {
            // What fails here is noted as lost.
            drop(Blocking::open(disk).map(|disk| disk.flush()));
            drop(ends);
        };
        if std::thread::Builder::new().name("flush".into()).spawn(body).is_ok() {
            let _ = ended.recv_timeout(limit);
        }
    }

    fn watch(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.device().watch(watcher);
    }
}
