//! `fsck.gfs2`: checks and repairs an unmounted file system.

use base::Entropy;
use gfs2_formats::journal::{FsReadError, JournalLocation, SystemFiles};
use gfs2_formats::ondisk::{log, text};
use gfs2_formats::repair::{
    Finding, RepairDecision, RepairError, RepairOptions, RepairOutcome, RepairPass, RepairPrompter,
};
use reactor::SystemEntropy;
use serde_json::{Value, json};
use tool::getopt::{JSON, OptionSpec};
use tool::{ExitError, ParsedArgs, Progress, Terminal};

use crate::cli_common;
use crate::device::{DeviceAccess, ToolDevice};

const GRAMMAR: OptionSpec = OptionSpec::short("afhnpqvVy");

// Exit codes of fsck(8).
const CORRECTED: i32 = 1;
const UNCORRECTED: i32 = 4;
const ERROR: i32 = 8;
const USAGE: i32 = 16;
const CANCELLED: i32 = 32;
/// The maximum number of findings in JSON output. Further findings are only counted.
const JSON_FINDINGS_MAX: usize = 10_000;

const HELP: &str = " [-afhnpqvVy] [--json] <device>

Check and repair a GFS2 file system that is not mounted on any node. Without -n, -p or -y, prompt before each repair.

Options:
  -a      Same as -p
  -f      With -p, force a check even if the journals are clean or the file system is clustered
  -h      Print this help
  -n      Make no changes; replay journals in memory only
  -p      Repair without prompting, but stop at the first repair that would discard data
  -q      Print only prompts and errors
  -v      Print the number of items that each pass checked
  -V      Print the version
  -y      Repair without prompting
  --json  Print the findings as JSON; requires -n, -p or -y

Exit codes:
  0 no errors, 1 all errors repaired, 4 errors remain, 8 could not be checked, 16 usage error, 32 cancelled
";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RepairMode {
    Ask,
    Yes,
    No,
    Preen,
}

/// Reports findings to the user, and asks before each repair if the mode requires it.
struct TerminalPrompter<'a, 't> {
    t: &'a mut Terminal<'t>,
    repair_mode: RepairMode,
    is_quiet: bool,
    is_verbose: bool,
    json_findings: Vec<Value>,
    /// The current pass and its number of items.
    pass: Option<(RepairPass, u64)>,
    bar: Option<Progress>,
    has_declined: bool,
}

fn title_and_unit(pass: RepairPass) -> (&'static str, &'static str) {
    match pass {
        RepairPass::Replay => ("Checking journals", "journals"),
        RepairPass::Groups => ("Validating resource group index", "resource groups"),
        RepairPass::Scan => ("Collecting references", "inodes"),
        RepairPass::Inodes => ("Checking inodes and their blocks", "inodes"),
        RepairPass::Directories => ("Checking directories", "directories"),
        RepairPass::System => ("Checking system files, lost inodes and link counts", "steps"),
        RepairPass::Bitmaps => ("Reconciling bitmaps", "resource groups"),
        RepairPass::Verify => ("Verifying the result", "steps"),
    }
}

impl TerminalPrompter<'_, '_> {
    fn print(&mut self, text: &str) {
        self.bar.take().map(Progress::done);
        if !self.is_quiet {
            self.t.print(text);
        }
    }

    fn record_finding(&mut self, finding: &Finding, is_repaired: bool) {
        let Finding { fault, remedy, is_risky } = finding;
        if self.json_findings.len() < JSON_FINDINGS_MAX {
            self.json_findings.push(json!({
                "block": fault.block, "field": fault.field, "found": fault.found, "right": fault.expected,
                "remedy": remedy, "risky": is_risky, "repaired": is_repaired,
            }));
        }
    }

    fn end_pass(&mut self) {
        if let Some((pass, total)) = self
            .pass
            .take()
            .filter(|(pass, _)| self.is_verbose && !matches!(pass, RepairPass::System | RepairPass::Verify))
        {
            self.print(&format!("  {total} {}\n", title_and_unit(pass).1));
        }
        self.bar.take().map(Progress::done);
    }
}

impl RepairPrompter for TerminalPrompter<'_, '_> {
    fn prompt(&mut self, finding: &Finding) -> RepairDecision {
        let Finding { fault, remedy, is_risky } = finding;
        let decision = match self.repair_mode {
            RepairMode::Ask => {
                self.bar.take().map(Progress::done);
                match cli_common::confirm(self.t, &format!("{fault}.\n  {remedy}? (y/n) ")) {
                    Some(true) => RepairDecision::Yes,
                    Some(false) => RepairDecision::No,
                    None => RepairDecision::Stop,
                }
            }
            RepairMode::Preen if *is_risky => {
                self.bar.take().map(Progress::done);
                self.t.print_stderr(&format!("{fault}.\n  {remedy}: requires confirmation.\n"));
                RepairDecision::Stop
            }
            _ => {
                self.print(&format!("{fault}.\n  {remedy}: yes\n"));
                RepairDecision::Yes
            }
        };

        self.has_declined |= decision == RepairDecision::No;
        self.record_finding(finding, decision == RepairDecision::Yes);
        decision
    }

