//! `crm_simulate -L`: shows the running cluster's resources, their placement scores and the pending actions.

use std::fmt::Write;

use ha_engine::services::operations::{Explain, Preview};
use ha_services::manager::api::{ExplainRequest, PreviewRequest};
use ha_services::planner::Explanation;
use tool::getopt::{JSON, LongOption, OptionSpec};
use tool::{ExitError, ParsedArgs, SHORT_REQUEST_TIMEOUT, Terminal};

use crate::mon::{self, ServiceSnapshot};

/// Pacemaker's exit code for a usage error.
const EXIT_USAGE: i32 = 64;

const USAGE: &str = "Usage: crm_simulate -L [-s]

Show the running cluster's resources and the actions that are pending. To simulate a failure or another configuration, use
`plinth service explain` or `plinth service plan`.

Options:
  -L, --live-check   Use the running cluster; this option is required
  -s, --show-scores  Also show each service's score on each node
      --json         Print JSON
  -$, --version      Show the version
  -?, --help         Show this help
";

const GRAMMAR: OptionSpec = OptionSpec {
    long: &[
        LongOption::flag("live-check", 'L'),
        LongOption::flag("show-scores", 's'),
        LongOption::flag("version", '$'),
        LongOption::flag("help", '?'),
    ],
    ..OptionSpec::short("Ls$?")
};

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let Some(parsed) = ParsedArgs::read(args, &GRAMMAR, t) else {
        t.print_stderr("Run crm_simulate --help for a list of options\n");
        return EXIT_USAGE;
    };

    let result = simulate(&parsed, t);
    t.finish("crm_simulate", result.map(|()| 0))
}

fn simulate(parsed: &ParsedArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    if parsed.has('?') {
        t.print(USAGE);
        return Ok(());
    }

    if parsed.has('$') {
        t.print(&format!("crm_simulate (plinth {})\n", env!("CARGO_PKG_VERSION")));
        return Ok(());
    }

    if !parsed.has('L') || !parsed.operands.is_empty() {
        return Err(ExitError::new(EXIT_USAGE, "expected -L and no operands; see crm_simulate --help"));
    }

    let snapshot = ServiceSnapshot::fetch_for_command(&t.root)?;
    let mut explanations = Vec::new();

    for service in snapshot.rm.services.iter().filter(|_| parsed.has('s')) {
        let request = ExplainRequest { service: service.name.clone(), without: Vec::new() };
        explanations.push(tool::request::<Explain>(&t.root, &request, SHORT_REQUEST_TIMEOUT)?.explanation);
    }

    let pending = PreviewRequest { text: None, request: None };
    let steps = tool::request::<Preview>(&t.root, &pending, SHORT_REQUEST_TIMEOUT)?;
    if parsed.has(JSON) {
        return Ok(t.json(&serde_json::json!({ "explanations": explanations, "steps": steps }))?);
    }

    let resources = mon::resources(&snapshot, true, None);
    t.print(&format!("{}\nFull List of Resources:\n{resources}", mon::summary(&snapshot)));

    if parsed.has('s') {
        t.print(&format!("\nAllocation Scores:\n{}", explanations.iter().map(scores).collect::<String>()));
    }

    t.print("\nTransition Summary:\n");
    for step in steps.iter().flatten() {
        t.print(&format!("  * {step}\n"));
    }
    Ok(())
}

/// One line for each of a service's scores.
fn scores(explanation: &Explanation) -> String {
    let mut text = String::new();
    for (kind, candidates) in [("allocation", &explanation.nodes), ("promotion", &explanation.promotion)] {
        for candidate in candidates {
            let _ = writeln!(
                text,
                "  * {} {kind} score on {}: {}",
                explanation.service, candidate.node, candidate.score
            );
        }
    }

    text
}
