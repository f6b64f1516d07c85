//! Runs a resource's agent on an administrator's request.
//!
//! ```text
//!   freeze the service ─▶ probe all nodes (only for a start) ─▶ run the agent ─▶ unfreeze, which probes again
//! ```
//!
//! The cluster therefore knows the result before it plans again, and never starts a second instance next to this one.

use ha_conf::rm::Operation;
use ha_services::manager::RefusedRequest;
use ha_services::manager::api::{AdminRefusal, AdminRequest, DebugReply, DebugRequest};

use crate::services::Runner;

impl Runner {
    /// Implements `services.debug`.
    pub fn debug_run(&self, request: &DebugRequest) -> Result<DebugReply, RefusedRequest> {
        self.wait_for_member_reports()?;
        if request.operation == Operation::Monitor {
            return self.run_if_safe(request);
        }

        let busy = || RefusedRequest {
            refusal: AdminRefusal::Pending,
            message: "another command is starting or stopping a resource by hand; try again".into(),
        };
        let _exclusive = self.debug_run.try_lock().map_err(|_| busy())?;

        // Check first, so that a refusal has no side effects.
        let service = self.query_manager(|manager, now| {
            manager.debug_call(now, request).and_then(|_| manager.unfrozen_service(&request.resource))
        })??;

        self.administer(&AdminRequest::Freeze { service: service.clone() }, &mut |_| ())?;
        if !self.query_manager(|manager, _| manager.owns_freeze(&service))? {
            return Err(busy());
        }

        let reply = self.run_while_frozen(request);
        self.administer(&AdminRequest::Unfreeze { service: service.clone() }, &mut |_| ()).map_err(
            |refused| RefusedRequest {
                message: format!("{service} may still be frozen: {}", refused.message),
                ..refused
            },
        )?;

        reply
    }

    fn run_while_frozen(&self, request: &DebugRequest) -> Result<DebugReply, RefusedRequest> {
        // Someone may have started the resource on another node without the cluster's knowledge.
        if request.operation == Operation::Start {
            let probe = AdminRequest::Cleanup { resource: Some(request.resource.clone()), node: None };
            self.administer(&probe, &mut |_| ())?;
        }

        self.run_if_safe(request)
    }

    fn run_if_safe(&self, request: &DebugRequest) -> Result<DebugReply, RefusedRequest> {
        let call = self.query_manager(|manager, now| manager.debug_call(now, request))??;

        tracing::info!(
            resource = %call.resource,
            operation = call.operation.as_str(),
            "running an agent on an administrator's request"
        );
        Ok(DebugReply { outcome: self.agents.run(&call), call })
    }
}