    fn report(&mut self, finding: &Finding) {
        if std::mem::take(&mut self.has_declined) {
            self.print(
                "The remaining repairs may depend on one that was declined, so they are only reported.\n",
            );
        }

        self.print(&format!("{}.\n  {}: not done\n", finding.fault, finding.remedy));
        self.record_finding(finding, false);
    }

    fn progress(&mut self, pass: RepairPass, done: u64, total: u64) {
        let (title, unit) = title_and_unit(pass);
        if self.pass.is_none_or(|(before, _)| before != pass) {
            self.end_pass();
            self.print(&format!("{title}.\n"));
        }

        self.pass = Some((pass, total));
        if done.is_multiple_of(64) {
            let bar = self.bar.get_or_insert_with(|| Progress::steps(unit, self.is_quiet));
            bar.of(total.max(done));
            bar.at(done);
        }
    }
}

pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let result = match ParsedArgs::read(&cli_common::with_short_options(args), &GRAMMAR, t) {
        Some(parsed) => check(&args[0], &parsed, t),
        None => Err(ExitError::new(USAGE, "Please use '-h' for help.")),
    };
    cli_common::finish_command(t, result)
}

fn repair_mode(parsed: &ParsedArgs) -> Result<RepairMode, ExitError> {
    match (parsed.has('p') || parsed.has('a'), parsed.has('y'), parsed.has('n')) {
        (false, false, false) if parsed.has(JSON) => {
            Err(ExitError::new(USAGE, "--json cannot prompt for repairs; use it with -n, -p or -y"))
        }
        (false, false, false) => Ok(RepairMode::Ask),
        (true, false, false) => Ok(RepairMode::Preen),
        (false, true, false) => Ok(RepairMode::Yes),
        (false, false, true) => Ok(RepairMode::No),
        _ => Err(ExitError::new(USAGE, "Options -p/-a, -y and -n may not be used together")),
    }
}

/// The lock protocol, and whether all journals are clean.
fn quick_status(device: &mut ToolDevice) -> Result<(String, bool), FsReadError> {
    let system = SystemFiles::find(device)?;
    let mut is_clean = true;

    for inum in &system.journals {
        let journal = JournalLocation::open(device, system.geometry, inum.addr)?;
        is_clean &= journal.head(device, system.geometry)?.flags & log::CLEAN != 0;
    }

    Ok((text(&system.superblock.lock_protocol), is_clean))
}

/// Whether `-p` has nothing to do. `-p` runs at boot, when other nodes may have the file system mounted.
fn can_skip_preen(device: &mut ToolDevice, name: &str) -> Result<bool, ExitError> {
    let status = quick_status(device);
    if status.as_ref().is_ok_and(|(protocol, is_clean)| *is_clean && protocol.starts_with("lock_")) {
        return Ok(true);
    }

    let protocol = SystemFiles::superblock(device).map(|(superblock, ..)| text(&superblock.lock_protocol));
    if protocol.is_ok_and(|protocol| protocol.ends_with("_nolock")) {
        return Ok(false);
    }

    let reason = status.map_or_else(
        |error| device.explain(&error),
        |_| "a journal is in use, or a check was interrupted".into(),
    );

    let remedy = "unmount it on all nodes, then run fsck.gfs2 without -a or -p, or add -f";
    Err(ExitError::new(ERROR, format!("{name}: {reason}. Other nodes may have it mounted: {remedy}.")))
}

/// Opens a device unless it holds something other than GFS2.
fn open(root: &base::Root, name: &str, access: DeviceAccess) -> Result<ToolDevice, ExitError> {
    let mut device = ToolDevice::open(root, name, access).map_err(|error| {
        ExitError::new(
            if error.is_busy { ERROR } else { USAGE },
            format!("Unable to open device: {name}\n{}", error.reason),
        )
    })?;

    let signatures =
        device.signatures().map_err(|reason| ExitError::new(ERROR, format!("{name}: {reason:#}")))?;
    if let Some(other) = signatures.first().filter(|_| !signatures.contains(&"gfs2")) {
        let message = format!(
            "{name} has no GFS2 superblock and appears to contain {other}, which a repair would destroy"
        );
        return Err(ExitError::new(ERROR, message));
    }

    Ok(device)
}

