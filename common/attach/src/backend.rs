//! What the backends have in common: the resources that they use, and the interface that they implement.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use block::BlockDevice;
use reactor::ReactorCallError;

use crate::AttachError;
use crate::helper::holder_client::HolderClient;
use crate::record::AttachmentRecord;
use crate::resize::ResizeThread;

pub const REACTOR_JOB_TIMEOUT: Duration = Duration::from_secs(10);

/// The resources of a backend. All but `server` are shared with the other backends.
#[derive(Clone, Debug)]
pub struct BackendResources<S> {
    pub dir: PathBuf,
    pub holder: HolderClient,
    pub resizes: ResizeThread,
    /// The backend's handler on the reactor.
    pub server: S,
}

impl BackendResources<()> {
    pub fn with_server<S>(&self, server: S) -> BackendResources<S> {
        BackendResources {
            dir: self.dir.clone(),
            holder: self.holder.clone(),
            resizes: self.resizes.clone(),
            server,
        }
    }
}

/// An attached device of any backend.
pub trait AttachedDevice: fmt::Debug + Send {
    /// The attachment's record.
    fn record(&self) -> &AttachmentRecord;
    /// The record, for changes that do not affect the kernel's block device.
    fn record_mut(&mut self) -> &mut AttachmentRecord;
    /// Whether the attachment is waiting for its device.
    fn is_waiting(&self) -> bool;
    /// Resumes serving requests with `device`.
    fn resume(&mut self, device: &Arc<dyn BlockDevice>) -> Result<(), AttachError>;
    /// Whether another program has removed the kernel's block device.
    fn is_removed(&self) -> bool;
    /// Detaches the device from the kernel. Without `force`, an error leaves it unchanged. `timeout` applies to the final
    /// flush, which only a served, explicit attachment gets. An idle block device has no cached writes, so without the flush, a hung or
    /// failed device cannot keep its automatic attachment from being removed.
    fn detach(&mut self, force: bool, timeout: Duration) -> Result<(), AttachError>;
    /// Waits until the requests in flight have completed or `deadline` has passed. Leaves all remaining requests to the next daemon.
    fn hand_over(&mut self, deadline: Instant);
}

/// Returns a function that turns the error of `operation` into an attachment error.
pub fn failed(operation: &str) -> impl Fn(io::Error) -> AttachError {
    move |e| AttachError::system(operation, e)
}

pub fn reactor_unreachable(error: ReactorCallError) -> AttachError {
    AttachError::system("reach the reactor that serves devices", io::Error::other(error))
}
