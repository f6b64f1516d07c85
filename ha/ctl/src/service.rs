//! `plinth service`: explains where a service runs or would run, and allows daemon restarts that leave services running.

use std::path::{Path, PathBuf};

use clap::{Parser, Subcommand};
use ha_conf::Diagnostic;
use ha_conf::rm::{ParsedRm, Rm};
use ha_manager::api::{
    AdminRequest, DetachRequest, ExplainReply, ExplainRequest, FailoverPhases, ManagerStatus, PreviewRequest,
    unknown_node_message, unknown_service_message,
};
use ha_runner::operations::{Administer, Detach, Explain, Preview};
use ha_services::{PlannerState, explain, plan};
use serde_json::{Value, json};
use tool::{ExitError, LONG_REQUEST_TIMEOUT, SHORT_REQUEST_TIMEOUT, Terminal, arguments};

use crate::conf_file::read;

/// Services of the cluster. `clusvcadm`, `pcs` and `crm` change them; `clustat` and `crm_mon` show them.
#[derive(Debug, Parser)]
#[command(name = "plinth service", version)]
struct ServiceArgs {
    #[command(subcommand)]
    command: ServiceCommand,
    /// print JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum ServiceCommand {
    /// where a service runs, why there, why not elsewhere, and where it would go if its node died
    Explain {
        /// a service, group, clone or primitive
        name: String,
        /// not in the running cluster, but in one of this cluster.conf that has all of its nodes and runs nothing yet
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// what would happen if this node died then, and the others kept quorum; may be given several times
        #[arg(long, value_name = "NODE")]
        without: Vec<String>,
    },
    /// the steps that would follow if the running cluster went by another cluster.conf; nothing is changed
    Plan {
        /// that cluster.conf; without it, the steps that are left to do now
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
    },
    /// when this node's daemon ends next, its services go on running, and nobody takes them over: for a restart or an upgrade
    Detach {
        /// take that back
        #[arg(long)]
        cancel: bool,
    },
    /// all services stop in their order, and none starts on a node until it joins anew: before the whole cluster is stopped
    Halt,
    /// take that back
    Resume,
    /// a node that has left with services running is switched off, or they are stopped: they may be taken over
    Release {
        /// its name
        node: String,
    },
}

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let ServiceArgs { command, json } = match arguments(args, t) {
        Ok(arguments) => arguments,
        Err(code) => return code,
    };
    let done = match command {
        ServiceCommand::Explain { name, config: Some(path), without } => {
            tell(&path, &name, &without, json, t)
        }
        ServiceCommand::Explain { name, config: None, without } => {
            ask(&ExplainRequest { service: name, without }, json, t)
        }
        ServiceCommand::Plan { config } => preview(config.as_deref(), json, t),
        ServiceCommand::Detach { cancel } => detach(!cancel, json, t),
        ServiceCommand::Halt => halt(json, t),
        ServiceCommand::Resume => wish(&AdminRequest::Resume, "Services may run.\n", json, t).map(drop),
        ServiceCommand::Release { node } => {
            let line = format!("Nothing runs on {node} any more, by your word.\n");
            wish(&AdminRequest::Release { node }, &line, json, t).map(drop)
        }
    };
    t.end("plinth service", done.map(|()| 0))
}

fn ask(about: &ExplainRequest, as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let explained = tool::request::<Explain>(&t.root, about, SHORT_REQUEST_TIMEOUT).map_err(|e| {
        let hint = if crate::daemon_client::is_not_in_cluster(&e) {
            "; `--config FILE` needs no cluster"
        } else {
            ""
        };
        format!("{e}{hint}")
    })?;
    show(&explained, json!({}), as_json, t)
}

fn preview(path: Option<&Path>, as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let preview = PreviewRequest { text: path.map(read).transpose()?, wish: None };
    let steps: Vec<Vec<String>> = tool::request::<Preview>(&t.root, &preview, SHORT_REQUEST_TIMEOUT)?;
    if as_json {
        return Ok(t.json(&json!({ "steps": steps }))?);
    }
    if steps.is_empty() {
        t.print("There is nothing to do.\n");
    }
    steps.iter().zip(1..).for_each(|(wave, number)| t.print(&format!("{number:3}. {}\n", wave.join(", "))));
    Ok(())
}

fn detach(wanted: bool, as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    tool::request::<Detach>(&t.root, &DetachRequest { wanted }, SHORT_REQUEST_TIMEOUT)?;
    if as_json {
        return Ok(t.json(&DetachRequest { wanted })?);
    }
    let fate = if wanted {
        "go on running; nobody watches them until the next one starts"
    } else {
        "move to other nodes"
    };
    t.print(&format!("When this node's daemon ends, its services {fate}.\n"));
    Ok(())
}

