//! Fetches listings from the daemon and prints them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use control::Client;
use lvs_model::api::{ServiceView, TableView, op};
use lvs_model::{Connection, Server, ServiceKey};
use serde_json::json;
use tool::{SLOW, Stop, Terminal};

use super::listing::{self, Layout};
use super::names::Names;
use super::order::Subject;
use super::rules::rules;
use super::unanswered;

/// Prints `subject`.
pub(super) fn show(subject: Subject, layout: Layout, t: &mut Terminal<'_>) -> Result<(), Stop> {
    let names = if layout.is_numeric { Names::none() } else { Names::of_machine() };
    match subject {
        Subject::Connections => connections(layout, &names, t)?,
        Subject::LocalAddresses(only) => local_addresses(&services(only, layout, t)?, layout, t)?,
        Subject::Services(only) if layout.is_json => t.json(&services(only, layout, t)?)?,
        Subject::Services(only) => {
            let services = services(only, layout, t)?;
            t.print(if only.is_none() { listing::BANNER } else { "" });
            t.print(&listing::title(layout.columns));
            services.iter().for_each(|view| t.print(&listing::service(view, layout, &names)));
        }
        Subject::Rules => {
            for view in services(None, layout, t)? {
                let servers: Vec<Server> = view.servers.iter().map(|view| view.server).collect();
                t.print(&rules(&view.service, &servers, &names));
            }
        }
        Subject::Timeouts if layout.is_json => t.json(&table(None, t)?.timeouts)?,
        Subject::Timeouts => {
            let all = table(None, t)?.timeouts;
            t.print(&format!("Timeout (tcp tcpfin udp): {} {} {}\n", all.tcp, all.tcp_fin, all.udp));
        }
        Subject::Daemons => {
            let daemons: BTreeMap<_, _> = table(None, t)?.daemons.into_iter().collect();
            if layout.is_json {
                return Ok(t.json(&daemons)?);
            }
            daemons.iter().for_each(|(role, settings)| t.print(&listing::daemon(*role, settings)));
        }
    }
    Ok(())
}

fn table(only: Option<ServiceKey>, t: &Terminal<'_>) -> Result<TableView, Stop> {
    crate::pieces::gather(&t.root, op::TABLE, &only, |table: &mut TableView| &mut table.services)
        .map_err(|e| unanswered(&e))
}

fn services(only: Option<ServiceKey>, layout: Layout, t: &Terminal<'_>) -> Result<Vec<ServiceView>, Stop> {
    let mut services = table(only, t)?.services;
    services.retain(|view| only.is_none_or(|key| view.service.key == key));
    if only.is_some() && services.is_empty() {
        return Err("No such service".into());
    }
    if !layout.is_unsorted {
        listing::sort(&mut services);
    }
    Ok(services)
}

/// Passes each chunk of connections to `each` as it arrives, because there may be millions.
fn walk(client: &mut Client, mut each: impl FnMut(Vec<Connection>)) -> Result<(), Stop> {
    let mut unread = Ok(());
    let take = |piece| match serde_json::from_value(piece) {
        Ok(piece) => each(piece),
        Err(e) => unread = Err(format!("the node daemon's list of connections: {e}").into()),
    };
    client
        .call_with::<serde::de::IgnoredAny>(op::CONNECTIONS, &(), SLOW, take)
        .map_err(|e| unanswered(&e))?;
    unread
}

fn connections(layout: Layout, names: &Names, t: &mut Terminal<'_>) -> Result<(), Stop> {
    let mut client = Client::connect_to_view(&t.root).map_err(|e| unanswered(&e))?;
    if !layout.is_json {
        t.print(&listing::connections_title(layout.columns));
        let rows =
            |piece: Vec<Connection>| piece.iter().map(|c| listing::connection(c, names)).collect::<String>();
        return walk(&mut client, |piece| t.print(&rows(piece)));
    }
    let mut between = "";
    t.print("[");
    walk(&mut client, |piece| {
        let row = |c| format!("{}\n  {}", std::mem::replace(&mut between, ","), json!(c));
        t.print(&piece.iter().map(row).collect::<String>());
    })?;
    t.print("\n]\n");
    Ok(())
}

fn local_addresses(services: &[ServiceView], layout: Layout, t: &mut Terminal<'_>) -> Result<(), Stop> {
    let mut counts = BTreeMap::<(ServiceKey, IpAddr), u64>::new();
    if services.iter().any(|view| !view.service.local_addresses.is_empty()) {
        walk(&mut Client::connect_to_view(&t.root).map_err(|e| unanswered(&e))?, |piece| {
            for key in piece.iter().filter_map(|c| Some((c.service, c.local?.ip()))) {
                *counts.entry(key).or_default() += 1;
            }
        })?;
    }
    let mut all = Vec::new();
    let mut text =
        format!("{:<20} {:<8} {:<20} {:<10} {:<10}\n", "VIP:VPORT", "TOTAL", "LADDR", "CONFLICTS", "CONNS");
    for service in services.iter().map(|view| &view.service) {
        let name = match service.key {
            ServiceKey::Port { address, .. } => address.to_string(),
            ServiceKey::Mark { .. } => service.key.to_string(),
        };
        text += &format!("{name:<20} {:<8} \n", service.local_addresses.len());
        for ip in &service.local_addresses {
            let count = counts.get(&(service.key, *ip)).copied().unwrap_or(0);
            text += &format!("{:<29} {ip:<20} {:<10} {count:<10}\n", "", "-");
            all.push(json!({ "service": service.key, "address": ip, "connections": count }));
        }
    }
    if layout.is_json {
        return Ok(t.json(&all)?);
    }
    t.print(&text);
    Ok(())
}
