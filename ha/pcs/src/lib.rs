//! `pcs` and `crm`: services in pacemaker's words (docs/pcs.md has the differences).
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

use crate::surroundings::Nowhere;
use crate::work::Work;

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
pub fn rehearse(line: &str, text: &str, file: &str) -> Option<(String, String)> {
    let words = words::script(line).ok()?.into_iter().next()?.1;
    let command = |work: &mut Work| match words.split_first() {
        Some((tool, rest)) if tool == "pcs" => pcs::rehearse(work, rest),
        Some((tool, rest)) if tool == "crm" => crm::rehearse(work, rest),
        _ => Err(error::Error::Usage),
    };
    let tried = Work::attempt(text, 0, &Nowhere { file }, true, &command);
    Some((tried.next.ok()?.map_or_else(|| text.to_owned(), |(next, _)| next), tried.report.out))
}
