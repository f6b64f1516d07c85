//! The cluster's commands, with the options, texts and exit codes of RHCS 3 (docs/migration/rhcs.md has the differences):
//!
//! * `cman_tool`, `clustat`, `fence_tool`, `fence_node` and `fence_ack_manual` ask plinthd (`ha_node::api`);
//! * `ccs_tool` changes cluster.conf, and gives it to the cluster; `ccs_config_validate` checks one;
//! * `clusvcadm`, `clustat` and pacemaker's `crm_mon` ask it about services (`ha_manager::api`);
//! * `mkqdisk` makes and shows quorum disks;
//! * `rg_test` checks the services of a cluster.conf;
//! * `plinth cluster`, `plinth fence`, `plinth service` and `plinth keygen` are Plinth's own.
//!
//! Each is a function from its arguments (the first is the name it was called by) to its exit code; the one binary calls it.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod ask;
mod ccs_tool;
mod check;
mod clustat;
mod cluster;
mod clusvcadm;
mod cman_tool;
mod crm_mon;
mod dlm;
mod dlm_tool;
mod element;
mod fence;
mod fence_ack;
mod fence_node;
mod fence_tool;
mod for_agents;
mod groups;
mod keygen;
mod lock;
mod mkqdisk;
pub mod mon;
mod rg_test;
mod service;
#[cfg(test)]
mod tests;

use std::ffi::OsString;

use tool::Terminal;

/// `ccs_tool`
pub fn ccs_tool(args: &[OsString]) -> i32 {
    Terminal::run("ccs_tool", args, ccs_tool::run)
}

/// cluster.conf on this machine, for other commands that change it.
pub mod conf_file {
    pub use crate::ask::is_absent;
    pub use crate::ccs_tool::{CONFIG, lock, read, supersede};
}

/// `ccs_config_validate`
pub fn ccs_config_validate(args: &[OsString]) -> i32 {
    Terminal::run("ccs_config_validate", args, check::validate)
}

/// `clustat`
pub fn clustat(args: &[OsString]) -> i32 {
    Terminal::run("clustat", args, clustat::run)
}

/// `clusvcadm`
pub fn clusvcadm(args: &[OsString]) -> i32 {
    Terminal::run("clusvcadm", args, clusvcadm::run)
}

/// `crm_mon`
pub fn crm_mon(args: &[OsString]) -> i32 {
    Terminal::run("crm_mon", args, crm_mon::run)
}

/// `cman_tool`
pub fn cman_tool(args: &[OsString]) -> i32 {
    Terminal::run("cman_tool", args, cman_tool::run)
}

/// `dlm_tool`
pub fn dlm_tool(args: &[OsString]) -> i32 {
    Terminal::run("dlm_tool", args, dlm_tool::run)
}

/// `plinth lock`
pub fn lock(args: &[OsString]) -> i32 {
    Terminal::run("plinth lock", args, lock::run)
}

/// `plinth dlm`
pub fn dlm(args: &[OsString]) -> i32 {
    Terminal::run("plinth dlm", args, dlm::run)
}

/// `fence_ack_manual`
pub fn fence_ack_manual(args: &[OsString]) -> i32 {
    Terminal::run("fence_ack_manual", args, fence_ack::run)
}

/// `fence_node`
pub fn fence_node(args: &[OsString]) -> i32 {
    Terminal::run("fence_node", args, fence_node::run)
}

/// `fence_tool`
pub fn fence_tool(args: &[OsString]) -> i32 {
    Terminal::run("fence_tool", args, fence_tool::run)
}

/// `mkqdisk`
pub fn mkqdisk(args: &[OsString]) -> i32 {
    Terminal::run("mkqdisk", args, mkqdisk::run)
}

/// `rg_test`
pub fn rg_test(args: &[OsString]) -> i32 {
    Terminal::run("rg_test", args, rg_test::run)
}

/// `plinth service`
pub fn service(args: &[OsString]) -> i32 {
    Terminal::run("plinth service", args, service::run)
}

/// `plinth cluster`
pub fn cluster(args: &[OsString]) -> i32 {
    Terminal::run("plinth cluster", args, cluster::run)
}

/// `plinth fence`
pub fn fence(args: &[OsString]) -> i32 {
    Terminal::run("plinth fence", args, fence::run)
}

/// `plinth keygen`
pub fn keygen(args: &[OsString]) -> i32 {
    Terminal::run("plinth keygen", args, keygen::run)
}

/// `crm_attribute`
pub fn crm_attribute(args: &[OsString]) -> i32 {
    Terminal::run("crm_attribute", args, for_agents::crm_attribute)
}

/// `crm_master`
pub fn crm_master(args: &[OsString]) -> i32 {
    Terminal::run("crm_master", args, for_agents::crm_master)
}

/// `crm_node`
pub fn crm_node(args: &[OsString]) -> i32 {
    Terminal::run("crm_node", args, for_agents::crm_node)
}
