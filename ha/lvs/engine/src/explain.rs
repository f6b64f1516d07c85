//! Explains why a client is sent to a particular server.

use std::net::SocketAddr;

use lvs_core::model::{Connection, PredictedServer, Scheduler, SharedPlane, Tuple};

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

    if [client, destination].iter().any(|endpoint| lvs_core::model::Family::of(endpoint.ip()) != key.family())
    {
        return Err(ExplainError::FamilyMismatch { client: client.ip(), service: key });
    }

    let tuple = Tuple { protocol, source: client, destination };
    let choice = if report.servers.is_empty() {
        PredictedServer::NoServer
    } else {
        lock(plane).predict(&key, &tuple, reactor::clock::now())?
    };

    let mut connections = Vec::new();
    data_path::walk(plane, &mut |chunk| {
        let is_from_client =
            |c: &&Connection| c.service == key && !c.is_template && c.tuple.source.ip() == client.ip();
        connections
            .extend(chunk.iter().filter(is_from_client).take(CONNECTIONS_SHOWN_MAX - connections.len()));
    })?;

    let mut reasons: Vec<String> = report.status_note.iter().map(|note| format!("{key}: {note}.")).collect();
    reasons.extend(explain_choice(report, &choice, client));
    reasons.extend(
        report
            .servers
            .iter()
            .map(|server| format!("{}: {}.", server.view.server.address, server_state_text(server))),
    );

    Ok(ClientExplanation { choice, reasons, connections })
}

fn explain_choice(report: &ServiceReport, choice: &PredictedServer, client: SocketAddr) -> Vec<String> {
    let service = &report.service;
    let ip = client.ip();
    let weight =
        |at| report.servers.iter().find(|s| s.view.server.address == at).map(|s| s.view.server.weight);
    let mut reasons = Vec::new();

    match choice {
        PredictedServer::Connection(c) => {
            let origin = if c.is_adopted { ", synced from another director" } else { "" };
            reasons.push(format!(
                "{client} goes to {}: it has an existing connection to that server ({}){origin}.",
                c.server,
                c.state.name()
            ));
        }
        PredictedServer::Template(c) => {
            let masked = c.tuple.source.ip();
            let remaining_s = c.expires_ms.div_ceil(1000);
            reasons.push(format!(
                "{ip} goes to {} because of persistence: {masked} has a template for that server, \
                 which expires in {remaining_s} s.",
                c.server
            ));

            if weight(c.server) == Some(0) {
                reasons.push("That server is quiesced: the template expires with its last active connection.".into());
            }
        }
        PredictedServer::Scheduled(server) => {
            let name = service.scheduler.name();
            let rule = scheduler_rule(service.scheduler);
            reasons.push(format!("A new connection from {ip} goes to {server}: {name} selects {rule}."));

            if service.flags.port && client.port() == 0 {
                reasons.push("The hash also includes the client's port: specify the client as ADDRESS:PORT.".into());
            }

            reasons.extend(service.persistence.map(|persistence| {
                format!("The client has no valid persistence template; the new one will last {} s.", persistence.timeout_s)
            }));
        }
        PredictedServer::NoServer if report.is_served() => reasons.push(format!(
            "{ip} is refused: {} selects {}, and that server is not accepting connections. With sh and mh, `--sched-flags flag-1` \
             falls back to other servers.",
            service.scheduler.name(),
            scheduler_rule(service.scheduler)
        )),
        PredictedServer::NoServer => reasons.push(format!("{ip} is refused: no real server accepts new connections.")),
        PredictedServer::Unknown => reasons.push(format!(
            "ip_vs does not expose its scheduler state; {} selects {}.",
            service.scheduler.name(),
            scheduler_rule(service.scheduler)
        )),
    }

    reasons
}

fn scheduler_rule(scheduler: Scheduler) -> &'static str {
    match scheduler {
        Scheduler::Rr => "each server with a nonzero weight in turn",
        Scheduler::Wrr => "each server in turn, in proportion to its weight",
        Scheduler::Lc => "the server with the fewest connections, counting each active one about 256 times",
        Scheduler::Wlc => {
            "the server with the fewest connections relative to its weight, counting each active one about 256 times"
        }
        Scheduler::Lblc => {
            "the server last used for the destination, until its active connections exceed its weight"
        }
        Scheduler::Lblcr => {
            "the least loaded of the servers already used for the destination, adding another if they are all overloaded"
        }
        Scheduler::Dh => "a server by hashing the destination address",
        Scheduler::Sh => "a server by hashing the client's address",
        Scheduler::Sed => "the server with the lowest (active connections + 1) / weight",
        Scheduler::Nq => {
            "an idle server, or otherwise the one with the lowest (active connections + 1) / weight"
        }
        Scheduler::Fo => "the server with the highest weight",
        Scheduler::Ovf => "the highest-weight server whose active connections do not exceed its weight",
        Scheduler::Mh => "the server in the client's slot of the Maglev table",
    }
}

/// Describes a server's state, and what would change it.
fn server_state_text(server: &ServerReport) -> String {
    let view = &server.view;
    let load = format!(
        "weight {}, {} active and {} inactive connections",
        view.server.weight, view.active, view.inactive
    );

    let failing = server.checks.iter().filter(|(_, health)| health.is_up == Some(false));
    let failing: Vec<String> = failing
        .map(|(check, h)| format!("{check}: {}", h.last_error.as_deref().unwrap_or("failed")))
        .collect();

    match server.state {
        RealServerState::Up | RealServerState::Starting if server.is_overloaded => {
            format!("at its upper threshold of {}; {load}", view.server.upper)
        }
        RealServerState::Up => load,
        RealServerState::Starting => format!("recovered, and its weight is ramping up; {load}"),
        RealServerState::Quiesced => format!("quiesced, accepts no new connections; {load}"),
        RealServerState::Unchecked => "waiting for its first health check".into(),
        RealServerState::Down => format!("down: {}", failing.join("; ")),
        RealServerState::Drained => format!("drained until you run `plinth lvs undrain`; {load}"),
        RealServerState::Leaving => format!(
            "no longer in its configuration file, and will be removed when its last connection ends; {load}"
        ),
        RealServerState::NoQuorum => {
            "up, but replaced by the sorry server because too few other servers are up".into()
        }
        RealServerState::Sorry => {
            format!("sorry server, in use because too few other servers are up; {load}")
        }
        RealServerState::Standby => "sorry server, not currently in use".into(),
        RealServerState::Deleted => {
            "deleted manually; it returns when its file changes or `ipvsadm -a` adds it".into()
        }
    }
}
