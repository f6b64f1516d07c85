//! An open remote disk.

use std::io;
use std::rc::Rc;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use base::lock;
use block::{
    BlockDevice, Channel, ChannelContext, Features, Geometry, IoError, IoErrorKind, Request, ResizeWatcher,
    WriteLossTracker,
};
use reactor::BlockingDevice;
use runtime::task;
use serde::{Deserialize, Serialize};

use crate::name::RemoteAddress;
use crate::{nbd, rbd};

/// The maximum number of names remembered for one disk.
const NAMES_MAX: usize = 16;

#[derive(Debug)]
enum Backend {
    Nbd(nbd::Device),
    Rbd(rbd::Device),
}

/// An open NBD export or Ceph image, as a block device.
#[derive(Debug)]
pub struct RemoteDisk {
    self_ref: Weak<RemoteDisk>,
    backend: Backend,
    description: String,
    names: Mutex<Vec<String>>,
}

/// The status of a remote disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteDiskStatus {
    /// The names by which the disk was opened, oldest first.
    pub names: Vec<String>,
    /// A description for people.
    #[serde(rename = "about")]
    pub description: String,
    /// The size in bytes.
    pub size_bytes: u64,
    /// The reason why requests are waiting or failing, if they are.
    #[serde(rename = "trouble")]
    pub problem: Option<String>,
}

/// A channel that keeps its disk open, as a file's channel does.
struct OwningChannel {
    channel: Rc<dyn Channel>,
    _disk: Arc<RemoteDisk>,
}

impl Channel for OwningChannel {
    fn submit(&self, request: Request) {
        self.channel.submit(request);
    }
}

impl RemoteDisk {
    pub(crate) fn connect(
        name: &str,
        address: &RemoteAddress,
        loss_tracker: Arc<WriteLossTracker>,
        lifetime_guard: Box<dyn Send>,
    ) -> io::Result<Arc<RemoteDisk>> {
        let backend = match address {
            RemoteAddress::Nbd(address) => {
                Backend::Nbd(nbd::Device::connect(name, address.clone(), loss_tracker, lifetime_guard)?)
            }
            RemoteAddress::Rbd(address) => Backend::Rbd(rbd::Device::connect(name, address, lifetime_guard)?),
        };

        let names = Mutex::new(vec![name.to_owned()]);
        Ok(Arc::new_cyclic(|self_ref| RemoteDisk {
            self_ref: Weak::clone(self_ref),
            backend,
            description: address.description(),
            names,
        }))
    }

    fn device(&self) -> &dyn BlockDevice {
        match &self.backend {
            Backend::Nbd(device) => device,
            Backend::Rbd(device) => device,
        }
    }

    pub(crate) fn add_name(&self, name: &str) {
        let mut names = lock(&self.names);
        if names.len() < NAMES_MAX && names.iter().all(|known| known != name) {
            names.push(name.to_owned());
        }
    }

    /// Returns the name by which the disk was first opened.
    pub fn name(&self) -> String {
        lock(&self.names).first().cloned().unwrap_or_default()
    }

    /// Whether the server permanently rejects this client. Opening the name again creates a new connection.
    pub fn is_permanently_rejected(&self) -> bool {
        matches!(&self.backend, Backend::Rbd(device) if device.is_blocklisted())
    }

    /// The Ceph image, if the disk is one.
    pub fn image(&self) -> Option<&rbd::Device> {
        match &self.backend {
            Backend::Nbd(_) => None,
            Backend::Rbd(device) => Some(device),
        }
    }

    /// Returns the disk's status.
    pub fn view(&self) -> RemoteDiskStatus {
        let problem = match &self.backend {
            Backend::Nbd(device) => device.problem(),
            Backend::Rbd(device) => device.problem(),
        };

        let names = lock(&self.names).clone();
        RemoteDiskStatus {
            names,
            description: self.description.clone(),
            size_bytes: self.geometry().size_bytes,
            problem,
        }
    }

    pub(crate) fn close(&self) {
        match &self.backend {
            Backend::Nbd(device) => device.close(),
            Backend::Rbd(device) => device.close(),
        }
    }
}

impl BlockDevice for RemoteDisk {
    fn geometry(&self) -> Geometry {
        self.device().geometry()
    }

    fn features(&self) -> Features {
        self.device().features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        let disk = self.self_ref.upgrade().ok_or(IoErrorKind::Gone)?;
        Ok(Rc::new(OwningChannel { channel: self.device().open(context)?, _disk: disk }))
    }

    fn refresh(&self) -> Result<Geometry, IoError> {
        self.device().refresh()
    }

    fn write_loss(&self) -> Option<IoError> {
        self.device().write_loss()
    }

    fn accept_loss(&self) {
        self.device().accept_loss();
    }

    fn flush_and_release(&self, limit: Duration) {
        let Some(disk) = self.self_ref.upgrade().filter(|disk| disk.features().volatile_cache) else {
            return;
        };

        if disk.view().problem.is_some() {
            // Skip the flush, because it would keep the disk open while its server is unreachable. Closing the disk records any loss.
            return;
        }

        let (done_sender, done) = sync_channel::<()>(0);
        let body = move || {
            // A failure here is recorded as a loss.
            drop(BlockingDevice::open(disk).map(|disk| disk.flush()));
            drop(done_sender);
        };

        match task::detach("flush", body) {
            Ok(()) => _ = done.recv_timeout(limit),
            Err(e) => tracing::warn!(device = %self.name(), error = %e, "cannot start a flush thread"),
        }
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.device().watch_size(watcher);
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        Vec::new()
    }
}
