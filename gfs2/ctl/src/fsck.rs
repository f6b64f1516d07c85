//! `fsck.gfs2`: checks and repairs an unmounted file system.

use base::Entropy;
use gfs2_journal::{Journal, System, Trouble};
use gfs2_ondisk::{log, text};
use gfs2_repair::{Answer, Failure, Finding, Judge, Options, Outcome, Pass};
use reactor::SystemEntropy;
use serde_json::{Value, json};
use tool::getopt::{Grammar, JSON};
use tool::{Given, Progress, Stop, Terminal};

use crate::device::{Access, Device};
use crate::words;

const GRAMMAR: Grammar = Grammar::short("afhnpqvVy");
/// Exit codes of fsck(8).
const CORRECTED: i32 = 1;
const UNCORRECTED: i32 = 4;
const ERROR: i32 = 8;
const USAGE: i32 = 16;
const CANCELLED: i32 = 32;
/// The maximum number of findings in JSON output. Further findings are only counted.
const LISTED_MAX: usize = 10_000;

const HELP: &str = " [-afhnpqvVy] [--json] <device>

Checks and repairs a GFS2 file system that is mounted on no node. Without -n, -p or -y it asks before each repair.

Options:
  -a      the same as -p
  -f      with -p: checks also where the journals are clean, or are those of a cluster
  -h      prints this
  -n      changes nothing; journals are replayed in memory
  -p      repairs without asking, and ends at the first repair that gives something up
  -q      prints no more than questions and errors
  -v      prints how much each pass looked at
  -V      prints the version
  -y      repairs without asking
  --json  prints the findings as JSON; with -n, -p or -y

Exit codes:
  0 nothing is wrong, 1 all was repaired, 4 something is left, 8 it could not be checked, 16 wrong use, 32 cancelled
";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Manner {
    Ask,
    Yes,
    No,
    Preen,
}

/// Reports findings to the user, and asks before each repair if the mode requires it.
struct User<'a, 't> {
    t: &'a mut Terminal<'t>,
    manner: Manner,
    is_quiet: bool,
    is_verbose: bool,
    listed: Vec<Value>,
    /// The current pass and its number of items.
    pass: Option<(Pass, u64)>,
    bar: Option<Progress>,
    has_declined: bool,
}

fn name_of(pass: Pass) -> (&'static str, &'static str) {
    match pass {
        Pass::Replay => ("Looking at the journals", "journals"),
        Pass::Groups => ("Validating resource group index", "resource groups"),
        Pass::Survey => ("Gathering all references", "inodes"),
        Pass::Inodes => ("Checking inodes and their blocks", "inodes"),
        Pass::Directories => ("Checking directories", "directories"),
        Pass::System => ("Checking system files, lost inodes and link counts", "steps"),
        Pass::Bitmaps => ("Reconciling bitmaps", "resource groups"),
        Pass::Verify => ("Verifying the result", "steps"),
    }
}

impl User<'_, '_> {
    fn say(&mut self, text: &str) {
        self.bar.take().map(Progress::done);
        if !self.is_quiet {
            self.t.print(text);
        }
    }

    fn note(&mut self, finding: &Finding, is_repaired: bool) {
        let Finding { fault, remedy, is_risky } = finding;
        if self.listed.len() < LISTED_MAX {
            self.listed.push(json!({
                "block": fault.block, "field": fault.field, "found": fault.found, "right": fault.right,
                "remedy": remedy, "risky": is_risky, "repaired": is_repaired,
            }));
        }
    }

    fn end_pass(&mut self) {
        if let Some((pass, all)) =
            self.pass.take().filter(|(pass, _)| self.is_verbose && name_of(*pass).1 != "steps")
        {
            self.say(&format!("  {all} {}\n", name_of(pass).1));
        }
        self.bar.take().map(Progress::done);
    }
}

