//! `plinth doctor`.
use std::ffi::OsString;
use std::net::SocketAddr;

use anyhow::Result;
use base::SharedSort;
use base::text::escape_unprintable;
use clap::Parser;
use ha_admin::ssh::Prompts;
use ha_cluster::node::api::NodeStanding;
use pool_api::PoolClient;
use pool_catalog::api::{Caller, Credential};
use tool::Terminal;

use crate::cluster::doctor::{self, Role, Topology};
use crate::cluster::hosts::SetupHosts;
use crate::cluster::networks::floating_addresses;
use crate::cluster::service::first_diagnostic;
use crate::cluster::survey::{Finding, Severity};

const EXIT_PROBLEMS: i32 = 3;

/// Check this host, or its whole cluster: kernel features, names, ports, MTUs, addresses, clocks, units, disks, Ceph and conflicting
/// services. Exit code 3: there are errors or warnings. To check hosts before a setup, give that command --dry-run.
#[derive(Debug, Parser)]
#[command(name = "plinth doctor", version)]
struct Arguments {
    /// Check only this host
    #[arg(long)]
    local: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Runs the command and returns its exit code.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth doctor", args, |args, t| match tool::arguments(args, t) {
        Ok(arguments) => {
            let result = run(&arguments, t).map_err(|error| format!("{error:#}").into());
            t.finish("plinth doctor", result)
        }
        Err(code) => code,
    })
}

/// The membership paths that this node's daemon reports as down.
fn failed_paths(root: &base::Root) -> Vec<Finding> {
    let nodes = match ha_admin::daemon::cluster(root) {
        Ok(cluster) => cluster.map(|cluster| cluster.nodes).unwrap_or_default(),
        Err(error) => {
            return vec![Finding {
                host: ha_admin::names::host_name(),
                ..Severity::Error.finding("host", error, "see `plinth status`")
            }];
        }
    };
    let mut findings = Vec::new();

    for node in nodes {
        let severity =
            if node.standing == NodeStanding::Member { Severity::Warning } else { Severity::Error };
        for path in node.paths.iter().filter(|path| !path.is_up) {
            let fix = "check that plinthd runs there, the link, and that both firewalls allow plinth-node";
            findings.push(Finding {
                host: node.name.clone(),
                ..severity.finding("ports", format!("no heartbeats arrive from {} (UDP)", path.address), fix)
            });
        }
    }
    findings
}

/// The Ceph images of the pools in a cluster.conf.
fn pool_images(cluster_conf: &str) -> Vec<String> {
    let resources = ha_conf::rm::read(cluster_conf).into_iter().flat_map(|parsed| parsed.rm.resources);
    let parameters = resources
        .filter(|resource| resource.agent == crate::cluster::service::POOL_AGENT)
        .flat_map(|pool| pool.parameters);

    parameters
        .filter(|(name, value)| name == "device" && remote::is_image(value))
        .map(|(_, image)| image)
        .collect()
}

/// The NVMe/TCP portals of the pools that are online.
fn nvme_portals(root: &base::Root) -> Vec<SocketAddr> {
    let caller =
        Caller { name: "doctor".to_owned(), credential: Credential::Role(pool_catalog::Role::Admin) };
    // The survey reports a daemon that does not respond.
    let pools = PoolClient::new(root, caller).without_retries().pools().unwrap_or_default();
    let mut addresses: Vec<SocketAddr> = Vec::new();

    for portal in pools.into_iter().filter_map(|pool| pool.nvme).flat_map(|view| view.portals) {
        if let Ok(address) = portal.parse::<SocketAddr>()
            && !addresses.contains(&address)
        {
            addresses.push(address);
        }
    }
    addresses
}

/// Checks this host or its cluster. Returns the names of the hosts, and the findings with the worst first.
pub fn examine(t: &Terminal<'_>, is_local: bool) -> Result<(Vec<String>, Vec<Finding>)> {
    let hosts = SetupHosts::new(t, None, Prompts::Forbidden);
    let mut topology = match ha_admin::files::read_conf(&t.root)? {
        None => Topology::local(Role::Standalone),
        Some(text) => {
            let conf = ha_conf::parse(&text).map_err(first_diagnostic)?;
            let host = |name: &str| Some(hosts.host(name)).filter(|host| host.is_local || !is_local);
            let floating = if is_local { Vec::new() } else { floating_addresses(&text) };

            Topology {
                replicas: doctor::configured_replicas(&t.root)?,
                floating,
                nvme_portals: if is_local { Vec::new() } else { nvme_portals(&t.root) },
                images: pool_images(&text),
                ..Topology::of_cluster(&conf, &host)
            }
        }
    };
    topology.is_complete = true;
    if !topology.members.iter().any(|member| member.host.is_local) {
        topology.members.extend(Topology::local(Role::Standalone).members);
    }

    let mut findings = doctor::check(&hosts, &topology).findings;
    findings.extend(failed_paths(&t.root));
    if let Some(node) = topology.members.iter().find(|member| member.is_node() && member.names.len() == 1) {
        let fix = "unless its links are bonded, add a second one with `plinth pool address add` or `altname`";
        findings.push(Finding {
            host: node.host.name.clone(),
            ..Severity::Note.finding("networks", "the cluster has only one network", fix)
        });
    }
    findings.shared_sort_by_key(|finding| finding.severity);

    Ok((topology.members.into_iter().map(|member| member.host.name).collect(), findings))
}

fn run(arguments: &Arguments, t: &mut Terminal<'_>) -> Result<i32> {
    let (names, findings) = examine(t, arguments.local)?;

    let problems = findings.iter().filter(|finding| finding.severity != Severity::Note).count();
    if arguments.json {
        t.json(&serde_json::json!({ "hosts": names, "findings": findings }))?;
    } else {
        for Finding { severity, host, problem, fix, .. } in &findings {
            t.print(&format!(
                "{severity:?}: {host}: {}\n    Fix: {}\n",
                escape_unprintable(problem),
                escape_unprintable(fix)
            ));
        }
        t.print(&format!("Checked {}. Errors and warnings: {problems}.\n", names.join(", ")));
    }
    Ok(if problems == 0 { 0 } else { EXIT_PROBLEMS })
}
