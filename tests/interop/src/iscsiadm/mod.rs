//! Compares Plinth's iscsiadm with open-iscsi's. Both make the same few hundred calls, each with its own record database. After
//! every call, the outputs, the exit codes and the two databases are compared byte by byte. The databases are swapped
//! periodically, so that each tool continues with what the other wrote.
//!
//! ```text
//!   stock iscsiadm ─ /etc/iscsi (a mount of DIR/stock/etc/iscsi), a mock iscsid, a /sys with a transport but no session, and for
//!                    discoveries a real target on loopback
//!   our iscsiadm   ─ PLINTH_ROOT=DIR/ours, a mock plinthd
//! ```
//!
//! A step with an intended difference specifies Plinth's expected behaviour and a reason. The test checks the behaviour and prints the
//! reason. The stock tool then continues with a copy of Plinth's database.

mod database;
mod mock_daemons;
mod script;
mod stress;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use runtime::control;
use testkit::command::TestCommand;
use testkit::suite::Suite;

use crate::case_group::CaseGroup;
use crate::target::{Implementation, Programs, Target, TargetOptions, our_binary};

/// An intended difference.
#[derive(Clone, Debug)]
struct Difference {
    code: i32,
    /// Substrings that must appear in Plinth's combined output.
    substrings: &'static [&'static str],
    reason: &'static str,
}

/// A step of the script.
#[derive(Clone, Debug)]
struct Step {
    line: String,
    difference: Option<Difference>,
    /// Whether to ignore the order of lines, because open-iscsi reads records in directory order.
    sorted: bool,
    /// If set, the step makes no call. Instead, `line` names a file, and the step writes this text to that file in both databases.
    text: Option<String>,
}

/// The exit code and output of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
struct CallOutput {
    code: Option<i32>,
    out: String,
    err: String,
}

/// The number of calls between swaps of the databases.
const CALLS_PER_SWAP: usize = 20;
/// The names of the test's targets.
const TARGETS: [&str; 2] = ["iqn.2020-01.com.example:disk1", "iqn.2020-01.com.example:disk2"];

/// Registers the cases.
pub fn register(suite: &mut Suite<'_>, verbose: bool) {
    let mut round = CaseGroup::new(suite, "iscsiadm", &[("open-iscsi", "iscsiadm")]);
    round.add("calls_and_records_match_stock", move || compare(tempfile::tempdir()?.path(), verbose));
    round.add("records_survive_a_full_disk", || {
        stress::full_disk(&our_binary()?, &tempfile::tempdir()?.path().join("full"))
    });
}

fn compare(dir: &Path, verbose: bool) -> Result<()> {
    let programs = Programs::locate(Implementation::Ours, &dir.join("tools"))?;
    let mut target = Target::start(&programs, &dir.join("target"), TargetOptions::loopback(1)?)?;

    for (tid, name) in (1..).zip(TARGETS) {
        target.add_target(tid, name)?;
    }

    let port = target.portals()[0].port();
    let fixture = IscsiadmFixture::new(dir, port)?;
    let steps = script::steps();
    let mut same = 0;
    let mut intended = 0;
    let mut wrong = 0;

    for (count, step) in (1..).zip(&steps) {
        let verdict = fixture.step(step, verbose).with_context(|| step.line.clone())?;
        match verdict {
            None if step.difference.is_some() => intended += 1,
            None => same += 1,
            Some(text) => {
                wrong += 1;
                println!("iscsiadm {}: {text}", step.line);
                database::replace(
                    &fixture.stock_path.join("etc/iscsi"),
                    &fixture.plinth_path.join("etc/iscsi"),
                )?;
            }
        }

        if count % CALLS_PER_SWAP == 0 {
            fixture.swap_databases()?;
        }
    }

    println!("\nIntended differences:");
    let mut seen = Vec::new();

    for (step, d) in steps.iter().filter_map(|s| Some((s, s.difference.as_ref()?))) {
        if !seen.contains(&d.reason) {
            println!("  iscsiadm {}\n      {}", step.line, d.reason);
            seen.push(d.reason);
        }
    }

    println!("\n{same} identical, {intended} differ as intended, {wrong} wrong");
    ensure!(wrong == 0, "{wrong} calls differ from stock iscsiadm");
    stress::concurrent_updates(&fixture.binary).context("concurrent updates of one record")
}

struct IscsiadmFixture {
    stock_path: PathBuf,
    plinth_path: PathBuf,
    port: u16,
    binary: PathBuf,
    _plinthd: control::ControlServer,
}

