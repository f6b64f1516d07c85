//! `plinth service`: explains where a service runs or would run, and allows daemon restarts that leave services running.

use std::path::{Path, PathBuf};

use base::SharedSort;
use clap::{Parser, Subcommand};
use ha_conf::Diagnostic;
use ha_conf::rm::{ParsedRm, Rm};
use ha_engine::services::operations::{Administer, Detach, Explain, Preview};
use ha_services::manager::api::{
    AdminRequest, DetachRequest, ExplainReply, ExplainRequest, FailoverPhases, ManagerStatus, PreviewRequest,
    unknown_node_message, unknown_service_message,
};
use ha_services::planner::{PlannerState, explain, plan};
use serde_json::{Value, json};
use tool::{ExitError, LONG_REQUEST_TIMEOUT, SHORT_REQUEST_TIMEOUT, Terminal, arguments};

use crate::conf_file::read;

/// Explain and maintain cluster services. Use `clusvcadm`, `pcs` or `crm` to change them, and `clustat` or `crm_mon` to show them
#[derive(Debug, Parser)]
#[command(name = "plinth service", version)]
struct ServiceArgs {
    #[command(subcommand)]
    command: ServiceCommand,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum ServiceCommand {
    /// Explain where a service runs, why it runs there and not elsewhere, and where it would move if its node failed
    Explain {
        /// Service, group, clone or primitive
        name: String,
        /// Simulate a cluster with this cluster.conf, all nodes online and nothing running yet, instead of querying the running
        /// cluster
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// Simulate the failure of this node, with the other nodes keeping quorum; can be repeated
        #[arg(long, value_name = "NODE")]
        without: Vec<String>,
    },
    /// Show the steps that the running cluster would take with another cluster.conf, without changing anything
    Plan {
        /// The cluster.conf to preview (default: show the steps that are pending now)
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
    },
    /// Keep this node's services running, without failover, the next time its daemon stops for a restart or an upgrade
    Detach {
        /// Cancel an earlier detach
        #[arg(long)]
        cancel: bool,
    },
    /// Stop all services in order before a cluster shutdown; a node starts none until it rejoins
    Halt,
    /// Allow services to start again after a halt
    Resume,
    /// Confirm that a detached or fenced node is powered off or its services are stopped, so that other nodes can take them over
    Release {
        /// Name of the detached node
        node: String,
    },
}

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let ServiceArgs { command, json } = match arguments(args, t) {
        Ok(arguments) => arguments,
        Err(code) => return code,
    };

    let result = match command {
        ServiceCommand::Explain { name, config: Some(path), without } => {
            explain_from_file(&path, &name, &without, json, t)
        }
        ServiceCommand::Explain { name, config: None, without } => {
            explain_from_daemon(&ExplainRequest { service: name, without }, json, t)
        }
        ServiceCommand::Plan { config } => preview(config.as_deref(), json, t),
        ServiceCommand::Detach { cancel } => detach(!cancel, json, t),
        ServiceCommand::Halt => halt(json, t),
        ServiceCommand::Resume => {
            send_admin_request(&AdminRequest::Resume, "Services can start again.\n", json, t).map(drop)
        }
        ServiceCommand::Release { node } => {
            let line = format!("Confirmed that no services are running on {node}.\n");
            send_admin_request(&AdminRequest::Release { node }, &line, json, t).map(drop)
        }
    };

    t.finish("plinth service", result.map(|()| 0))
}

fn explain_from_daemon(
    request: &ExplainRequest,
    as_json: bool,
    t: &mut Terminal<'_>,
) -> Result<(), ExitError> {
    let explained = tool::request::<Explain>(&t.root, request, SHORT_REQUEST_TIMEOUT).map_err(|e| {
        let hint = if crate::daemon_client::is_not_in_cluster(&e) {
            "; `--config FILE` works without a cluster"
        } else {
            ""
        };
        format!("{e}{hint}")
    })?;
    show(&explained, json!({}), as_json, t)
}

fn preview(path: Option<&Path>, as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let preview = PreviewRequest { text: path.map(read).transpose()?, request: None };
    let steps: Vec<Vec<String>> = tool::request::<Preview>(&t.root, &preview, SHORT_REQUEST_TIMEOUT)?;
    if as_json {
        return Ok(t.json(&json!({ "steps": steps }))?);
    }

    if steps.is_empty() {
        t.print("Nothing to do.\n");
    }

    for (wave, number) in steps.iter().zip(1..) {
        t.print(&format!("{number:3}. {}\n", wave.join(", ")));
    }
    Ok(())
}

fn detach(detach: bool, as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    tool::request::<Detach>(&t.root, &DetachRequest { detach }, SHORT_REQUEST_TIMEOUT)?;
    if as_json {
        return Ok(t.json(&DetachRequest { detach })?);
    }

    let effect = if detach {
        "will keep running, unmonitored until the daemon starts again"
    } else {
        "will move to other nodes"
    };

    t.print(&format!("When the node daemon stops, this node's services {effect}.\n"));
    Ok(())
}

fn send_admin_request(
    request: &AdminRequest,
    line: &str,
    as_json: bool,
    t: &mut Terminal<'_>,
) -> Result<ManagerStatus, ExitError> {
    let status: ManagerStatus = tool::request::<Administer>(&t.root, request, LONG_REQUEST_TIMEOUT)?;
    if as_json {
        t.json(&status)?;
    } else {
        t.print(line);
    }
    Ok(status)
}

