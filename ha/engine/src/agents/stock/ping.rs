//! `ocf:pacemaker:ping`: sets a node attribute according to how many hosts this node can reach.

use std::time::Instant;

use ha_conf::rm::{Operation, duration_ms};
use ha_services::manager::agent::AgentCall;

use crate::agents::environment::{AgentEnvironment, run_to_exit};
use crate::agents::parameters::{StepResult, config_error, error, nonempty_parameter, number, required};
use crate::agents::scripts::service;
use crate::agents::start_marker::StartMarker;

struct PingAgent<'a> {
    environment: &'a AgentEnvironment,
    call: &'a AgentCall,
    deadline: Instant,
}

pub fn run(environment: &AgentEnvironment, call: &AgentCall, deadline: Instant) -> StepResult {
    let agent = PingAgent { environment, call, deadline };
    let is_started = StartMarker::of(&environment.root, call).is();

    match call.operation {
        Operation::Start => {
            // Mark the instance first, so that the stop after a failed start deletes the attribute.
            service(environment, call)?;
            agent.update()?;
        }
        Operation::Monitor if is_started => agent.update()?,
        Operation::Stop if is_started => {
            // A leftover attribute is no reason to fence the node.
            if let Err(failed) = agent.attrd_updater(&["-D"]) {
                tracing::warn!(resource = %call.resource, error = %failed.reason, "cannot delete the ping attribute");
            }
        }
        _ => {}
    }

    service(environment, call)
}

impl PingAgent<'_> {
    fn attribute(&self) -> &str {
        nonempty_parameter(self.call, "name").unwrap_or("pingd")
    }

    fn attrd_updater(&self, action: &[&str]) -> StepResult<()> {
        self.environment.prepare()?;
        let dampen = nonempty_parameter(self.call, "dampen").unwrap_or("5s");
        let mut command = self.environment.command("attrd_updater");
        command.args(["-n", self.attribute()]).args(action).args(["-d", dampen]);

        let exit = run_to_exit(&mut command, self.call, self.deadline)?;
        if exit.code != 0 {
            return Err(error(format!(
                "cannot update the attribute {}: {}",
                self.attribute(),
                exit.output_tail()
            )));
        }

        Ok(())
    }

    fn is_reachable(&self, host: &str) -> StepResult<bool> {
        let timeout = nonempty_parameter(self.call, "timeout").unwrap_or("2");
        let timeout_ms = duration_ms(timeout).ok_or_else(|| {
            config_error(format!("invalid timeout '{timeout}': expected a duration such as 2s"))
        })?;
        let attempts: u32 = number(self.call, "attempts", 3)?;
        let mut command = self.environment.command("ping");

        // For ping, 0 means no limit.
        command.args(["-n", "-q", "-W", &timeout_ms.div_ceil(1000).max(1).to_string()]);
        command.args(["-c", &attempts.max(1).to_string()]);
        command.args(nonempty_parameter(self.call, "options").unwrap_or_default().split_whitespace());

        let exit = run_to_exit(command.args(["--", host]), self.call, self.deadline)?;
        match exit.code {
            0 => {}
            1 => tracing::debug!(resource = %self.call.resource, host, "the host does not reply to ping"),
            // For example, there is no route to the host, or its name cannot be resolved.
            _ => {
                tracing::warn!(resource = %self.call.resource, host, error = exit.output_tail(), "cannot ping the host");
            }
        }

        Ok(exit.code == 0)
    }

    fn update(&self) -> StepResult<()> {
        let multiplier: i64 = number(self.call, "multiplier", 1)?;
        let failure_score: i64 = number(self.call, "failure_score", i64::MIN)?;
        let mut score = 0i64;

        for host in required(self.call, "host_list")?.split_whitespace() {
            if self.is_reachable(host)? {
                score = score.saturating_add(multiplier);
            }
        }

        self.attrd_updater(&["-U", &score.to_string()])?;
        if score < failure_score {
            return Err(error(format!(
                "{} is {score}, below failure_score {failure_score}",
                self.attribute()
            )));
        }

        Ok(())
    }
}
