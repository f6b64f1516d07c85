//! `pcs` and `crm`: manage services with Pacemaker's commands. docs/reference/pcs.md lists the differences.
//!
//! There is no CIB. A command that changes something is a function that maps the old text of cluster.conf to the new text
//! (`attempt`). `session` fetches that text, submits the result to the cluster, and reruns the function if another change was
//! committed first.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod admission;
mod agents;
mod arguments;
mod attempt;
mod attribute_commands;
mod ccs;
mod cib;
mod cluster_settings;
mod corosync;
mod corosync_files;
mod crm;
mod crm_resource;
mod csync2;
mod debug_runs;
mod fence_history;
mod fencing;
mod host;
mod host_info;
mod key_rotation;
mod live_cluster;
mod membership;
mod moves;
mod pcs;
mod session;
mod setup;
mod stonith_admin;
#[cfg(test)]
mod tests;

use std::ffi::OsString;

pub use ha_admin::error::Error as CommandError;
use ha_admin::{error, ssh};
use tool::Terminal;

pub use crate::admission::admit;
use crate::attempt::{CommandAttempt, ReportMessage};
pub use crate::host::ToolRequest;
pub use crate::host::membership_change::{ChangeReply, MembershipChange};
use crate::host_info::FenceAgentsOnly;

/// The entry point of `pcs`.
pub fn pcs(args: &[OsString]) -> i32 {
    Terminal::run("pcs", args, pcs::run)
}

/// The entry point of `crm`.
pub fn crm(args: &[OsString]) -> i32 {
    Terminal::run("crm", args, crm::run)
}

/// The entry point of `crm_resource`.
pub fn crm_resource(args: &[OsString]) -> i32 {
    Terminal::run("crm_resource", args, crm_resource::run)
}

/// The entry point of `stonith_admin`.
pub fn stonith_admin(args: &[OsString]) -> i32 {
    Terminal::run("stonith_admin", args, stonith_admin::run)
}

/// The entry point of `csync2`.
pub fn csync2(args: &[OsString]) -> i32 {
    Terminal::run("csync2", args, csync2::run)
}

/// The entry point of `cibadmin`.
pub fn cibadmin(args: &[OsString]) -> i32 {
    Terminal::run("cibadmin", args, cib::run)
}

/// The entry point of `plinth rotate-key`.
pub fn rotate_key(args: &[OsString]) -> i32 {
    Terminal::run("plinth rotate-key", args, key_rotation::run)
}

/// The entry point of `ccs`.
pub fn ccs(args: &[OsString]) -> i32 {
    Terminal::run("ccs", args, ccs::run)
}

/// The entry point of `corosync-quorumtool`.
pub fn quorumtool(args: &[OsString]) -> i32 {
    Terminal::run("corosync-quorumtool", args, corosync::quorumtool)
}

/// The entry point of `corosync-cfgtool`.
pub fn cfgtool(args: &[OsString]) -> i32 {
    Terminal::run("corosync-cfgtool", args, corosync::cfgtool)
}

/// The entry point of `corosync-cmapctl`.
pub fn cmapctl(args: &[OsString]) -> i32 {
    Terminal::run("corosync-cmapctl", args, corosync::cmapctl)
}

/// The entry point of `corosync-keygen`.
pub fn corosync_keygen(args: &[OsString]) -> i32 {
    Terminal::run("corosync-keygen", args, corosync_files::keygen)
}

/// The entry point of `crm_verify`.
pub fn crm_verify(args: &[OsString]) -> i32 {
    Terminal::run("crm_verify", args, corosync::verify)
}

/// Runs `start` on a host that may have only corosync's files, and may still need the cluster's key from another node.
///
/// # Errors
/// The files cannot be adopted, no node has the key, or `start` has failed.
pub fn start_with_stock_files(
    hosts: &host::Hosts,
    root: &base::Root,
    warnings: &mut Vec<String>,
    start: impl FnOnce() -> error::Result,
) -> error::Result {
    corosync_files::adopt(root, warnings, || {
        setup::sync::obtain_key(hosts, root)?;
        start()
    })
}