fn check(command: &str, parsed: &ParsedArgs, t: &mut Terminal<'_>) -> Result<i32, ExitError> {
    if parsed.has('h') || parsed.has('V') {
        t.print(&if parsed.has('h') {
            format!("Usage: {command}{HELP}")
        } else {
            cli_common::version(command)
        });
        return Ok(0);
    }

    let repair_mode = repair_mode(parsed)?;
    let name = match parsed.operands.as_slice() {
        [name] => name,
        [] => return Err(ExitError::new(USAGE, "No device specified (Please use '-h' for help)")),
        _ => return Err(ExitError::new(USAGE, "More than one device specified (Please use '-h' for help)")),
    };

    let is_quiet = parsed.has('q') || parsed.has(JSON);
    let is_verbose = parsed.has('v');
    let mut prompter = TerminalPrompter {
        t,
        repair_mode,
        is_quiet,
        is_verbose,
        json_findings: Vec::new(),
        pass: None,
        bar: None,
        has_declined: false,
    };

    prompter.print("Initializing fsck\n");
    let root = prompter.t.root.clone();
    if repair_mode == RepairMode::Preen
        && !parsed.has('f')
        && can_skip_preen(&mut open(&root, name, DeviceAccess::Check)?, name)?
    {
        if parsed.has(JSON) {
            prompter.t.json(&json!({ "device": name, "exit_code": 0, "checked": false, "findings": [] }))?;
        }
        return Err(ExitError::new(0, if is_quiet { String::new() } else { format!("{name}: clean.") }));
    }

    let mut device = open(
        &root,
        name,
        if repair_mode == RepairMode::No { DeviceAccess::Check } else { DeviceAccess::Change },
    )?;
    device.cache_reads().map_err(|error| ExitError::new(ERROR, format!("{name}: {error}")))?;

    let mut options = RepairOptions {
        is_dry_run: repair_mode == RepairMode::No,
        now: (tool::time::now() as i64, 0),
        uuid: [0; 16],
    };

    SystemEntropy.fill(&mut options.uuid);
    let repair_result = gfs2_formats::repair::repair(&mut device, options, &mut prompter);
    prompter.end_pass();

    let protocol = SystemFiles::superblock(&mut device).map(|(superblock, ..)| superblock.lock_protocol);
    if repair_mode != RepairMode::No && protocol.is_ok_and(|protocol| protocol.starts_with(b"fsck_")) {
        prompter.t.print_stderr(&format!(
            "{name} is only partly repaired, and cannot be mounted until fsck.gfs2 has completed all repairs.\n"
        ));
    }

    let result = match &repair_result {
        Ok(outcome) => Ok(print_summary(&mut prompter, name, outcome)),
        Err(RepairError::Stopped) if repair_mode == RepairMode::Preen => {
            Err(ExitError::new(UNCORRECTED, format!("{name}: run fsck.gfs2 without -a or -p")))
        }
        Err(failure @ RepairError::Stopped) => Err(ExitError::new(CANCELLED, format!("{name}: {failure}"))),
        Err(failure) => Err(ExitError::new(ERROR, format!("{name}: {}", device.explain(failure)))),
    };

    if parsed.has(JSON) {
        let outcome = repair_result.ok();
        prompter.t.json(&json!({
            "device": name, "exit_code": result.as_ref().map_or_else(|error| error.code, |code| *code), "checked": outcome.is_some(),
            "repaired": outcome.map(|outcome| outcome.repaired), "left": outcome.map(|outcome| outcome.unrepaired),
            "blocks": outcome.map(|outcome| outcome.totals.total), "free_blocks": outcome.map(|outcome| outcome.totals.free),
            "inodes": outcome.map(|outcome| outcome.totals.dinodes), "findings": prompter.json_findings,
        }))?;
    }

    result
}

fn print_summary(prompter: &mut TerminalPrompter<'_, '_>, name: &str, outcome: &RepairOutcome) -> i32 {
    let RepairOutcome { repaired, unrepaired, totals, .. } = *outcome;
    let inodes = totals.dinodes;
    let used = totals.total - totals.free;
    let total = totals.total;

    prompter.print(&format!(
        "{name}: {inodes} inodes, {used} of {total} blocks in use; {repaired} repaired, {unrepaired} left\n"
    ));
    prompter.print("fsck.gfs2 complete\n");

    match (unrepaired, repaired) {
        (0, 0) => 0,
        (0, _) => CORRECTED,
        _ => UNCORRECTED,
    }
}
