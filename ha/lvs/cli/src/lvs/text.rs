//! The human-readable output of `plinth lvs`.

use std::net::IpAddr;

use base::shell_command;
use lvs_core::model::{Scheduling, sync, vrrp};
use lvs_engine::api::{
    ClientExplanation, DataPathKind, DirectorStatus, LoadedFilesSummary, RealServerState, ServerReport,
    ServiceReport,
};
use tool::{Table, size};

/// The maximum number of notes of one kind in `plinth status`.
const SHOWN_MAX: usize = 8;

fn pluralize(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

pub fn loaded(loaded: &LoadedFilesSummary) -> String {
    let counts = [
        (loaded.services, "service"),
        (loaded.servers, "real server"),
        (loaded.checks, "check"),
        (loaded.routers, "virtual router"),
    ];
    format!(
        "{}: {}\n",
        pluralize(loaded.files.len(), "file"),
        counts.map(|(n, noun)| pluralize(n, noun)).join(", ")
    )
}

/// Summarises a director in a few lines, for `plinth status`.
pub fn summary(status: &DirectorStatus) -> Vec<String> {
    let servers = || status.services.iter().flat_map(|service| &service.servers);
    let services = status.path.iter().map(|path| {
        let accepting = servers().filter(|s| s.view.server.weight > 0).count();
        let total = servers().count();
        let services = pluralize(status.services.len(), "service");
        let entries = path.view.entries;

        format!("{services}; {accepting} of {total} real servers accept connections; entries: {entries}")
    });

    let notes = admission_notes(status).into_iter().chain(warnings(status).take(SHOWN_MAX));
    services.chain(status.routers.iter().map(router)).chain(notes).collect()
}

fn warnings(status: &DirectorStatus) -> impl Iterator<Item = String> {
    status.warnings.iter().map(|warning| format!("warning: {}", base::text::escape_unprintable(warning)))
}

/// Explains why some services get no new connections on this host. These conditions are not necessarily faults.
fn admission_notes(status: &DirectorStatus) -> Vec<String> {
    let is_vrrp_address = |ip: &&IpAddr| status.routers.iter().any(|router| router.addresses.contains(ip));
    let absent: Vec<String> =
        status.absent_addresses.iter().filter(|ip| !is_vrrp_address(ip)).map(ToString::to_string).collect();
    let absent = absent.first().map(|first| {
        let more = if absent.len() > 1 { format!(" and {} more", absent.len() - 1) } else { String::new() };
        format!(
            "no new connections for {first}{more}: the address is not local; unless this host is a standby, run `{}`", shell_command!("ip address add {} dev lo", first))
    });

    let blocked = status
        .blocked
        .iter()
        .take(SHOWN_MAX)
        .map(|message| base::text::escape_unprintable(message).to_string());

    absent.into_iter().chain(blocked).collect()
}

pub fn status(status: &DirectorStatus) -> String {
    let mut text = path(status);
    if !status.loaded.files.is_empty() {
        text += &format!("Files: {}\n", base::text::escape_unprintable(&status.loaded.files.join(", ")));
    }

    text.extend(status.sync.iter().map(format_sync_status));
    text.extend(status.routers.iter().map(format_instance_explanation));

    if !status.drains.is_empty() {
        let drains: Vec<String> = status.drains.iter().map(ToString::to_string).collect();
        text += &format!("Drained: {}\n", drains.join(", "));
    }

    text.extend(status.services.iter().map(service));
    if status.services.is_empty() {
        text += "No services: add some with `plinth lvs use FILE` or ipvsadm.\n";
    }

    text.extend(warnings(status).map(|warning| warning + "\n"));
    if !status.problems.is_empty() {
        text += "\nProblems:\n";
        text.extend(
            status.problems.iter().map(|problem| format!("  {}\n", base::text::escape_unprintable(problem))),
        );
    }

    text
}

pub fn path(status: &DirectorStatus) -> String {
    let settings = &status.settings;
    let interfaces = if settings.interfaces.is_empty() {
        String::new()
    } else {
        format!(" on {}", settings.interfaces.join(", "))
    };

    let heading = format!("Path: {}{interfaces}", settings.kind.as_str());
    let Some(path) = &status.path else {
        return format!("{heading}, capacity {} connections; not in use\n", settings.connections);
    };

    let view = &path.view;
    if path.kind == DataPathKind::Kernel {
        return format!("{heading}; {} entries\n", view.entries);
    }

    let mut text = format!(
        "{heading}; {} of {} entries, {}\n",
        view.entries,
        view.capacity,
        size::text(view.memory_bytes)
    );

    text.extend(
        path.fallback_reason
            .iter()
            .map(|reason| format!("  the daemon forwards all packets itself: {reason}\n")),
    );

    for (name, kind, reason) in &view.interfaces {
        text += &format!(
            "  {name}: {kind}{}\n",
            reason.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default()
        );
    }

    if settings.scheduling == Scheduling::BeforeFirewall {
        text += "  new connections bypass the firewall; to change that, run `plinth lvs path --schedule after-firewall`\n";
    }

    if !status.absent_addresses.is_empty() {
        let addresses: Vec<String> = status.absent_addresses.iter().map(ToString::to_string).collect();
        text += &format!(
            "  virtual addresses that are not local and get no new connections on this host: {}\n",
            addresses.join(", ")
        );
    }

    text.extend(
        status.blocked.iter().map(|message| format!("  {}\n", base::text::escape_unprintable(message))),
    );

    if let Some(daemon) = path.daemon.as_ref().filter(|daemon| !daemon.source_nat_chains.is_empty()) {
        let chains = daemon.source_nat_chains.join("`, `");
        text += &match daemon.masqueraded_servers {
            0 => format!(
                "  no real server is masqueraded by `{chains}`: if one has another gateway, use full NAT, or set \
                 net.ipv4.vs.conntrack = 1 in /etc/sysctl.conf and masquerade by interface or destination\n"
            ),
            1 => format!("  1 real server is masqueraded by `{chains}`\n"),
            count => format!("  {count} real servers are masqueraded by `{chains}`\n"),
        };
    }

    for chain in path.daemon.iter().flat_map(|daemon| &daemon.bypassed_chains) {
        text += &format!("  service traffic bypasses the firewall chain `{chain}`\n");
    }

    if view.dropped_full > 0 {
        text += &format!(
            "  {} connections were dropped because the table was full: enlarge it with `plinth lvs path --connections N`\n",
            view.dropped_full
        );
    }
    text
}

fn format_sync_status(sync: &sync::SyncView) -> String {
    let progress = if sync.is_synced { "complete" } else { "fetching" };
    let authentication =
        if sync.is_keyed { "authenticated with the cluster key" } else { "not authenticated" };
    let mut text =
        format!("Sync: {progress}, {authentication}; {} sent, {} received\n", sync.sent, sync.received);

    for peer in &sync.peers {
        let one_way = if peer.receives_from_us { "" } else { ", not receiving from this director" };
        let age = peer.age_ms as f64 / 1000.0;
        text += &format!(
            "  {}: {} entries, last seen {age:.1} s ago{one_way}\n",
            peer.address.ip(),
            peer.entries
        );
    }

    text
}

pub fn format_instance_explanation(view: &vrrp::VrrpInstanceView) -> String {
    view.reasons.iter().fold(router(view) + "\n", |text, reason| text + "  " + reason + "\n")
}

fn router(router: &vrrp::VrrpInstanceView) -> String {
    let addresses: Vec<String> = router.addresses.iter().map(ToString::to_string).collect();
    let state = format!("{:?}", router.state).to_uppercase();
    let name = &router.name;
    let interface = &router.interface;
    let id = router.id;
    let priority = router.effective_priority;

    format!(
        "VRRP {name}: {state} for {} s; {} on {interface}, id {id}, priority {priority}",
        router.since_ms / 1000,
        if addresses.is_empty() { "no address".into() } else { addresses.join(", ") }
    )
}

fn service(report: &ServiceReport) -> String {
    let service = &report.service;
    let persistent = service.persistence.map(|p| format!(" persistent {}", p.timeout_s)).unwrap_or_default();
    let owner = match (&report.location, report.is_manual) {
        (Some(location), true) => Some(format!("from {location}, changed manually")),
        (Some(location), false) => Some(format!("from {location}")),
        (None, is_manual) => is_manual.then(|| "added manually".to_owned()),
    };

    let notes =
        [owner, report.status_note.clone(), (!report.has_quorum).then(|| "too few real servers".to_owned())];
    let notes: Vec<String> = notes.into_iter().flatten().collect();
    let heading = ["SERVER", "FORWARD", "STATE", "WEIGHT", "ACTIVE", "INACTIVE", "CONN/S", "CHECKS"];
    let mut table = (3..7).fold(Table::new(heading).indent(2), Table::align_right);

    for server in &report.servers {
        let view = &server.view;
        let mut state = if server.is_overloaded && server.state == RealServerState::Up {
            "full"
        } else {
            server.state.as_str()
        }
        .to_owned();

        if server.is_manual && report.location.is_some() {
            state += " (manual)";
        }

        table.row([
            view.server.address.to_string(),
            view.server.forward.as_str().into(),
            state,
            view.server.weight.to_string(),
            view.active.to_string(),
            view.inactive.to_string(),
            view.rates.connections.to_string(),
            checks(server),
        ]);
    }

    let table = if report.servers.is_empty() { String::new() } else { table.to_string() };
    format!("\n{} {}{persistent}: {}\n{table}", service.key, service.scheduler.name(), notes.join("; "))
}

fn checks(server: &ServerReport) -> String {
    let results = server.checks.iter().map(|(check, health)| match (health.is_up, &health.last_error) {
        (Some(false), Some(reason)) => format!("{check}: {reason}"),
        (None, _) => format!("{check}: pending"),
        _ if health.failures > 0 => format!("{check} ({} of {} failed)", health.failures, health.runs),
        _ => check.clone(),
    });
    if server.checks.is_empty() { "-".into() } else { results.collect::<Vec<_>>().join("; ") }
}

pub fn explanation(explanation: &ClientExplanation) -> String {
    let mut text = explanation.reasons.join("\n") + "\n";
    if !explanation.connections.is_empty() {
        let mut table = Table::new(["CLIENT", "SERVER", "STATE", "EXPIRES"]).indent(2).align_right(3);
        for c in &explanation.connections {
            let expires = format!("{} s", c.expires_ms.div_ceil(1000));
            table.row([c.tuple.source.to_string(), c.server.to_string(), c.state.name().into(), expires]);
        }

        text += &format!("Connections of this client:\n{table}");
    }

    text
}