/// For the fuzzer: parses `line` as a request from another host and as the arguments of `ccs` and `pcs cluster setup`. Returns the
/// result of applying the `ccs` command to the cluster.conf `text`.
#[cfg(feature = "fuzzing")]
pub fn fuzz_setup(line: &str, text: &str) -> Option<String> {
    drop(ha_admin::protocol::parse_request::<host::NodeRequest>(line.as_bytes()));
    drop(ha_admin::protocol::parse_request::<ToolRequest>(line.as_bytes()));

    let words = arguments::script(line).ok()?.into_iter().next()?.1;
    drop(pcs::cluster_setup::offline_conf(&words));
    ccs::apply_offline(&words, text)
}

/// The entry point of `attrd_updater`.
pub fn attrd_updater(args: &[OsString]) -> i32 {
    Terminal::run("attrd_updater", args, attribute_commands::attrd_updater::run)
}

/// The entry point of `crm_attribute`.
pub fn crm_attribute(args: &[OsString]) -> i32 {
    Terminal::run("crm_attribute", args, attribute_commands::crm_attribute::run)
}

/// The entry point of `crm_master`, which is `crm_attribute --promotion`.
pub fn crm_master(args: &[OsString]) -> i32 {
    Terminal::run("crm_master", args, attribute_commands::crm_attribute::run_crm_master)
}

/// For the fuzzer: applies the command `line`, which starts with `pcs` or `crm`, to the cluster.conf `text`. Returns the new text
/// and the output, or `None` if the command is refused or needs a host.
///
/// Every agent is assumed to exist, and every file that the line names contains `file`.
#[cfg(feature = "fuzzing")]
pub fn apply_offline(line: &str, text: &str, file: &str) -> Option<(String, String)> {
    if let Some(xpath) = line.strip_prefix("cibadmin -Q -A ") {
        return Some((text.to_owned(), cib::query_offline(text, xpath)?));
    }

    let words = arguments::script(line).ok()?.into_iter().next()?.1;
    let result = CommandAttempt::attempt(text, 0, &host_info::MockHost { file }, true, &|attempt| {
        dry_run_command_line(attempt, &words)
    });

    Some((result.next.ok()?.map_or_else(|| text.to_owned(), |(next, _)| next), result.report.out))
}

fn dry_run_command_line(attempt: &mut CommandAttempt, words: &[String]) -> error::Result {
    match words.split_first() {
        Some((tool, rest)) if tool == "pcs" => pcs::run_offline(attempt, rest),
        Some((tool, rest)) if tool == "crm" => crm::run_offline(attempt, rest),
        _ => Err(error::Error::Usage),
    }
}

/// Applies the command `words`, which starts with `pcs` or `crm`, to the cluster.conf `text` as if with `--force`. Returns the
/// new text and the warnings about omitted parts of the command, or the reason for a refusal.
///
/// Nothing on the host is read or changed, and only `fence_agent` is consulted about agents.
pub fn apply(
    words: &[String],
    text: &str,
    fence_agent: &dyn Fn(&str) -> ha_conf::AgentProbe,
) -> Result<(String, Vec<String>), CommandError> {
    let result = CommandAttempt::attempt(text, 0, &FenceAgentsOnly(fence_agent), true, &|attempt| {
        dry_run_command_line(attempt, words)
    });
    let next = result.next?.map_or_else(|| text.to_owned(), |(next, _)| next);
    let warning = |message| if let ReportMessage::Omitted(text) = message { Some(text) } else { None };

    Ok((next, result.report.messages.into_iter().filter_map(warning).collect()))
}

/// Splits a script into commands, each with its line number.
pub fn commands(script: &str) -> Result<Vec<(usize, Vec<String>)>, CommandError> {
    arguments::script(script)
}
