//! The NVMe side of a worker: its state machine and its sockets.

use std::rc::Rc;
use std::time::Duration;

use reactor::{Handle, SystemEntropy};
use target_nvme::{QueueId, QueueMachine};

use crate::engine::nvme_directory::NvmeDirectory;

/// The kernel's shortest time before it probes an idle connection.
const PROBE_DELAY: Duration = Duration::from_secs(1);

pub(super) struct QueueSocket {
    pub id: QueueId,
    pub handle: Rc<Handle>,
    /// Whether it counts when new connections are assigned to workers.
    pub causes_load: bool,
}

pub(super) struct NvmeTransport {
    pub machine: QueueMachine,
    pub directory: NvmeDirectory,
    pub entropy: SystemEntropy,
    /// By the slots of their queues.
    pub sockets: Vec<Option<QueueSocket>>,
    /// The queues whose receive may be armed again.
    pub rearm: Vec<QueueId>,
    /// The queues with something to send.
    pub transmit: Vec<QueueId>,
}

/// Calls a method of the NVMe state machine with the transports' context.
macro_rules! with_queues {
    ($transport:expr, $method:ident $(, $arg:expr)*) => {{
        let mut cx = target_nvme::Context {
            now: $transport.now,
            pool: $transport.ring.pool(),
            entropy: &mut $transport.nvme.entropy,
            directory: &mut $transport.nvme.directory,
        };
        $transport.nvme.machine.$method(&mut cx $(, $arg)*)
    }};
}
pub(super) use with_queues;

impl NvmeTransport {
    #[inline]
    pub fn handle(&self, id: QueueId) -> Option<&Rc<Handle>> {
        let socket = self.sockets.get(id.slot as usize)?.as_ref();

        socket.filter(|socket| socket.id == id).map(|socket| &socket.handle)
    }

    /// A controller cannot ping its host, but TCP can. Setting the delay again sends the probe as soon as it has passed.
    pub fn ping(&self, id: QueueId) {
        if let Some(handle) = self.handle(id)
            && let Err(error) = rustix::net::sockopt::set_tcp_keepidle(&**handle, PROBE_DELAY)
        {
            tracing::warn!(%error, "cannot probe an NVMe host");
        }
    }
}