impl IscsiadmFixture {
    fn new(dir: &Path, port: u16) -> Result<IscsiadmFixture> {
        let stock = dir.join("stock");
        let ours = dir.join("ours");
        for root in [&stock, &ours] {
            for part in ["etc/iscsi", "run/lock"] {
                std::fs::create_dir_all(root.join(part))?;
            }

            std::fs::copy("/etc/iscsi/iscsid.conf", root.join("etc/iscsi/iscsid.conf"))?;
            let name = "InitiatorName=iqn.2020-01.com.example:me\n";
            std::fs::write(root.join("etc/iscsi/initiatorname.iscsi"), name)?;
        }

        let sys = stock.join("sys");
        mock_daemons::transport(&sys)?;

        for (from, to) in
            [(stock.join("etc/iscsi"), "/etc/iscsi"), (stock.join("run/lock"), "/run/lock"), (sys, "/sys")]
        {
            TestCommand::new("mount").arg("--bind").arg(&from).arg(to).success()?;
        }

        mock_daemons::iscsid()?;
        let plinthd = mock_daemons::plinthd(&ours, port)?;
        Ok(IscsiadmFixture {
            stock_path: stock,
            plinth_path: ours,
            port,
            binary: our_binary()?,
            _plinthd: plinthd,
        })
    }

    /// Runs a step and returns a description of any mismatch.
    fn step(&self, step: &Step, verbose: bool) -> Result<Option<String>> {
        if let Some(text) = &step.text {
            for root in [&self.stock_path, &self.plinth_path] {
                std::fs::write(root.join("etc/iscsi").join(&step.line), text)?;
            }
            return Ok(None);
        }

        let words: Vec<String> = split_args(&step.line.replace("$P", &self.port.to_string()));
        let call = |run: TestCommand| -> Result<CallOutput> {
            let done = run.args(&words).limit(Duration::from_secs(60)).output()?;
            let text = |text: String| if step.sorted { sorted(&text) } else { text };
            Ok(CallOutput { code: done.code, out: text(done.stdout), err: text(done.stderr) })
        };

        let stock = call(TestCommand::new("iscsiadm"))?;
        let ours =
            call(TestCommand::new(&self.binary).arg("iscsiadm").env("PLINTH_ROOT", &self.plinth_path))?;

        if verbose {
            println!("$ iscsiadm {}\nstock: {stock:#?}\nours: {ours:#?}", step.line);
        }

        let trees = database::first_difference(
            &self.stock_path.join("etc/iscsi"),
            &self.plinth_path.join("etc/iscsi"),
        )?;

        let Some(difference) = &step.difference else {
            return Ok(match trees {
                _ if stock != ours => Some(format!("differs\n  stock: {stock:?}\n  ours:  {ours:?}")),
                Some(path) => Some(format!("the databases differ: {path}")),
                None => None,
            });
        };

        database::replace(&self.plinth_path.join("etc/iscsi"), &self.stock_path.join("etc/iscsi"))?;
        let text = format!("{}{}", ours.out, ours.err);
        Ok(match difference.substrings.iter().find(|part| !text.contains(**part)) {
            Some(part) => Some(format!("the output lacks {part:?}\n  ours: {ours:?}")),
            None if ours.code != Some(difference.code) => {
                Some(format!("exit code {:?}, expected {}\n  ours: {ours:?}", ours.code, difference.code))
            }
            None if stock == ours && trees.is_none() => Some("is identical, but should differ".to_owned()),
            None => None,
        })
    }

    /// Swaps the databases, so that each tool continues with what the other wrote.
    fn swap_databases(&self) -> Result<()> {
        let stock = self.stock_path.join("etc/iscsi");
        let ours = self.plinth_path.join("etc/iscsi");
        let spare = self.plinth_path.join("spare");
        std::fs::create_dir_all(&spare)?;
        database::replace(&stock, &spare)?;
        database::replace(&ours, &stock)?;

        database::replace(&spare, &ours)
    }
}

fn sorted(text: &str) -> String {
    let mut lines: Vec<_> = text.lines().collect();
    lines.sort_unstable();
    lines.iter().map(|l| format!("{l}\n")).collect()
}

/// Splits a line at whitespace, except within double quotes.
fn split_args(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    for (at, part) in line.split('"').enumerate() {
        if at % 2 == 1 {
            words.push(part.to_owned());
        } else {
            words.extend(part.split_whitespace().map(str::to_owned));
        }
    }

    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_has_enough_steps_and_few_expected_differences() {
        let steps = script::steps();
        let differing = steps.iter().filter(|s| s.difference.is_some()).count();
        assert!(steps.len() >= 300 && differing * 5 < steps.len(), "{differing} of {}", steps.len());
        assert_eq!(split_args("-m node -v \"a b\" -T \"\""), ["-m", "node", "-v", "a b", "-T", ""]);
    }
}
