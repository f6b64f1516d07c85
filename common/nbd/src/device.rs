//! An NBD export as a block device.

use std::io;
use std::rc::Rc;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use block::{
    BlockDevice, Channel, ChannelContext, Features, Geometry, IoError, IoErrorKind, ResizeWatcher,
    WriteLossTracker,
};
use reactor::{HandlerRef, ReactorThread, ServedDevice};

use crate::connection::{ConnectionDriver, ConnectionShared};
use crate::{ExportAddress, handshake};

/// The timeout for a job on a newly started reactor.
const REACTOR_START_TIMEOUT: Duration = Duration::from_secs(30);

/// An open NBD export. Dropping it closes the export, even if channels are still open.
#[derive(Debug)]
pub struct Device {
    served: Arc<ServedDevice>,
    shared: Arc<ConnectionShared>,
    link: HandlerRef<ConnectionDriver>,
}

impl Device {
    /// Connects synchronously. `losses` tracks the export's lost writes, including those from earlier opens. `life` is dropped
    /// once the export is closed.
    pub fn connect(
        name: &str,
        address: ExportAddress,
        losses: Arc<WriteLossTracker>,
        life: Box<dyn Send>,
    ) -> io::Result<Device> {
        let (socket, export) = handshake::connect(&address)?;
        let home = ReactorThread::start("nbd")?;
        let served = ServedDevice::new(name, &home, export.geometry(), export.features());
        let shared = Arc::new(ConnectionShared {
            name: name.to_owned(),
            address,
            losses,
            condition: Mutex::default(),
        });
        let (its_shared, its_served) = (Arc::clone(&shared), Arc::clone(&served));
        let link = home.install(REACTOR_START_TIMEOUT, move |context, lane| {
            Ok(ConnectionDriver::new((context, lane), (its_shared, &its_served), (socket, export), life))
        });
        Ok(Device { served, shared, link: link.inspect_err(|_| home.stop())? })
    }

    /// Explains why requests are waiting or failing, if they are.
    pub fn trouble(&self) -> Option<String> {
        let seconds = self.shared.address.timeout.as_secs();
        let condition = self.shared.condition();
        match (&condition.trouble, condition.overtaken) {
            (Some(why), _) if condition.has_given_up => Some(format!("{why}; requests fail until it is back")),
            (Some(why), _) => Some(format!("{why}; requests wait, for {seconds} s at most")),
            (None, _) if condition.is_slow => Some(format!("the server does not answer; requests wait, for {seconds} s at most")),
            (None, Some(at)) => Some(format!(
                "the server made a write of a broken connection after a newer one, at byte {at}; \
                 flushes fail until that is written again"
            )),
            (None, None) => self.shared.losses.pending().map(|why| {
                format!("writes may be lost ({why}); flushes fail until they are made again, or the loss is accepted")
            }),
        }
    }

    /// Flushes and disconnects asynchronously. Later requests fail.
    pub fn close(&self) {
        // If the message cannot be delivered, the link has already ended.
        let _ = self.link.tell(ConnectionDriver::close);
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        self.close();
    }
}

impl BlockDevice for Device {
    fn geometry(&self) -> Geometry {
        self.served.geometry()
    }

    fn features(&self) -> Features {
        self.served.features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        // The link reports losses itself. A flush that failed for lack of a server has lost nothing.
        let no_news = Box::new(|| None);
        Ok(self.shared.losses.guard(
            self.served.open(context)?,
            self.features().volatile_cache,
            Some(no_news),
        ))
    }

    fn lost(&self) -> Option<IoError> {
        let overtaken = self.shared.condition().overtaken;
        overtaken.map(|at| IoError::at(IoErrorKind::Medium, at)).or_else(|| self.shared.losses.pending())
    }

    fn accept_loss(&self) {
        self.shared.losses.accept();
        // If the link has ended, it has no state to clear.
        let _ = self.link.ask(REACTOR_START_TIMEOUT, ConnectionDriver::accept_stale_overwrites);
    }

    /// An export's size never changes while it is open.
    fn watch(&self, _: Weak<dyn ResizeWatcher>) {}
}
