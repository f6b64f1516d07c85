//! The cluster commands, with the options, output and exit codes of RHCS 3 (docs/migration/rhcs.md lists the differences):
//!
//! * `cman_tool`, `clustat`, `fence_tool`, `fence_node` and `fence_ack_manual` send requests to plinthd (`ha_engine::cluster::operations`).
//! * `ccs_tool` edits cluster.conf and distributes it to the cluster. `ccs_config_validate` validates it.
//! * `clusvcadm`, `clustat` and Pacemaker's `crm_mon` send service requests to plinthd (`ha_services::manager::api`).
//! * `mkqdisk` creates and lists quorum disks.
//! * `rg_test` checks the services in a cluster.conf.
//! * `plinth cluster`, `plinth fence`, `plinth service` and `plinth keygen` are specific to Plinth.
//!
//! Each command is a function that the `plinth` binary calls. It takes the arguments, starting with the command's name, and
//! returns the exit code.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod agent_commands;
mod ccs_tool;
mod clustat;
mod clustat_services;
mod cluster;
mod cluster_join;
mod clusvcadm;
mod cman_tool;
mod config_validate;
mod crm_mon;
mod crm_simulate;
mod daemon_client;
mod dlm;
mod dlm_tool;
mod fence_ack;
mod fence_drill;
mod fence_node;
mod fence_tool;
mod keygen;
mod lock;
mod mkqdisk;
pub mod mon;
mod rg_test;
mod service;
#[cfg(test)]
mod tests;
mod xml_builder;

use std::ffi::OsString;

pub use lock::lease::{GUARD_COMMAND as LOCK_GUARD_COMMAND, guard_main as lock_guard};
use tool::Terminal;

use ha_admin::conf_file;

/// Runs `ccs_tool`, which edits and distributes cluster.conf.
pub fn ccs_tool(args: &[OsString]) -> i32 {
    Terminal::run("ccs_tool", args, ccs_tool::run)
}

/// Runs `ccs_config_validate`, which validates a cluster.conf.
pub fn ccs_config_validate(args: &[OsString]) -> i32 {
    Terminal::run("ccs_config_validate", args, config_validate::validate)
}

/// Runs `clustat`, which shows members and services.
pub fn clustat(args: &[OsString]) -> i32 {
    Terminal::run("clustat", args, clustat::run)
}

/// Runs `clusvcadm`, which controls services.
pub fn clusvcadm(args: &[OsString]) -> i32 {
    Terminal::run("clusvcadm", args, clusvcadm::run)
}

/// Runs `crm_mon`, which shows nodes and resources in Pacemaker's layout.
pub fn crm_mon(args: &[OsString]) -> i32 {
    Terminal::run("crm_mon", args, crm_mon::run)
}

/// Runs `crm_simulate`, which shows placement scores and pending actions.
pub fn crm_simulate(args: &[OsString]) -> i32 {
    Terminal::run("crm_simulate", args, crm_simulate::run)
}

/// Runs `cman_tool`, which manages membership and votes.
pub fn cman_tool(args: &[OsString]) -> i32 {
    Terminal::run("cman_tool", args, cman_tool::run)
}

/// Runs `dlm_tool`, which lists lockspaces and locks.
pub fn dlm_tool(args: &[OsString]) -> i32 {
    Terminal::run("dlm_tool", args, dlm_tool::run)
}

/// Runs `plinth lock`, which runs a command under a cluster lock.
pub fn lock(args: &[OsString]) -> i32 {
    Terminal::run("plinth lock", args, lock::run)
}

/// Runs `plinth dlm`, which explains the lock manager's state.
pub fn dlm(args: &[OsString]) -> i32 {
    Terminal::run("plinth dlm", args, dlm::run)
}

/// Runs `fence_ack_manual`, which confirms that a node is powered off.
pub fn fence_ack_manual(args: &[OsString]) -> i32 {
    Terminal::run("fence_ack_manual", args, fence_ack::run)
}

/// Runs `fence_node`, which fences a node.
pub fn fence_node(args: &[OsString]) -> i32 {
    Terminal::run("fence_node", args, fence_node::run)
}

/// Runs `fence_tool`, which shows the fence domain.
pub fn fence_tool(args: &[OsString]) -> i32 {
    Terminal::run("fence_tool", args, fence_tool::run)
}

/// Runs `mkqdisk`, which creates and lists quorum disks. It overwrites no disk that `check` refuses.
pub fn mkqdisk(args: &[String], check: mkqdisk::DiskCheck, t: &mut Terminal<'_>) -> i32 {
    mkqdisk::run(args, check, t)
}

/// Runs `rg_test`, which checks the services in a cluster.conf.
pub fn rg_test(args: &[OsString]) -> i32 {
    Terminal::run("rg_test", args, rg_test::run)
}

/// Runs `plinth service`.
pub fn service(args: &[OsString]) -> i32 {
    Terminal::run("plinth service", args, service::run)
}

/// Runs `plinth cluster`, which creates, checks and explains a cluster.
pub fn cluster(args: &[OsString]) -> i32 {
    Terminal::run("plinth cluster", args, cluster::run)
}

/// Runs `plinth fence`, which tests fence devices.
pub fn fence(args: &[OsString]) -> i32 {
    Terminal::run("plinth fence", args, fence_drill::run)
}

/// Runs `plinth keygen`, which generates the cluster key.
pub fn keygen(args: &[OsString]) -> i32 {
    Terminal::run("plinth keygen", args, keygen::run)
}

/// Runs `crm_node`, which shows node names, IDs and quorum.
pub fn crm_node(args: &[OsString]) -> i32 {
    Terminal::run("crm_node", args, agent_commands::crm_node)
}
