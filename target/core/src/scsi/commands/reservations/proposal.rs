//! Runs a reservation command of a clustered LUN. [`crate::scsi::reservation::clustered`] describes the protocol.

use std::sync::Arc;

use crate::scsi::api::TaskInput;
use crate::scsi::context::CommandContext;
use crate::scsi::handler::{CommandJob, HandlerOutcome};
use crate::scsi::logical_unit::cluster::{ClusterRequest, ClusterVerdict, PendingVerdict};
use crate::scsi::reservation::{ReservationError, Reservations};
use crate::scsi::sense::CommandError;
use crate::scsi::step::{TaskStep, retry_later};

/// Executes a reservation command from its CDB and parameter list.
pub(super) type ReservationHandler =
    fn(&mut Reservations, &CommandContext<'_>, &[u8]) -> Result<(), ReservationError>;

/// Proposes a command's result until the cluster agrees or the command is refused.
pub(super) struct ProposalJob {
    command: ReservationHandler,
    data: Vec<u8>,
    pending_verdict: Option<PendingVerdict>,
}

impl ProposalJob {
    pub(super) fn job(command: ReservationHandler, data: Vec<u8>) -> HandlerOutcome {
        HandlerOutcome::Job(Box::new(ProposalJob { command, data, pending_verdict: None }))
    }

    fn propose(&mut self, call: &CommandContext<'_>) -> Result<TaskStep, CommandError> {
        let shared = Arc::clone(&call.unit().lock().reservations);
        let mut current = shared.lock();
        if current.wait_if_busy(call.cx.waker) {
            return Ok(TaskStep::Wait);
        }

        let try_command = |next: &mut Reservations| (self.command)(next, call, &self.data);
        let proposal = current.propose_to_cluster(call.nexus_id(), call.cdb(), try_command)?;
        drop(current);

        let Some((proposal, link)) = proposal.zip(call.unit().cluster_link.get()) else {
            return Ok(TaskStep::Done(call.good_reply()));
        };
        self.pending_verdict =
            Some(link.submit((call.cx.waker)(), |callback| ClusterRequest::Reserve(proposal, callback)));

        Ok(TaskStep::Wait)
    }
}

impl CommandJob for ProposalJob {
    fn step(&mut self, call: &mut CommandContext<'_>, _: TaskInput) -> Result<TaskStep, CommandError> {
        let Some(pending) = &self.pending_verdict else { return self.propose(call) };
        match pending.verdict() {
            None => Ok(TaskStep::Wait),
            Some(ClusterVerdict::Committed) => Ok(TaskStep::Done(call.good_reply())),
            Some(ClusterVerdict::Full) => Err(ReservationError::NoRegistrationResources.into()),
            Some(ClusterVerdict::Retry) => {
                self.pending_verdict = None;
                Ok(retry_later(call.cx))
            }
        }
    }
}
