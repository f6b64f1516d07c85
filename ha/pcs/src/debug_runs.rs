//! Runs a resource's agent on this node by hand. The daemon decides whether that is safe.

use ha_conf::draft::{Draft, nested_resources};
use ha_conf::rm::Operation;
use ha_engine::services::operations::DebugRun;
use ha_services::manager::agent::{AgentCall, OcfCode};
use ha_services::manager::api::{DebugReply, DebugRequest};
use runtime::control::{CallError, Failure};
use serde_json::json;

use crate::error::{NOT_RUNNING, Result, refuse};
use crate::live_cluster::{DEFAULT_WAIT_TIMEOUT, instances};
use crate::session::Session;

fn require_primitive(conf: &Draft, id: &str, operation: Operation) -> Result {
    let resource =
        conf.resource(id).ok_or_else(|| format!("unable to find a resource/clone/group/bundle: {id}"))?;
    if resource.tag() == "primitive" {
        return Ok(());
    }

    let primitives = nested_resources(resource).into_iter().filter(|inner| inner.tag() == "primitive");
    let ids: Vec<&str> = primitives.map(ha_conf::draft::Element::id).collect();
    refuse(format!(
        "unable to debug-{} a {}, try one of its resources ({})",
        operation.as_str(),
        resource.tag(),
        ids.join(",")
    ))
}

impl Session<'_, '_> {
    /// Runs the agent of the primitive `id`, prints its result, and returns its code. With `is_verbose`, also prints its input.
    pub fn debug_run(&mut self, id: &str, operation: Operation, is_verbose: bool) -> Result<OcfCode> {
        self.require_live_cluster()?;
        let text = self.live_text()?.ok_or_else(|| NOT_RUNNING.to_owned())?;
        require_primitive(&Draft::open(&text).map_err(|problem| problem.to_string())?, id, operation)?;

        let request = DebugRequest { resource: id.into(), operation };
        let DebugReply { call, outcome } =
            match tool::request::<DebugRun>(&self.t.root, &request, DEFAULT_WAIT_TIMEOUT) {
                Err(CallError::Refused(failure)) if failure.kind == Failure::UNKNOWN_OP => {
                    return refuse("the running plinthd is too old for this command; run `plinth restart`");
                }
                reply => reply?,
            };

        let action = if operation == Operation::Monitor { "check" } else { operation.as_str() };
        let reason = if outcome.reason.is_empty() { String::new() } else { format!(": {}", outcome.reason) };
        self.report.add_line(format!(
            "Operation force-{action} for {id} ({}) returned {} ({}{reason})",
            call.agent,
            outcome.code.number(),
            outcome.code.description()
        ));
        self.report.add_result("outcome", json!(outcome));

        if is_verbose {
            self.show_agent_input(&call);
        }

        if outcome.code == OcfCode::Ok && operation != Operation::Monitor {
            self.warn_if_reverted(&call)?;
        }
        Ok(outcome.code)
    }

    fn show_agent_input(&mut self, call: &AgentCall) {
        for (name, value) in &call.parameters {
            self.report.add_line(format!("OCF_RESKEY_{name}={value}"));
        }

        for (name, value) in &call.meta {
            self.report.add_line(format!("OCF_RESKEY_CRM_meta_{name}={value}"));
        }

        self.report.add_line(format!("OCF_RESKEY_CRM_meta_timeout={}", call.timeout_ms));
        self.report.add_result("call", json!(call));
    }

    /// The cluster learns of the change immediately, and undoes it if the configuration asks for something else.
    fn warn_if_reverted(&mut self, call: &AgentCall) -> Result {
        let id = &call.resource;
        let cluster = self.running_cluster()?;
        let snapshot = self.live_snapshot()?;
        let is_local =
            |name: &str| cluster.nodes.iter().any(|node| node.id == cluster.me && node.name == name);
        let runs_here = instances(&snapshot.rm, &snapshot.status, id).iter().any(|one| is_local(&one.node));

        if runs_here != (call.operation == Operation::Start) {
            self.report.warn(format!(
                "the cluster has {} {id} on this node again, as its configuration requires; to prevent that, first run `{}`",
                if runs_here { "started" } else { "stopped" },
                base::shell_command!("pcs resource unmanage {}", id)
            ));
        }
        Ok(())
    }
}