fn wish(
    wish: &AdminRequest,
    line: &str,
    as_json: bool,
    t: &mut Terminal<'_>,
) -> Result<ManagerStatus, ExitError> {
    let status: ManagerStatus = tool::request::<Administer>(&t.root, wish, LONG_REQUEST_TIMEOUT)?;
    if as_json {
        t.json(&status)?;
    } else {
        t.print(line);
    }
    Ok(status)
}

fn halt(as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let status = wish(&AdminRequest::Halt, "No service starts until `plinth service resume`.\n", as_json, t)?;
    let left = status.services.iter().filter(|service| !service.owners.is_empty());
    let left: Vec<&str> = left.map(|service| service.name.as_str()).collect();
    if left.is_empty() {
        return Ok(());
    }
    Err(format!("these are not stopped: {}; `plinth service explain NAME` says why", left.join(", ")).into())
}

fn tell(
    path: &Path,
    name: &str,
    without: &[String],
    as_json: bool,
    t: &mut Terminal<'_>,
) -> Result<(), ExitError> {
    let (rm, all) = services(path, as_json, t)?;
    let service = find(&rm, name)?;
    let mut state = PlannerState { stays_put: true, ..PlannerState::empty(&rm) };
    if !without.is_empty() {
        state = simulate_node_failure(&rm, &state, without)?;
    }
    let explanation = explain(&rm, &state, service);
    let mut nodes: Vec<&String> = explanation.planned.iter().map(|spot| &spot.node).collect();
    nodes.dedup();
    let mut deaths = Vec::new();
    for node in nodes {
        deaths.push((
            node.clone(),
            explain(&rm, &simulate_node_failure(&rm, &state, std::slice::from_ref(node))?, service),
        ));
    }
    show(&ExplainReply { explanation, deaths, budget: None }, all, as_json, t)
}

fn show(
    explained: &ExplainReply,
    mut all: Value,
    as_json: bool,
    t: &mut Terminal<'_>,
) -> Result<(), ExitError> {
    let ExplainReply { explanation, deaths, budget } = explained;
    if as_json {
        all["explanation"] = json!(explanation);
        all["budget"] = json!(budget);
        all["deaths"] =
            deaths.iter().map(|(node, then)| json!({ "node": node, "planned": then.planned })).collect();
        return Ok(t.json(&all)?);
    }
    t.print(&explanation.to_string());
    if !deaths.is_empty() {
        t.print("\nIf a node died then, and the others kept quorum:\n");
    }
    deaths.iter().for_each(|(node, then)| {
        t.print(&format!("  without {node} it would run {}\n", then.location_text()));
    });
    if let Some(FailoverPhases { detect_ms, agree_ms, delay_ms, fence_ms, start_ms }) = *budget {
        let steps = [detect_ms, agree_ms, delay_ms, fence_ms.unwrap_or_default(), start_ms];
        let sum = steps.into_iter().fold(0, u64::saturating_add);
        let delay = if delay_ms == 0 { String::new() } else { format!(", post_fail_delay {delay_ms}") };
        let (more, fence) = match fence_ms {
            Some(ms) => ("", format!("fence {ms} and start {start_ms} the last time")),
            None => (" and a fence", format!("start {start_ms} the last time; nobody was fenced yet")),
        };
        t.print(&format!(
            "That takes {sum} ms{more}: detect {detect_ms} and agree {agree_ms} at most{delay}; {fence}.\n"
        ));
    }
    Ok(())
}

/// Simulates carrying out the plan for `state`, followed by the failure of `nodes`.
fn simulate_node_failure(rm: &Rm, state: &PlannerState, nodes: &[String]) -> Result<PlannerState, ExitError> {
    let mut after = state.clone();
    after.carry_out(&plan(rm, state));
    for name in nodes {
        let host = rm.host(name).ok_or_else(|| unknown_node_message(rm, name))?;
        after.lost(rm.hosts[host].id);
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
    let found = json!({ "problems": problems, "notes": notes, "warnings": warnings });
    if !as_json {
        let mut all: Vec<&Diagnostic> = problems.iter().chain(&notes).chain(&warnings).collect();
        all.sort();
        all.iter().for_each(|problem| t.complain(&format!("{}: {problem}\n", path.display())));
    } else if rm.is_none() {
        t.json(&found)?;
    }
    Ok((rm.ok_or(ExitError::said(1))?, found))
}

/// The index of the service that is named `name` or contains a resource of that name.
pub fn find(rm: &Rm, name: &str) -> Result<usize, ExitError> {
    let service = rm.named(name).map(|resources| rm.resources[resources.start].service);
    service.ok_or_else(|| unknown_service_message(rm, name).into())
}
