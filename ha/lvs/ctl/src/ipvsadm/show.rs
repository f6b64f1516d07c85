//! Fetches listings from the daemon and prints them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use control::ControlClient;
use lvs_engine::api::op;
use lvs_model::api::{ServiceView, TableView};
use lvs_model::{Connection, Server, ServiceKey};
use serde_json::json;
use tool::{ExitError, LONG_REQUEST_TIMEOUT, Terminal};

use super::call_exit_error;
use super::command_line::ListingKind;
use super::listing::{self, ListingOptions};
use super::resolver::NameResolver;
use super::save::rules;

/// Prints `subject`.
pub(super) fn show(
    subject: ListingKind,
    layout: ListingOptions,
    t: &mut Terminal<'_>,
) -> Result<(), ExitError> {
    let names = if layout.is_numeric { NameResolver::numeric() } else { NameResolver::from_host_settings() };
    match subject {
        ListingKind::Connections => connections(layout, &names, t)?,
        ListingKind::LocalAddresses(only) => local_addresses(&services(only, layout, t)?, layout, t)?,
        ListingKind::Services(only) if layout.is_json => t.json(&services(only, layout, t)?)?,
        ListingKind::Services(only) => {
            let services = services(only, layout, t)?;
            t.print(if only.is_none() { listing::BANNER } else { "" });
            t.print(&listing::title(layout.columns));
            services.iter().for_each(|view| t.print(&listing::service(view, layout, &names)));
        }
        ListingKind::Rules => {
            for view in services(None, layout, t)? {
                let servers: Vec<Server> = view.servers.iter().map(|view| view.server).collect();
                t.print(&rules(&view.service, &servers, &names));
            }
        }
        ListingKind::Timeouts if layout.is_json => t.json(&table(None, t)?.timeouts)?,
        ListingKind::Timeouts => {
            let all = table(None, t)?.timeouts;
            t.print(&format!("Timeout (tcp tcpfin udp): {} {} {}\n", all.tcp, all.tcp_fin, all.udp));
        }
        ListingKind::Daemons => {
            let daemons: BTreeMap<_, _> = table(None, t)?.daemons.into_iter().collect();
            if layout.is_json {
                return Ok(t.json(&daemons)?);
            }
            daemons.iter().for_each(|(role, settings)| t.print(&listing::daemon(*role, settings)));
        }
    }
    Ok(())
}

fn table(only: Option<ServiceKey>, t: &Terminal<'_>) -> Result<TableView, ExitError> {
    crate::chunked_reply::request_chunked::<op::Table, _>(&t.root, &only, |table| &mut table.services)
        .map_err(|e| call_exit_error(&e))
}

fn services(
    only: Option<ServiceKey>,
    layout: ListingOptions,
    t: &Terminal<'_>,
) -> Result<Vec<ServiceView>, ExitError> {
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
fn walk(client: &mut ControlClient, mut each: impl FnMut(Vec<Connection>)) -> Result<(), ExitError> {
    let mut parse_result = Ok(());
    let take = |chunk| match serde_json::from_value(chunk) {
        Ok(chunk) => each(chunk),
        Err(e) => {
            parse_result = Err(format!("cannot parse the connection list from the node daemon: {e}").into());
        }
    };
    client
        .request_with::<op::Connections>(&(), LONG_REQUEST_TIMEOUT, take)
        .map_err(|e| call_exit_error(&e))?;
    parse_result
}

fn connections(layout: ListingOptions, names: &NameResolver, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let mut client = ControlClient::connect_read_only(&t.root).map_err(|e| call_exit_error(&e))?;
    if !layout.is_json {
        t.print(&listing::connections_title(layout.columns));
        let rows =
            |chunk: Vec<Connection>| chunk.iter().map(|c| listing::connection(c, names)).collect::<String>();
        return walk(&mut client, |chunk| t.print(&rows(chunk)));
    }
    let mut separator = "";
    t.print("[");
    walk(&mut client, |chunk| {
        let row = |c| format!("{}\n  {}", std::mem::replace(&mut separator, ","), json!(c));
        t.print(&chunk.iter().map(row).collect::<String>());
    })?;
    t.print("\n]\n");
    Ok(())
}

fn local_addresses(
    services: &[ServiceView],
    layout: ListingOptions,
    t: &mut Terminal<'_>,
) -> Result<(), ExitError> {
    let mut counts = BTreeMap::<(ServiceKey, IpAddr), u64>::new();
    if services.iter().any(|view| !view.service.local_addresses.is_empty()) {
        walk(&mut ControlClient::connect_read_only(&t.root).map_err(|e| call_exit_error(&e))?, |chunk| {
            for key in chunk.iter().filter_map(|c| Some((c.service, c.local?.ip()))) {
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
