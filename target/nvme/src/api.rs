//! The interface between the state machine and the engine that drives it.

use std::net::SocketAddr;
use std::sync::Arc;

use base::{Entropy, Mono};
use block::{FastRead, Pool};
use nvme::Key;
use target_core::scsi;

use crate::controller::{Controller, ControllerIdentity};
use crate::limits::COMMANDS_MAX;

/// A queue of one state machine. Every method ignores a stale ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct QueueId {
    /// A small number that is reused.
    pub slot: u32,
    /// Tells the users of a slot apart.
    pub generation: u32,
}

/// A command that has a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandId {
    pub(crate) queue: QueueId,
    pub(crate) slot: u16,
    pub(crate) serial: u32,
}

impl CommandId {
    /// A small number that no other outstanding command has.
    pub fn index(self) -> usize {
        self.queue.slot as usize * COMMANDS_MAX + usize::from(self.slot)
    }
}

/// A volume as one host sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Namespace {
    /// Its NSID, which is its LUN.
    pub id: u32,
    /// Its NGUID.
    pub guid: [u8; 16],
    /// Its size.
    pub size_bytes: u64,
    /// Its logical block size, which is a power of two.
    pub logical_bytes: u32,
    /// The unit to which hosts should align their writes.
    pub physical_bytes: u32,
    /// Whether the host's writes are refused.
    pub is_read_only: bool,
}

/// What a subsystem grants one host.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct HostAccess {
    /// The secrets of which it must prove one. `None` admits it by its name alone.
    pub secrets: Option<Vec<Key>>,
    /// Its namespaces, sorted by ID.
    pub namespaces: Vec<Namespace>,
}

impl HostAccess {
    /// Whether a queue that has proved `secret` may be used.
    pub(crate) fn admits(&self, secret: Option<&Key>) -> bool {
        self.secrets.as_ref().is_none_or(|valid| secret.is_some_and(|secret| valid.contains(secret)))
    }

    #[inline]
    pub(crate) fn namespace(&self, id: u32) -> Option<&Namespace> {
        self.namespaces
            .binary_search_by_key(&id, |namespace| namespace.id)
            .ok()
            .map(|at| &self.namespaces[at])
    }
}

/// Why a host cannot connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The subsystem does not exist, does not have the host, or is not served at that address. The host cannot tell which.
    #[error("no subsystem of that name admits the host at this address")]
    NotAllowed,
    /// The node cannot decide yet.
    #[error("this node does not know the subsystem's current hosts and namespaces yet")]
    Busy,
}

/// What a discovery controller tells one host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiscoveryLog {
    /// Increases whenever the entries may have changed.
    pub generation: u64,
    /// Each subsystem's name with each of its addresses.
    pub entries: Vec<(String, SocketAddr)>,
}

/// Whether this node executes a controller's commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathState {
    /// It does.
    Serving,
    /// It does not, and [`QueueMachine::refresh`](crate::QueueMachine::refresh) is called when that changes.
    Standby,
    /// It does not, and that can change without notice.
    Pending,
}

/// What the state machine asks the daemon. No method waits.
pub trait Directory {
    /// Whether the answers of [`Directory::access`] and [`Directory::discover`] include every acknowledged change of the host.
    fn is_current(&self, host: &str) -> bool;
    /// What `subsystem` grants `host` at the address `local`.
    fn access(&self, subsystem: &str, host: &str, local: SocketAddr) -> Result<Arc<HostAccess>, Refusal>;
    /// The subsystems that `host` may use.
    fn discover(&self, host: &str, local: SocketAddr) -> DiscoveryLog;

    /// The state of a controller's path, for a queue that has proved `secret`.
    fn path_state(&self, controller: &Controller, secret: Option<&Key>) -> PathState;
    /// Whether a path that is serving may go on. This is the part of its state that changes without notice.
    fn has_lease(&self, controller: &Controller) -> bool;
    /// Whether the sizes of a controller's namespaces include every acknowledged change.
    fn knows_sizes(&self, controller: &Controller) -> bool;

    /// Creates a controller with an unused ID, unless there are too many.
    fn add_controller(&mut self, identity: ControllerIdentity) -> Option<Arc<Controller>>;
    /// Looks a controller up, on whichever thread it was created.
    fn find_controller(&self, id: u16) -> Option<Arc<Controller>>;
    /// Forgets a controller that has ended.
    fn remove_controller(&mut self, controller: &Controller);
    /// Reports that the host can now use its namespaces through this controller.
    fn record_login(&mut self, controller: &Controller);
    /// Reports that the host has shut the controller down, which it does when it removes the path.
    fn record_logout(&mut self, controller: &Controller);
}

/// Completes reads and writes without a task. A command either succeeds in full, or is declined.
pub trait FastPathUnits {
    /// Tries a READ of `len` bytes. `lend` allows a zero-copy loan of pages.
    fn read(
        &mut self,
        queue: QueueId,
        namespace: u32,
        cdb: &[u8; 16],
        len: u32,
        lend: bool,
    ) -> Option<FastRead>;
    /// Tries a WRITE. Returns whether it has completed.
    fn write(&mut self, queue: QueueId, namespace: u32, cdb: &[u8; 16], data: &[u8]) -> bool;
}

/// What the engine passes to each call.
pub struct Context<'a> {
    /// The current time.
    pub now: Mono,
    /// The thread's buffer pool.
    pub pool: &'a Pool,
    /// The source of challenges.
    pub entropy: &'a mut dyn Entropy,
    /// The subsystems, and who may use them.
    pub directory: &'a mut dyn Directory,
}

/// A task for the engine, which must handle them in order.
#[derive(Debug)]
pub enum Action {
    /// The queue has something to send.
    Transmit(QueueId),
    /// The queue's input can be processed and received again.
    Resume(QueueId),
    /// The queue has become an admin queue, and so causes no load.
    Idle(QueueId),
    /// Give an I/O queue a session in the executor.
    Attach(QueueId, Arc<Controller>),
    /// End that session. It has no tasks.
    Detach {
        /// The queue.
        queue: QueueId,
        /// Whether the host has shut the controller down, and so has received every reply.
        has_logged_out: bool,
    },
    /// Run a task, and then call `command_done`, or `command_aborted` after [`Action::Abort`].
    Execute {
        /// The command that needs it.
        id: CommandId,
        /// Its queue.
        queue: QueueId,
        /// Its LUN.
        namespace: u32,
        /// The task.
        task: scsi::Command,
    },
    /// Abort a command's task, unless it has ended.
    Abort(CommandId),
    /// The tasks of the call of `abort_commands` with this token have ended.
    Aborted(u64),
    /// A controller's I/O queues are no longer valid. Call `end_stale_queues` on all threads.
    ControllerReset,
    /// Shut the queue's socket down. This happens once for each queue.
    Close(QueueId),
}

/// A queue that has been admitted to a subsystem, or is still ending.
#[derive(Clone, Copy, Debug)]
pub struct QueueInfo<'a> {
    /// Its ID.
    pub id: QueueId,
    /// Its controller.
    pub controller: &'a Controller,
    /// Whether it is that controller's admin queue.
    pub is_admin: bool,
    /// The secret that it has proved.
    pub secret: Option<&'a Key>,
}
