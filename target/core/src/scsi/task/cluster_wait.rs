//! Holds a task of a clustered LUN while the LUN is not served, or while the cluster persists the task's change.

use block::IoErrorKind;

use crate::scsi::api::{StepContext, TaskInput};
use crate::scsi::logical_unit::cluster::{ClusterLink, ClusterRequest, ClusterVerdict, PendingVerdict};
use crate::scsi::step::{TaskStep, retry_later};

/// A cluster event that a task waits for, outside its own state machine.
#[derive(Debug)]
pub(crate) enum ClusterWait {
    /// Waits until the LUN is served again, and then continues with this input.
    Parked(TaskInput),
    /// Waits until the cluster has persisted the task's change. `None` means that the request must be retried.
    Persisting(Option<PendingVerdict>),
    /// Waits for the session to be dropped.
    SessionDrop,
}

impl ClusterWait {
    /// Runs before each step of a task. Returns `Ok` with the input to pass to the task, or `Err` with the step that the engine must
    /// take instead of stepping the task.
    pub(crate) fn before(
        wait: &mut Option<Box<ClusterWait>>,
        link: &ClusterLink,
        cx: &StepContext<'_>,
        input: TaskInput,
    ) -> Result<TaskInput, TaskStep> {
        let input = match wait.take().map(|wait| *wait) {
            None => input,
            Some(ClusterWait::Parked(input)) => input,
            Some(ClusterWait::SessionDrop) => {
                return Err(ClusterWait::SessionDrop.suspend(wait, TaskStep::Wait));
            }
            Some(ClusterWait::Persisting(None)) => return Err(ClusterWait::persist(wait, link, cx)),
            Some(ClusterWait::Persisting(Some(pending))) => match pending.verdict() {
                None => return Err(ClusterWait::Persisting(Some(pending)).suspend(wait, TaskStep::Wait)),
                Some(ClusterVerdict::Committed) => TaskInput::Persisted(Ok(())),
                Some(ClusterVerdict::Full) => TaskInput::Persisted(Err(IoErrorKind::NoSpace.into())),
                Some(ClusterVerdict::Retry) => {
                    return Err(ClusterWait::Persisting(None).suspend(wait, retry_later(cx)));
                }
            },
        };

        if !link.cluster.serves() {
            return Err(ClusterWait::Parked(input).suspend(wait, retry_later(cx)));
        }

        match &input {
            TaskInput::Io { result: Ok(()), .. } => link.set_usable(true),
            // If the LUN is shared, another path exists, so report the error. Otherwise, the LUN is about to fail over, and an error
            // would make the initiator stop using it.
            TaskInput::Io { result: Err(e), .. } if e.kind == IoErrorKind::Fenced => {
                if !link.is_shared {
                    link.cluster.submit(ClusterRequest::DropSessions);
                    return Err(ClusterWait::SessionDrop.suspend(wait, TaskStep::Wait));
                }
                link.set_usable(false);
            }
            _ => {}
        }

        Ok(input)
    }

    /// Replaces [`TaskStep::Persist`] for a clustered LUN.
    pub(crate) fn persist(
        wait: &mut Option<Box<ClusterWait>>,
        link: &ClusterLink,
        cx: &StepContext<'_>,
    ) -> TaskStep {
        ClusterWait::Persisting(Some(link.submit((cx.waker)(), ClusterRequest::PersistSettings)))
            .suspend(wait, TaskStep::Wait)
    }

    fn suspend(self, wait: &mut Option<Box<ClusterWait>>, step: TaskStep) -> TaskStep {
        *wait = Some(Box::new(self));
        step
    }
}