impl Judge for User<'_, '_> {
    fn ask(&mut self, finding: &Finding) -> Answer {
        let Finding { fault, remedy, is_risky } = finding;
        let answer = match self.manner {
            Manner::Ask => {
                self.bar.take().map(Progress::done);
                match words::is_sure(self.t, &format!("{fault}.\n  {remedy}? (y/n) ")) {
                    Some(true) => Answer::Yes,
                    Some(false) => Answer::No,
                    None => Answer::Stop,
                }
            }
            Manner::Preen if *is_risky => {
                self.bar.take().map(Progress::done);
                self.t.complain(&format!("{fault}.\n  {remedy}: not without being asked.\n"));
                Answer::Stop
            }
            _ => {
                self.say(&format!("{fault}.\n  {remedy}: yes\n"));
                Answer::Yes
            }
        };
        self.has_declined |= answer == Answer::No;
        self.note(finding, answer == Answer::Yes);
        answer
    }

    fn tell(&mut self, finding: &Finding) {
        if std::mem::take(&mut self.has_declined) {
            self.say("What follows may depend on a repair that was declined: it is told, and not done.\n");
        }
        self.say(&format!("{}.\n  {}: not done\n", finding.fault, finding.remedy));
        self.note(finding, false);
    }

    fn progress(&mut self, pass: Pass, done: u64, all: u64) {
        let (title, things) = name_of(pass);
        if self.pass.is_none_or(|(before, _)| before != pass) {
            self.end_pass();
            self.say(&format!("{title}.\n"));
        }
        self.pass = Some((pass, all));
        if done.is_multiple_of(64) {
            let bar = self.bar.get_or_insert_with(|| Progress::steps(things, self.is_quiet));
            bar.of(all.max(done));
            bar.at(done);
        }
    }
}

pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let done = match Given::read(&words::with_letters(args), &GRAMMAR, t) {
        Some(given) => check(&args[0], &given, t),
        None => Err(Stop::new(USAGE, "Please use '-h' for help.")),
    };
    words::end(t, done)
}

fn manner(given: &Given) -> Result<Manner, Stop> {
    match (given.has('p') || given.has('a'), given.has('y'), given.has('n')) {
        (false, false, false) if given.has(JSON) => {
            Err(Stop::new(USAGE, "--json asks no questions; give -n, -p or -y with it"))
        }
        (false, false, false) => Ok(Manner::Ask),
        (true, false, false) => Ok(Manner::Preen),
        (false, true, false) => Ok(Manner::Yes),
        (false, false, true) => Ok(Manner::No),
        _ => Err(Stop::new(USAGE, "Options -p/-a, -y and -n may not be used together")),
    }
}

/// The lock protocol, and whether all journals are clean.
fn glance(device: &mut Device) -> Result<(String, bool), Trouble> {
    let system = System::find(device)?;
    let mut is_clean = true;
    for inum in &system.journals {
        let journal = Journal::open(device, system.geometry, inum.addr)?;
        is_clean &= journal.head(device, system.geometry)?.flags & log::CLEAN != 0;
    }
    Ok((text(&system.superblock.lock_protocol), is_clean))
}

/// Whether `-p` has nothing to do. `-p` runs at boot, when other nodes may have the file system mounted.
fn is_done_at_a_glance(device: &mut Device, name: &str) -> Result<bool, Stop> {
    let glanced = glance(device);
    if glanced.as_ref().is_ok_and(|(protocol, is_clean)| *is_clean && protocol.starts_with("lock_")) {
        return Ok(true);
    }
    let protocol = System::superblock(device).map(|(superblock, ..)| text(&superblock.lock_protocol));
    if protocol.is_ok_and(|protocol| protocol.ends_with("_nolock")) {
        return Ok(false);
    }
    let why = glanced.map_or_else(
        |trouble| device.explain(&trouble),
        |_| "a journal is in use, or a check was cut off".into(),
    );
    let way = "unmount it on all nodes, and run fsck.gfs2 without -a and -p, or with -f";
    Err(Stop::new(ERROR, format!("{name}: {why}. Other nodes may have it mounted: {way}.")))
}

/// Opens a device unless it holds something other than GFS2.
fn open(root: &base::Root, name: &str, access: Access) -> Result<Device, Stop> {
    let mut device = Device::open(root, name, access).map_err(|unopened| {
        Stop::new(
            if unopened.is_busy { ERROR } else { USAGE },
            format!("Unable to open device: {name}\n{}", unopened.why),
        )
    })?;
    let signatures = device.signatures().map_err(|why| Stop::new(ERROR, format!("{name}: {why}")))?;
    if let Some(other) = signatures.first().filter(|_| !signatures.contains(&"gfs2")) {
        let words =
            format!("{name} has no superblock of GFS2, and looks like {other}: a repair would destroy that");
        return Err(Stop::new(ERROR, words));
    }
    Ok(device)
}

