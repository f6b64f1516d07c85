//! The handler of the `services.*` operations, which [`ha_services_api`] declares.

pub use ha_api::services::*;
use ha_services::manager::RefusedRequest;
use runtime::control::{ControlRequest, Done, Failure, Operation};
use serde_json::Value;

use crate::services::Runner;

fn refused(RefusedRequest { refusal, message }: RefusedRequest) -> Failure {
    Failure::new(failure_kind(refusal), message)
}

impl Runner {
    /// Serves one request. `notices` returns what other subsystems add to the status.
    pub fn handle_request(
        &self,
        request: &mut ControlRequest<'_>,
        notices: impl FnOnce() -> Vec<String>,
    ) -> Result<Value, Failure> {
        match request.op {
            GetStatus::NAME => request.serve::<GetStatus>(|(), _| {
                let mut status = self.status().map_err(refused)?;
                status.notices.extend(notices());
                Ok(status)
            }),
            GetConfiguration::NAME => {
                request.serve::<GetConfiguration>(|(), _| self.configuration().map_err(refused))
            }
            GetOutline::NAME => request.serve::<GetOutline>(|(), _| self.outline().map_err(refused)),
            Administer::NAME => request.serve::<Administer>(|admin, request| {
                self.administer(&admin, &mut |status| request.report_progress(status)).map_err(refused)
            }),
            WaitUntilSettled::NAME => request.serve::<WaitUntilSettled>(|wait, request| {
                self.wait(wait, &mut |status| request.report_progress(status)).map_err(refused)
            }),
            Explain::NAME => request.serve::<Explain>(|query, _| self.explain(&query).map_err(refused)),
            Preview::NAME => request.serve::<Preview>(|preview, _| self.preview(&preview).map_err(refused)),
            DebugRun::NAME => request.serve::<DebugRun>(|debug, _| self.debug_run(&debug).map_err(refused)),
            Score::NAME => request.serve::<Score>(|score, _| self.score(score).map_err(refused)),
            Attribute::NAME => {
                request.serve::<Attribute>(|attribute, _| self.attribute(&attribute).map_err(refused))
            }
            GetLease::NAME => request.serve::<GetLease>(|(), _| {
                self.lease_status()
                    .ok_or_else(|| Failure::new(Failure::BUSY, "the cluster thread is not responding"))
            }),
            StopLun::NAME => request.serve::<StopLun>(|call, _| {
                if call.operation != ha_conf::rm::Operation::Stop || !call.is_for_built_in_lun() {
                    return Err(Failure::new(Failure::INVALID, "this request can only stop a LUN"));
                }

                Ok(self.agents.run(&call))
            }),
            Detach::NAME => request.serve::<Detach>(|detach, _| {
                self.detach(detach.detach);
                Ok(Done {})
            }),
            Suspend::NAME => request.serve::<Suspend>(|is_on, _| {
                let result = is_on.map_or(Ok(()), |is_on| self.suspend(is_on));
                result.map(|()| self.is_suspended()).map_err(|error| Failure::new(Failure::BUSY, error))
            }),
            _ => Err(request.unknown()),
        }
    }
}
