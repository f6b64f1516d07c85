//! Explains why a client is sent to a particular server.

use std::net::SocketAddr;

use lvs_model::{Connection, PredictedServer, Scheduler, SharedPlane, Tuple};

use crate::api::{
    ClientExplanation, DirectorStatus, ExplainClientRequest, RealServerState, ServerReport, ServiceReport,
};
use crate::error::ExplainError;
use crate::{data_path, lock};

/// Maximum number of the client's connections that are shown.
const CONNECTIONS_SHOWN_MAX: usize = 20;

pub fn explain(
    plane: Option<&SharedPlane>,
    status: &DirectorStatus,
    request: &ExplainClientRequest,
) -> Result<ClientExplanation, ExplainError> {
    let ExplainClientRequest { service: key, protocol, client, destination } = *request;
    let report = status.services.iter().find(|report| report.service.key == key);
    let (report, plane) = report.zip(plane).ok_or(ExplainError::UnknownService(key))?;
    if [client, destination].iter().any(|end| lvs_model::Family::of(end.ip()) != key.family()) {
        return Err(ExplainError::FamilyMismatch { client: client.ip(), service: key });
    }
    let tuple = Tuple { protocol, source: client, destination };
    let choice = if report.servers.is_empty() {
        PredictedServer::Nobody
    } else {
        lock(plane).predict(&key, &tuple, reactor::clock::now())?
    };
    let mut connections = Vec::new();
    data_path::walk(plane, &mut |piece| {
        let is_its =
            |c: &&Connection| c.service == key && !c.is_template && c.tuple.source.ip() == client.ip();
        connections.extend(piece.iter().filter(is_its).take(CONNECTIONS_SHOWN_MAX - connections.len()));
    })?;
    let mut why: Vec<String> = report.remark.iter().map(|remark| format!("{key}: {remark}.")).collect();
    why.extend(chosen(report, &choice, client));
    why.extend(
        report.servers.iter().map(|server| format!("{}: {}.", server.view.server.address, stands(server))),
    );
    Ok(ClientExplanation { choice, why, connections })
}

fn chosen(report: &ServiceReport, choice: &PredictedServer, client: SocketAddr) -> Vec<String> {
    let (service, ip) = (&report.service, client.ip());
    let weight =
        |at| report.servers.iter().find(|s| s.view.server.address == at).map(|s| s.view.server.weight);
    let mut why = Vec::new();
    match choice {
        PredictedServer::Connection(c) => {
            let told = if c.is_adopted { ", of which another director has told" } else { "" };
            why.push(format!("{client} goes to {}: it has a connection there ({}){told}.", c.server, c.state.name()));
        }
        PredictedServer::Template(c) => {
            let (masked, left) = (c.tuple.source.ip(), c.expires_ms.div_ceil(1000));
            why.push(format!("{ip} goes to {} by persistence: {masked} has a template there, for {left} s more.", c.server));
            if weight(c.server) == Some(0) {
                why.push("That server is quiesced: the template ends with its last active connection.".into());
            }
        }
        PredictedServer::Scheduled(server) => {
            let (name, rule) = (service.scheduler.name(), rule(service.scheduler));
            why.push(format!("A new connection of {ip} goes to {server}: {name} takes {rule}."));
            if service.flags.port && client.port() == 0 {
                why.push("The client's port is hashed, too: give it, as ADDRESS:PORT.".into());
            }
            why.extend(service.persistence.map(|persistence| {
                format!("It has no template that holds; the new one lasts {} s.", persistence.timeout_s)
            }));
        }
        PredictedServer::Nobody if report.is_served() => why.push(format!(
            "{ip} is refused: {} takes {}, and that one takes nothing now. With sh and mh, `--sched-flags flag-1` tries others.",
            service.scheduler.name(),
            rule(service.scheduler)
        )),
        PredictedServer::Nobody => why.push(format!("{ip} is refused: no real server takes new connections.")),
        PredictedServer::Unknown => why.push(format!(
            "ip_vs does not tell where its schedulers stand; {} takes {}.",
            service.scheduler.name(),
            rule(service.scheduler)
        )),
    }
    why
}

fn rule(scheduler: Scheduler) -> &'static str {
    match scheduler {
        Scheduler::Rr => "each server in its turn, whatever its weight above 0",
        Scheduler::Wrr => "each server in its turn, as often as its weight says",
        Scheduler::Lc => "the server with the fewest connections, where an active one counts some 256 times",
        Scheduler::Wlc => {
            "the server with the fewest connections for its weight, where an active one counts some 256 times"
        }
        Scheduler::Lblc => {
            "the server that the destination had, until that has more active connections than weight"
        }
        Scheduler::Lblcr => {
            "the least busy of the servers that the destination had, and one more where these are full"
        }
        Scheduler::Dh => "the server at the hash of the destination",
        Scheduler::Sh => "the server at the hash of the client's address",
        Scheduler::Sed => "the server with the least (active connections + 1) / weight",
        Scheduler::Nq => "an idle server, or else that with the least (active connections + 1) / weight",
        Scheduler::Fo => "the server with the highest weight",
        Scheduler::Ovf => "the server with the highest weight that has no more active connections than that",
        Scheduler::Mh => "the server at the client's place in the Maglev table",
    }
}

/// Describes a server's state, and what would change it.
fn stands(server: &ServerReport) -> String {
    let view = &server.view;
    let load = format!(
        "weight {}, {} active and {} inactive connections",
        view.server.weight, view.active, view.inactive
    );
    let failing = server.checks.iter().filter(|(_, health)| health.is_up == Some(false));
    let failing: Vec<String> =
        failing.map(|(check, h)| format!("{check}: {}", h.why.as_deref().unwrap_or("fails"))).collect();
    match server.standing {
        RealServerState::Up | RealServerState::Starting if server.is_overloaded => {
            format!("at its upper threshold of {}; {load}", view.server.upper)
        }
        RealServerState::Up => load,
        RealServerState::Starting => format!("it has come back, and its weight grows; {load}"),
        RealServerState::Quiesced => format!("quiesced, and takes nothing new; {load}"),
        RealServerState::Unchecked => "it waits for its first check".into(),
        RealServerState::Down => format!("down: {}", failing.join("; ")),
        RealServerState::Drained => format!("drained, until `plinth lvs undrain`; {load}"),
        RealServerState::Leaving => format!("it left its file, and goes with its last connection; {load}"),
        RealServerState::NoQuorum => "up, but too few others are: the sorry server takes its place".into(),
        RealServerState::Sorry => format!("the sorry server, in use since too few others are up; {load}"),
        RealServerState::Spare => "the sorry server, not needed now".into(),
        RealServerState::Deleted => "deleted by hand, until its file changes or `ipvsadm -a` adds it".into(),
    }
}
