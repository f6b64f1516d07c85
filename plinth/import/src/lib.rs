//! `plinth import`: converts LIO, tgt, DRBD, RHCS, Heartbeat and Pacemaker configurations to a node's configuration
//! (docs/migration/import.md).
//!
//! ```text
//!   input: files, detected by content ─▶ targets, drbd, cluster ─▶ ImportPlan: notes and complete files ─▶ report ─ confirmed ─▶ apply
//! ```
//!
//! Only `apply` writes files. Every file in a plan has been validated by the daemon's own parser. If Plinth cannot express a
//! setting, the affected target stays closed or the affected resource stays stopped, and a note reports it.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod apply;
mod cluster;
mod discovery;
mod drbd;
mod input;
mod plan;
mod report;
pub mod saveconfig;
mod targets;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;

use base::Root;
use clap::Parser;
use tool::{ExitError, Terminal};

use crate::input::InputFile;
use crate::plan::{ImportPlan, NoteLevel};
pub use crate::targets::convert_lio;
pub use crate::targets::lio::KEYS as LIO_KEYS;

/// The exit code if something could not be carried over.
const EXIT_INCOMPLETE: i32 = 3;

/// Import the configuration of LIO, tgt, DRBD, RHCS, Heartbeat or Pacemaker
///
/// Shows the files that would be written, what is imported, what behaves differently, what cannot be imported and what is left to do,
/// and then asks for confirmation. Replaced files are backed up. The command starts and stops nothing, and never writes to a data
/// disk.
///
/// Exit codes: 0 everything was imported; 3 something was not imported; 1 nothing was written; 2 invalid arguments.
#[derive(Parser)]
#[command(name = "plinth import", bin_name = "plinth import")]
struct Arguments {
    /// Files to import: saveconfig.json; targets.conf, or the output of `tgtadm --mode target --op show` or `tgt-admin --dump`;
    /// drbd.conf; cluster.conf; ha.cf, haresources; corosync.conf, cib.xml, or the output of `pcs config --output-format=cmd`. By
    /// default, the standard locations are searched
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Write the files without asking for confirmation
    #[arg(short, long, conflicts_with = "dry_run")]
    yes: bool,
    /// Only show what would be done
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Bring targets online even if they are known only from `tgt-admin --dump`, which shows neither read-only LUNs nor closed
    /// targets
    #[arg(long)]
    trust_dump: bool,
    /// Print one JSON object and never prompt; nothing is written without --yes
    #[arg(long)]
    json: bool,
}

/// The host properties that an import plan depends on.
struct HostInfo {
    root: Root,
    variables: BTreeMap<String, String>,
    /// Whether agents and devices may be queried.
    may_probe: bool,
    trusts_dump: bool,
}

/// The entry point of `plinth import`.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth import", args, run)
}

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    match tool::arguments(args, t) {
        Ok(arguments) => {
            let result = import(&arguments, t);
            t.finish("plinth import", result)
        }
        Err(code) => code,
    }
}

fn import(arguments: &Arguments, t: &mut Terminal<'_>) -> Result<i32, ExitError> {
    let root = t.root.clone();
    let variables = t.variables.clone();
    let host_info = HostInfo { root, variables, may_probe: true, trusts_dump: arguments.trust_dump };
    let mut plan = ImportPlan::default();

    let inputs = match arguments.files.is_empty() {
        true => discovery::find(&host_info, &mut plan),
        false => discovery::read_inputs(&arguments.files, &mut plan),
    };
    if inputs.is_empty() && plan.notes.is_empty() {
        return Err(discovery::nothing_found_message(&host_info.root).into());
    }

    build_plan(&inputs, &host_info, &mut plan);
    if !arguments.json {
        t.print(&report::text(&plan));
    }

    let can_write = !plan.has(NoteLevel::Error) && !plan.files.is_empty() && !arguments.dry_run;
    let is_yes = |answer: String| ["y", "yes"].contains(&answer.to_lowercase().as_str());
    let writes = can_write
        && (arguments.yes || !arguments.json && t.prompt("Write these files? [y/N] ").is_some_and(is_yes));
    let applied = if writes { apply::apply(&mut plan.files) } else { Ok(()) };

    match arguments.json {
        true => t.json(&report::json(&plan, applied.as_ref().err()))?,
        false => t.print(&report::outcome(&plan)),
    }

    applied?;
    if plan.has(NoteLevel::Error) || (can_write && !writes && !arguments.json) {
        return Ok(1);
    }

    Ok(if plan.has(NoteLevel::NotImported) { EXIT_INCOMPLETE } else { 0 })
}

fn build_plan(inputs: &[InputFile], host_info: &HostInfo, plan: &mut ImportPlan) {
    plan.inputs = inputs.iter().map(|input| (input.name.clone(), input.kind)).collect();
    targets::plan(inputs, host_info, plan);
    cluster::plan(inputs, host_info, plan);
    drbd::plan(inputs, host_info, plan);
    plan.finalize();
}

/// For the fuzzer: simulates importing `texts` on an empty host. Returns the path and content of each file that would be created, and
/// the report. Skips the kinds of input that can include other files.
#[cfg(feature = "fuzzing")]
pub fn preview_import(texts: &[&[u8]]) -> (Vec<(PathBuf, String)>, String) {
    let root = Root::new("/nonexistent");
    let host_info = HostInfo { root, variables: BTreeMap::new(), may_probe: false, trusts_dump: false };
    let inputs = texts.iter().filter_map(|bytes| InputFile::of("/nonexistent/given".as_ref(), bytes).ok());
    let inputs: Vec<InputFile> = inputs
        .filter(|input| !matches!(input.kind, input::InputKind::TargetsConf | input::InputKind::Drbd))
        .collect();

    let mut plan = ImportPlan::default();
    build_plan(&inputs, &host_info, &mut plan);

    let report_text = report::text(&plan);
    (plan.files.into_iter().map(|file| (file.path, file.text)).collect(), report_text)
}
