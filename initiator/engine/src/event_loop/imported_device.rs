//! A LUN as a block device whose lost writes every user sees.
//!
//! A disk fails only one flush after a loss. That flush may come from any user, and the kernel passes its error only to the process
//! that asked. Flushes therefore keep failing until the data is rewritten or the loss is accepted.

use std::rc::Rc;
use std::sync::{Arc, Weak};

use block::{
    BlockDevice, Channel, ChannelContext, Features, Geometry, IoError, IoErrorKind, ResizeWatcher,
    WriteLossTracker,
};
use reactor::{HandlerRef, ServedDevice};

use super::InitiatorEngine;

#[derive(Debug)]
pub(crate) struct ImportedDevice {
    pub served: Arc<ServedDevice>,
    pub loss_tracker: Arc<WriteLossTracker>,
    engine: HandlerRef<InitiatorEngine>,
}

impl ImportedDevice {
    pub fn new(served: Arc<ServedDevice>, engine: HandlerRef<InitiatorEngine>) -> Arc<ImportedDevice> {
        Arc::new(ImportedDevice { served, loss_tracker: Arc::default(), engine })
    }

    /// The name in the registry.
    pub fn name(&self) -> &str {
        self.served.name()
    }

    /// Counts all unflushed writes as lost.
    pub fn record_loss(&self) {
        let error = IoError::from(IoErrorKind::Medium);

        // The tracker learns of a loss through a failed flush.
        let _ = self.loss_tracker.flush(|| Err(error), || Some(error));
    }
}

impl BlockDevice for ImportedDevice {
    fn geometry(&self) -> Geometry {
        self.served.geometry()
    }

    fn features(&self) -> Features {
        self.served.features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        // The disk reports losses itself, because a flush that times out has lost nothing. The cache counts as volatile, because the
        // target can enable it at any time.
        let no_writeback_error = Box::new(|| None);
        Ok(self.loss_tracker.guard(self.served.open(context)?, true, Some(no_writeback_error)))
    }

    fn refresh(&self) -> Result<Geometry, IoError> {
        self.served.refresh()
    }

    fn write_loss(&self) -> Option<IoError> {
        self.loss_tracker.pending()
    }

    fn accept_loss(&self) {
        self.loss_tracker.accept();

        // An engine that has stopped has nothing to forget.
        let tracker = Arc::clone(&self.loss_tracker);
        let _ = self.engine.post(move |engine| {
            for (_, disk) in &mut engine.disks {
                if Arc::ptr_eq(&disk.device.loss_tracker, &tracker) && tracker.pending().is_none() {
                    disk.state_machine.forget_loss();
                }
            }
        });
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.served.watch_size(watcher);
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        Vec::new()
    }
}
