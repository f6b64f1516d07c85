//! `pcs` and `crm`: services in pacemaker's words (docs/reference/pcs.md has the differences).
//!
//! There is no CIB. A command that changes something is a function from one text of cluster.conf to the next (`work`). `session` finds
//! that text, gives the result to the cluster, and runs the function again where another change came first.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod agents;
mod crm;
mod error;
mod fencing;
mod membership;
mod moves;
mod others;
mod pcs;
mod policy;
mod running;
mod session;
mod surroundings;
#[cfg(test)]
mod tests;
mod words;
mod work;

use std::ffi::OsString;

use tool::Terminal;

use crate::surroundings::Agents;
use crate::work::{Remark, Work};

/// `pcs`
pub fn pcs(args: &[OsString]) -> i32 {
    Terminal::run("pcs", args, pcs::run)
}

/// `crm`
pub fn crm(args: &[OsString]) -> i32 {
    Terminal::run("crm", args, crm::run)
}

/// What the command `line`, which begins with `pcs` or `crm`, makes of the cluster.conf `text`, and what it prints; none where it is
/// refused or needs a machine. Every agent is there, and every file that the line names is `file`. For the fuzzer.
#[cfg(feature = "fuzzing")]
pub fn rehearse(line: &str, text: &str, file: &str) -> Option<(String, String)> {
    let words = words::script(line).ok()?.into_iter().next()?.1;
    let tried =
        Work::attempt(text, 0, &surroundings::Nowhere { file }, true, &|work| run_words(work, &words));
    Some((tried.next.ok()?.map_or_else(|| text.to_owned(), |(next, _)| next), tried.report.out))
}

fn run_words(work: &mut Work, words: &[String]) -> error::Result {
    match words.split_first() {
        Some((tool, rest)) if tool == "pcs" => pcs::rehearse(work, rest),
        Some((tool, rest)) if tool == "crm" => crm::rehearse(work, rest),
        _ => Err(error::Error::Usage),
    }
}

/// What the command `words`, of which the first is `pcs` or `crm`, makes of the cluster.conf `text` with `--force`, and its warnings;
/// or why it is refused. Nothing is read or changed, and only `fence_agent` is asked about agents.
pub fn apply(
    words: &[String],
    text: &str,
    fence_agent: &dyn Fn(&str) -> ha_conf::Known,
) -> Result<(String, Vec<String>), String> {
    let tried = Work::attempt(text, 0, &Agents(fence_agent), true, &|work| run_words(work, words));
    let next = tried.next.map_err(sentence)?.map_or_else(|| text.to_owned(), |(next, _)| next);
    let warning = |remark| if let Remark::Warning(text) = remark { Some(text) } else { None };
    Ok((next, tried.report.remarks.into_iter().filter_map(warning).collect()))
}

/// The commands of a script, each with the number of its line.
pub fn commands(script: &str) -> Result<Vec<(usize, Vec<String>)>, String> {
    words::script(script).map_err(sentence)
}

fn sentence(error: error::Error) -> String {
    match error {
        error::Error::Usage => "there is no such command here".into(),
        error::Error::Said(all) => all.join("; "),
    }
}