fn check(command: &str, given: &Given, t: &mut Terminal<'_>) -> Result<i32, Stop> {
    if given.has('h') || given.has('V') {
        t.print(&if given.has('h') { format!("Usage: {command}{HELP}") } else { words::version(command) });
        return Ok(0);
    }
    let manner = manner(given)?;
    let name = match given.operands.as_slice() {
        [name] => name,
        [] => return Err(Stop::new(USAGE, "No device specified (Please use '-h' for help)")),
        _ => return Err(Stop::new(USAGE, "More than one device specified (Please use '-h' for help)")),
    };
    let (is_quiet, is_verbose) = (given.has('q') || given.has(JSON), given.has('v'));
    let mut user = User {
        t,
        manner,
        is_quiet,
        is_verbose,
        listed: Vec::new(),
        pass: None,
        bar: None,
        has_declined: false,
    };
    user.say("Initializing fsck\n");
    let root = user.t.root.clone();
    if manner == Manner::Preen
        && !given.has('f')
        && is_done_at_a_glance(&mut open(&root, name, Access::Check)?, name)?
    {
        if given.has(JSON) {
            user.t.json(&json!({ "device": name, "exit_code": 0, "checked": false, "findings": [] }))?;
        }
        return Err(Stop::new(0, if is_quiet { String::new() } else { format!("{name}: clean.") }));
    }
    let mut device = open(&root, name, if manner == Manner::No { Access::Check } else { Access::Change })?;
    let mut options =
        Options { is_dry: manner == Manner::No, now: (tool::time::now() as i64, 0), uuid: [0; 16] };
    SystemEntropy.fill(&mut options.uuid);
    let done = gfs2_repair::repair(&mut device, options, &mut user);
    user.end_pass();
    let protocol = System::superblock(&mut device).map(|(superblock, ..)| superblock.lock_protocol);
    if manner != Manner::No && protocol.is_ok_and(|protocol| protocol.starts_with(b"fsck_")) {
        user.t.complain(&format!(
            "{name} is half repaired, and cannot be mounted until fsck.gfs2 has made all of its repairs.\n"
        ));
    }
    let ended = match &done {
        Ok(outcome) => Ok(conclude(&mut user, name, outcome)),
        Err(Failure::Stopped) if manner == Manner::Preen => {
            Err(Stop::new(UNCORRECTED, format!("{name}: run fsck.gfs2 without -a and -p")))
        }
        Err(failure @ Failure::Stopped) => Err(Stop::new(CANCELLED, format!("{name}: {failure}"))),
        Err(failure) => Err(Stop::new(ERROR, format!("{name}: {}", device.explain(failure)))),
    };
    if given.has(JSON) {
        let outcome = done.ok();
        user.t.json(&json!({
            "device": name, "exit_code": ended.as_ref().map_or_else(|stop| stop.code, |code| *code), "checked": outcome.is_some(),
            "repaired": outcome.map(|outcome| outcome.repaired), "left": outcome.map(|outcome| outcome.left),
            "blocks": outcome.map(|outcome| outcome.totals.total), "free_blocks": outcome.map(|outcome| outcome.totals.free),
            "inodes": outcome.map(|outcome| outcome.totals.dinodes), "findings": user.listed,
        }))?;
    }
    ended
}

fn conclude(user: &mut User<'_, '_>, name: &str, outcome: &Outcome) -> i32 {
    let Outcome { repaired, left, totals, .. } = *outcome;
    let (inodes, used, total) = (totals.dinodes, totals.total - totals.free, totals.total);
    user.say(&format!(
        "{name}: {inodes} inodes, {used} of {total} blocks in use; {repaired} repaired, {left} left\n"
    ));
    user.say("fsck.gfs2 complete\n");
    match (left, repaired) {
        (0, 0) => 0,
        (0, _) => CORRECTED,
        _ => UNCORRECTED,
    }
}