fn halt(as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let status = send_admin_request(
        &AdminRequest::Halt,
        "No service will start until you run `plinth service resume`.\n",
        as_json,
        t,
    )?;

    let running = status.services.iter().filter(|service| !service.owners.is_empty());
    let running: Vec<&str> = running.map(|service| service.name.as_str()).collect();
    if running.is_empty() {
        return Ok(());
    }

    Err(format!(
        "these services did not stop: {}; run `plinth service explain NAME` for the reason",
        running.join(", ")
    )
    .into())
}

fn explain_from_file(
    path: &Path,
    name: &str,
    without: &[String],
    as_json: bool,
    t: &mut Terminal<'_>,
) -> Result<(), ExitError> {
    let (rm, all) = services(path, as_json, t)?;
    let service = find(&rm, name)?;
    let mut state = PlannerState { skip_rebalancing: true, ..PlannerState::empty(&rm) };

    if !without.is_empty() {
        state = simulate_node_failure(&rm, &state, without)?;
    }

    let explanation = explain(&rm, &state, service);
    let mut nodes: Vec<&String> = explanation.planned.iter().map(|location| &location.node).collect();
    nodes.dedup();

    let mut failover_plans = Vec::new();
    for node in nodes {
        failover_plans.push((
            node.clone(),
            explain(&rm, &simulate_node_failure(&rm, &state, std::slice::from_ref(node))?, service),
        ));
    }

    show(&ExplainReply { explanation, failover_plans, budget: None }, all, as_json, t)
}

fn show(
    explained: &ExplainReply,
    mut document: Value,
    as_json: bool,
    t: &mut Terminal<'_>,
) -> Result<(), ExitError> {
    let ExplainReply { explanation, failover_plans, budget } = explained;
    if as_json {
        document["explanation"] = json!(explanation);
        document["budget"] = json!(budget);
        document["deaths"] = failover_plans
            .iter()
            .map(|(node, after_failure)| json!({ "node": node, "planned": after_failure.planned }))
            .collect();

        return Ok(t.json(&document)?);
    }

    t.print(&explanation.to_string());
    if !failover_plans.is_empty() {
        t.print("\nIf a node then failed and the others kept quorum:\n");
    }

    for (node, after_failure) in failover_plans.iter() {
        t.print(&format!("  without {node} it would run {}\n", after_failure.location_text()));
    }

    if let Some(FailoverPhases { detect_ms, agree_ms, delay_ms, fence_ms, start_ms, needs_manual_fencing }) =
        *budget
    {
        let steps = [detect_ms, agree_ms, delay_ms, fence_ms.unwrap_or_default(), start_ms];
        let sum = steps.into_iter().fold(0, u64::saturating_add);
        let delay =
            if delay_ms == 0 { String::new() } else { format!(", plus {delay_ms} ms of post_fail_delay") };

        let (suffix, fence) = match fence_ms {
            Some(ms) => ("", format!("last time, fencing took {ms} ms and starting took {start_ms} ms")),
            None => (
                " plus fencing",
                format!("last time, starting took {start_ms} ms; no node has been fenced yet"),
            ),
        };

        t.print(&format!(
            "Failover takes {sum} ms{suffix}: at most {detect_ms} ms to detect and {agree_ms} ms to agree{delay}; {fence}.\n"
        ));

        if needs_manual_fencing {
            t.print("The service's node has no fence device, so failover waits until you run `fence_ack_manual`.\n");
        }
    }

    Ok(())
}

/// Simulates carrying out the plan for `state`, followed by the failure of `nodes`.
fn simulate_node_failure(rm: &Rm, state: &PlannerState, nodes: &[String]) -> Result<PlannerState, ExitError> {
    let mut after = state.clone();
    after.apply_plan(&plan(rm, state));

    for name in nodes {
        let host = rm.host(name).ok_or_else(|| unknown_node_message(rm, name))?;
        after.mark_awaiting_fence(rm.hosts[host].id);
    }
    Ok(after)
}

/// Parses the services in the file at `path`, and returns them with the diagnostics as JSON. Unless `as_json` is set, it also
/// prints the diagnostics.
pub fn services(path: &Path, as_json: bool, t: &mut Terminal<'_>) -> Result<(Rm, Value), ExitError> {
    let (rm, problems, notes, warnings) = match ha_conf::rm::read(&read(path)?) {
        Ok(ParsedRm { rm, notes, warnings }) => (Some(rm), Vec::new(), notes, warnings),
        Err(problems) => (None, problems, Vec::new(), Vec::new()),
    };

    let diagnostics = json!({ "problems": problems, "notes": notes, "warnings": warnings });
    if !as_json {
        let mut all: Vec<&Diagnostic> = problems.iter().chain(&notes).chain(&warnings).collect();
        all.shared_sort();

        for problem in all.iter() {
            t.print_stderr(&format!("{}: {problem}\n", path.display()));
        }
    } else if rm.is_none() {
        t.json(&diagnostics)?;
    }

    Ok((rm.ok_or(ExitError::already_reported(1))?, diagnostics))
}

/// The index of the service that is named `name` or contains a resource of that name.
pub fn find(rm: &Rm, name: &str) -> Result<usize, ExitError> {
    let service = rm.resources_by_name(name).map(|resources| rm.resources[resources.start].service);
    service.ok_or_else(|| unknown_service_message(rm, name).into())
}
