//! An NBD export as a block device.

use std::io;
use std::rc::Rc;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use block::{
    BlockDevice, Channel, ChannelContext, Features, Geometry, IoError, IoErrorKind, ResizeWatcher,
    WriteLossTracker,
};
use reactor::{HandlerRef, ReactorCallError, ReactorThread, ServedDevice};

use crate::nbd::connection::{ConnectionDriver, ConnectionShared};
use crate::nbd::{ExportAddress, handshake};

/// The timeout for a job on a newly started reactor.
const REACTOR_START_TIMEOUT: Duration = Duration::from_secs(30);

/// An open NBD export. Dropping it closes the export, even if channels are still open.
#[derive(Debug)]
pub struct Device {
    served: Arc<ServedDevice>,
    shared: Arc<ConnectionShared>,
    driver: HandlerRef<ConnectionDriver>,
}

impl Device {
    /// Connects synchronously. `loss_tracker` tracks the export's lost writes, including those from earlier opens.
    /// `lifetime_guard` is dropped once the export is closed.
    pub fn connect(
        name: &str,
        address: ExportAddress,
        loss_tracker: Arc<WriteLossTracker>,
        lifetime_guard: Box<dyn Send>,
    ) -> io::Result<Device> {
        let (socket, export) = handshake::connect(&address)?;
        let reactor = ReactorThread::start("nbd")?;
        let served = ServedDevice::new(name, &reactor, export.geometry(), export.features());

        let shared = Arc::new(ConnectionShared {
            name: name.to_owned(),
            address,
            loss_tracker,
            status: Mutex::default(),
        });

        let driver_shared = Arc::clone(&shared);
        let driver_served = Arc::clone(&served);
        let driver = reactor.install(REACTOR_START_TIMEOUT, move |context, token_range| {
            Ok(ConnectionDriver::new(
                (context, token_range),
                (driver_shared, &driver_served),
                (socket, export),
                lifetime_guard,
            ))
        });

        Ok(Device { served, shared, driver: driver.inspect_err(|_| reactor.stop())? })
    }

    /// Explains why requests are waiting or failing, if they are.
    pub fn problem(&self) -> Option<String> {
        let seconds = self.shared.address.timeout.as_secs();
        let status = self.shared.status();
        match (&status.problem, status.stale_overwrite) {
            (Some(reason), _) if status.has_timed_out => Some(format!("{reason}; requests fail until it is back")),
            (Some(reason), _) => Some(format!("{reason}; requests wait for up to {seconds} s")),
            (None, _) if status.is_slow => Some(format!("the server is not responding; requests wait for up to {seconds} s")),
            (None, Some(at)) => Some(format!(
                "the server applied a stale write from a broken connection over a newer write, at byte {at}; flushes fail until that \
                 data is rewritten"
            )),
            (None, None) => self.shared.loss_tracker.pending().map(|reason| {
                format!("writes may have been lost ({reason}); flushes fail until the data is rewritten or the loss is accepted")
            }),
        }
    }

    /// Flushes and disconnects asynchronously. Later requests fail.
    pub fn close(&self) {
        // If the message cannot be delivered, the driver has already stopped.
        let _ = self.driver.post(ConnectionDriver::close);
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
        // The driver reports losses itself. A flush that fails because the server is unreachable does not necessarily mean that
        // data was lost.
        let no_writeback_error = Box::new(|| None);
        Ok(self.shared.loss_tracker.guard(
            self.served.open(context)?,
            self.features().volatile_cache,
            Some(no_writeback_error),
        ))
    }

    fn write_loss(&self) -> Option<IoError> {
        let stale_overwrite = self.shared.status().stale_overwrite;
        stale_overwrite
            .map(|at| IoError::at(IoErrorKind::Medium, at))
            .or_else(|| self.shared.loss_tracker.pending())
    }

    fn accept_loss(&self) {
        self.shared.loss_tracker.accept();

        // If the driver has stopped, it has no state to clear.
        let accepted = self.driver.call(REACTOR_START_TIMEOUT, ConnectionDriver::accept_stale_overwrites);
        if accepted == Err(ReactorCallError::TimedOut) {
            tracing::warn!(device = %self.shared.name, "accepting the data loss timed out; if the loss is still reported, accept it again");
        }
    }

    /// An export's size never changes while it is open.
    fn watch_size(&self, _: Weak<dyn ResizeWatcher>) {}

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        Vec::new()
    }
}
