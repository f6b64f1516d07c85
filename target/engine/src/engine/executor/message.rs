//! The messages that an executor receives from other threads.

use std::sync::Arc;

use block::IoError;
use runtime::task::ReplySender;
use target_config::backend::{LunHandle, NexusStats, Tid};
use target_core::scsi::NexusId;

use crate::ledger_driver::{CompletionGuard, LunOperation};

/// A request to abort the tasks of certain nexuses on certain LUNs.
#[derive(Clone, Debug)]
pub(crate) struct AbortRequest {
    /// The requesting worker.
    pub from: u32,
    /// The requesting worker's job number.
    pub job: u64,
    /// The LUNs whose tasks are aborted.
    pub units: Arc<[LunHandle]>,
    /// The nexuses whose tasks are aborted. `None` means all.
    pub nexuses: Option<Arc<[NexusId]>>,
    /// A nexus whose tasks are skipped, because its transport handles them.
    pub exempt_nexus: Option<NexusId>,
    /// Afterwards, close this target's sessions that use the LUNs (cold reset).
    pub close: Option<Tid>,
}

pub(crate) enum ExecutorMessage {
    /// A waiting task may continue.
    Wake { key: usize, serial: u64 },
    /// The result of storing a task's reservations on its pool's disk.
    ReservationsKept { key: usize, serial: u64, result: Result<(), IoError> },
    /// The result of persisting a task's reservation state.
    Persisted { key: usize, serial: u64, result: Result<(), IoError> },
    /// Abort tasks. The reply is `AbortDone`.
    Abort(AbortRequest),
    /// Another worker has finished its part of a job.
    AbortDone { job: u64 },
    /// The cluster's other nodes have finished their part of a job, or have failed to.
    RemoteDone { job: u64, is_done: bool },
    /// Perform an operation on a LUN on behalf of the cluster.
    LunOperation { unit: LunHandle, operation: LunOperation, completion: Arc<CompletionGuard> },
    /// Count the LUN's tasks in flight.
    CountTasks { unit: LunHandle, reply: ReplySender<usize> },
    /// Remove the LUN from every session, abort its tasks, and reply when this worker no longer uses it.
    CloseUnit { unit: LunHandle, reply: ReplySender<()> },
    /// The LUN's backing store has changed: reopen its channel.
    ReopenUnit { unit: LunHandle, reply: ReplySender<()> },
    /// Report the LUN's counters.
    UnitStats { unit: LunHandle, reply: ReplySender<Vec<NexusStats>> },
    /// Report the counters of all LUNs.
    AllStats { reply: ReplySender<Vec<(LunHandle, NexusStats)>> },
}
