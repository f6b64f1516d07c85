//! `plinth demo status`: collects each demo host's own status.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use base::SharedSort;
use runtime::service;
use serde::{Deserialize, Serialize};

use crate::demo_host::DemoHostHandle;
use crate::directory::DemoDir;
use crate::protocol::{DemoHostInfo, Overview};
use crate::{commands, plan};

const EXIT_DEGRADED: i32 = 3;
const STATUS_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Serialize)]
struct DemoStatus {
    #[serde(flatten)]
    overview: Overview,
    /// The nodes that have the web site's address. There can be several during a partition.
    directors: Vec<String>,
    /// Each problem starts with its demo host's name.
    problems: Vec<String>,
    #[serde(skip)]
    host_statuses: Vec<DemoHostStatus>,
}

#[derive(Debug, Default)]
struct DemoHostStatus {
    mounted: Vec<String>,
    is_director: bool,
    problems: Vec<String>,
}

/// The relevant part of the output of `plinth status --json`.
#[derive(Deserialize)]
struct NodeHealth {
    degraded: Vec<String>,
}

fn degraded(handle: DemoHostHandle) -> Result<Vec<String>> {
    let output = handle.run(&["plinth", "status", "--json"], &[], STATUS_TIMEOUT)?;
    let node: NodeHealth =
        serde_json::from_slice(&output.out).ok().with_context(|| output.err.trim_end().to_owned())?;
    Ok(node.degraded)
}

fn probe_host(overview: &Overview, host: &DemoHostInfo) -> DemoHostStatus {
    let mut host_status = DemoHostStatus::default();
    host_status.problems.extend(host.is_unplugged.then(|| "network cable is unplugged".into()));

    let Some(handle) = host.host_handle() else {
        host_status.problems.push("powered off".into());
        return host_status;
    };

    let mounts = service::mounts::of_process(Path::new(&format!("/proc/{}", handle.0))).unwrap_or_default();
    let shared = mounts.iter().filter(|mount| mount.kind == "fuse.gfs2");
    host_status.mounted = shared.map(|mount| mount.at.display().to_string()).collect();
    host_status.mounted.shared_sort();

    let addresses = handle.run(
        &["ip", "-brief", "address", "show", "to", &overview.address.to_string()],
        &[],
        STATUS_TIMEOUT,
    );

    host_status.is_director = addresses.is_ok_and(|output| !output.out.is_empty());
    if overview.ready && !overview.bare {
        let missing = plan::mounts(&host.name)
            .iter()
            .filter(|path| !host_status.mounted.iter().any(|mounted| mounted == *path));
        host_status.problems.extend(missing.map(|path| format!("{path} is not mounted")));
        host_status.problems.extend(degraded(handle).unwrap_or_else(|e| vec![format!("{e:#}")]));
    }

    host_status
}

fn collect_status(directory: &DemoDir) -> Result<DemoStatus> {
    let overview = commands::overview(directory)?;
    let host_statuses: Vec<DemoHostStatus> = std::thread::scope(|scope| {
        let threads: Vec<_> =
            overview.hosts.iter().map(|host| scope.spawn(|| probe_host(&overview, host))).collect();
        threads.into_iter().map(|thread| thread.join().ok()).collect::<Option<_>>()
    })
    .context("a thread panicked")?;

    let mut directors = Vec::new();
    let mut problems = Vec::new();

    for (host, host_status) in overview.hosts.iter().zip(&host_statuses) {
        directors.extend(host_status.is_director.then(|| host.name.clone()));
        problems.extend(host_status.problems.iter().map(|problem| format!("{}: {problem}", host.name)));
    }

    if !overview.ready {
        problems = vec!["demo: not ready yet".into()];
    } else if !overview.bare && directors.is_empty() {
        problems.push(format!("demo: no node has the address {}", overview.address));
    }

    Ok(DemoStatus { overview, directors, problems, host_statuses })
}

/// Prints the status. With `wait`, it also waits for a demo that is still starting.
pub fn run(directory: &DemoDir, wait: Option<u32>, json: bool) -> Result<i32> {
    let deadline = Instant::now() + Duration::from_secs(wait.unwrap_or(0).into());
    let status = loop {
        match collect_status(directory) {
            status if Instant::now() >= deadline => break status?,
            Ok(status) if status.problems.is_empty() => break status,
            Err(e) if !commands::is_no_demo_error(&e) => return Err(e),
            _ => std::thread::sleep(POLL_INTERVAL),
        }
    };

    say!("{}", if json { serde_json::to_string_pretty(&status)? } else { text(&status) });
    Ok(if status.problems.is_empty() { 0 } else { EXIT_DEGRADED })
}

/// Lists the URLs to open, followed by an empty line.
pub fn url_list(overview: &Overview) -> String {
    if overview.bare {
        return String::new();
    }

    // Skip the storage host: its web UI shows only itself, whereas the nodes' UIs show all demo hosts.
    let reachable = overview.hosts.iter().skip(1).rfind(|host| host.pid.is_some() && !host.is_unplugged);
    let page = reachable.map(|host| {
        let Overview { user, password, .. } = overview;
        format!("  web UI     {}   user {user}, password {password}\n", host.page)
    });

    let service = if overview.pool { "pool       iscsi" } else { "web site   http" };
    format!("  {service}://{}/\n{}\n", overview.address, page.unwrap_or_default())
}

fn text(status: &DemoStatus) -> String {
    let service = if status.overview.pool { "pool" } else { "load balancer" };
    let mut table = tool::Table::new(["HOST", "ADDRESS", "POWER", "CABLE", "MOUNTED", ""]);

    for (host, host_status) in status.overview.hosts.iter().zip(&status.host_statuses) {
        table.row([
            host.name.clone(),
            host.address.to_string(),
            if host.pid.is_some() { "on" } else { "off" }.into(),
            if host.is_unplugged { "out" } else { "in" }.into(),
            host_status.mounted.join(" "),
            if host_status.is_director { service } else { "" }.into(),
        ]);
    }

    let summary = match status.problems.is_empty() {
        true => "No problems.".into(),
        false => format!("Problems\n  {}", status.problems.join("\n  ")),
    };

    format!("{table}\n{}{summary}", url_list(&status.overview))
}
