//! What a task asks its engine to do next.

use std::sync::Arc;
use std::time::Duration;

use base::Mono;

use crate::scsi::api::{AbortScope, ScsiReply, StepContext};
use crate::scsi::io_op::IoOp;
use crate::scsi::logical_unit::LogicalUnit;

/// What a task needs the engine to do next.
#[derive(Debug)]
pub enum TaskStep {
    /// Run `op` on the LUN in `on`, or on the task's own LUN if that is `None`; resume with [`TaskInput::Io`](crate::scsi::TaskInput::Io).
    Io {
        /// Another LUN (third-party copy).
        on: Option<Arc<LogicalUnit>>,
        /// The operation.
        op: IoOp,
    },
    /// Abort tasks of this LUN on every thread and wait until they have ended; resume with [`TaskInput::Aborted`](crate::scsi::TaskInput::Aborted).
    Abort(AbortScope),
    /// Persist the LUN's state ([`LogicalUnit::durable_state`]); resume with [`TaskInput::Persisted`](crate::scsi::TaskInput::Persisted).
    Persist,
    /// The command is about to start an operation that continues without its initiator. Resume with [`TaskInput::Woken`](crate::scsi::TaskInput::Woken) once the
    /// initiator is known to be running, or else with a failed [`TaskInput::Io`](crate::scsi::TaskInput::Io).
    Confirm,
    /// Wait until the waker that the task created is called; resume with [`TaskInput::Woken`](crate::scsi::TaskInput::Woken).
    Wait,
    /// Sleep until this time; resume with [`TaskInput::Woken`](crate::scsi::TaskInput::Woken).
    Pause(Mono),
    /// Send this reply, and continue in the background; resume with [`TaskInput::Replied`](crate::scsi::TaskInput::Replied).
    Reply(ScsiReply),
    /// Send this reply; the task has finished.
    Done(ScsiReply),
    /// A task that has already replied has finished.
    Finished,
}

/// The interval at which a task polls whether its LUN is served again, and the delay before it retries a request.
const CLUSTER_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Makes the task retry after a short pause.
pub(crate) fn retry_later(cx: &StepContext<'_>) -> TaskStep {
    TaskStep::Pause(cx.now + CLUSTER_POLL_INTERVAL)
}
