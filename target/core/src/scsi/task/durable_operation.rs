//! Accounts for the results of a task's flushes and FUA writes. [`crate::scsi::flush_errors`] has the rules.

use block::{IoError, IoErrorKind};

use crate::scsi::api::TaskInput;
use crate::scsi::io_op::IoOp;
use crate::scsi::nexus::AttachedNexus;
use crate::scsi::step::TaskStep;

/// What a task's operation forces to stable storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DurableOperation {
    /// The operation's own data (FUA).
    Write,
    /// All data. `reported_failures` is the number of failures reported to the nexus when the flush began.
    Flush { reported_failures: u64 },
}

impl DurableOperation {
    /// Classifies a task's step. Returns `None` unless the step forces data to stable storage on the task's own LUN.
    pub(crate) fn of(attached: &AttachedNexus, step: &TaskStep) -> Option<DurableOperation> {
        match step {
            TaskStep::Io { on: None, op: IoOp::Flush } => {
                Some(DurableOperation::Flush { reported_failures: attached.reported_failures.flush() })
            }
            TaskStep::Io { on: None, op: IoOp::Write { fua: true, .. } } => Some(DurableOperation::Write),
            _ => None,
        }
    }

    /// Counts a failure that has not been reported to any nexus, including the nexus that issued the operation.
    pub(crate) fn record_unreported_failure(self, attached: &AttachedNexus, error: IoError) {
        if !self.fails_alone(error) {
            attached.unit.failures.add_error(error);
        }
    }

    /// Whether the error says nothing about other writes. A full pool refuses a write before it takes any of its data.
    fn fails_alone(self, error: IoError) -> bool {
        error.kind == IoErrorKind::Unsupported
            || self == DurableOperation::Write && error.kind == IoErrorKind::NoSpace
    }

    /// Accounts for the operation's result, and turns a successful flush into an error if the nexus has missed a failure.
    pub(crate) fn account_result(self, attached: &AttachedNexus, input: TaskInput) -> TaskInput {
        let TaskInput::Io { result, bufs, extents } = input else { return input };
        let failures = &attached.unit.failures;
        let result = match (self, result) {
            (_, Err(e)) if self.fails_alone(e) => Err(e),
            (DurableOperation::Flush { .. }, Err(e)) => {
                attached.reported_failures.record_reported(failures.add_error(e));
                Err(e)
            }
            (DurableOperation::Write, Err(e)) => {
                attached.reported_failures.report_newest_failure(failures.add_error(e));
                Err(e)
            }
            (DurableOperation::Flush { reported_failures: reported }, Ok(())) => {
                let count = failures.count();
                attached.reported_failures.record_reported(count);

                let relevant =
                    if attached.reported_failures.verifies_writes() { failures.latest_loss() } else { count };
                if reported >= relevant { Ok(()) } else { Err(IoError::new(IoErrorKind::Medium)) }
            }
            (DurableOperation::Write, Ok(())) => Ok(()),
        };

        TaskInput::Io { result, bufs, extents }
    }
}
