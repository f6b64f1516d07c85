//! Fetches listings from the daemon and prints them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use lvs_core::model::api::{ServiceView, TableView};
use lvs_core::model::{Connection, Server, ServiceKey};
use lvs_engine::api::op;
use runtime::control::ControlClient;
use serde_json::json;
use tool::{ExitError, LONG_REQUEST_TIMEOUT, Terminal};

use super::call_exit_error;
use super::command_line::ListingKind;
use super::listing::{self, ListingOptions};
use super::resolver::NameResolver;
use super::save::rules;

/// Prints the listing that `kind` selects.
pub(super) fn show(
    kind: ListingKind,
    listing_options: ListingOptions,
    t: &mut Terminal<'_>,
) -> Result<(), ExitError> {
    let names =
        if listing_options.is_numeric { NameResolver::numeric() } else { NameResolver::from_host_settings() };

    match kind {
        ListingKind::Connections => print_connections(listing_options, &names, t)?,
        ListingKind::LocalAddresses(only) => {
            print_local_addresses(&fetch_services(only, listing_options, t)?, listing_options, t)?;
        }
        ListingKind::Services(only) if listing_options.is_json => {
            t.json(&fetch_services(only, listing_options, t)?)?;
        }
        ListingKind::Services(only) => {
            let services = fetch_services(only, listing_options, t)?;
            t.print(if only.is_none() { listing::BANNER } else { "" });
            t.print(&listing::title(listing_options.columns));

            for view in services.iter() {
                t.print(&listing::service(view, listing_options, &names));
            }
        }
        ListingKind::Rules => {
            for view in fetch_services(None, listing_options, t)? {
                let servers: Vec<Server> = view.servers.iter().map(|view| view.server).collect();
                t.print(&rules(&view.service, &servers, &names));
            }
        }
        ListingKind::Timeouts if listing_options.is_json => t.json(&fetch_table(None, t)?.timeouts)?,
        ListingKind::Timeouts => {
            let timeouts = fetch_table(None, t)?.timeouts;
            t.print(&format!(
                "Timeout (tcp tcpfin udp): {} {} {}\n",
                timeouts.tcp, timeouts.tcp_fin, timeouts.udp
            ));
        }
        ListingKind::Daemons => {
            let daemons: BTreeMap<_, _> = fetch_table(None, t)?.daemons.into_iter().collect();
            if listing_options.is_json {
                return Ok(t.json(&daemons)?);
            }

            for (role, settings) in daemons.iter() {
                t.print(&listing::daemon(*role, settings));
            }
        }
    }

    Ok(())
}

fn fetch_table(only: Option<ServiceKey>, t: &Terminal<'_>) -> Result<TableView, ExitError> {
    crate::chunked_reply::request_chunked::<op::Table, _>(&t.root, &only, |table| &mut table.services)
        .map_err(|e| call_exit_error(&e))
}

fn fetch_services(
    only: Option<ServiceKey>,
    listing_options: ListingOptions,
    t: &Terminal<'_>,
) -> Result<Vec<ServiceView>, ExitError> {
    let mut services = fetch_table(only, t)?.services;
    services.retain(|view| only.is_none_or(|key| view.service.key == key));

    if only.is_some() && services.is_empty() {
        return Err("No such service".into());
    }

    if !listing_options.is_unsorted {
        listing::sort(&mut services);
    }
    Ok(services)
}

/// Passes each chunk of connections to `on_chunk` as it arrives, because there may be millions.
fn for_each_connection_chunk(
    client: &mut ControlClient,
    mut on_chunk: impl FnMut(Vec<Connection>),
) -> Result<(), ExitError> {
    let mut parse_result = Ok(());
    let take = |chunk| match serde_json::from_value(chunk) {
        Ok(chunk) => on_chunk(chunk),
        Err(e) => {
            parse_result = Err(format!("cannot parse the connection list from the node daemon: {e}").into());
        }
    };

    client
        .request_with::<op::Connections>(&(), LONG_REQUEST_TIMEOUT, take)
        .map_err(|e| call_exit_error(&e))?;
    parse_result
}

fn print_connections(
    listing_options: ListingOptions,
    names: &NameResolver,
    t: &mut Terminal<'_>,
) -> Result<(), ExitError> {
    let mut client = ControlClient::connect_read_only(&t.root).map_err(|e| call_exit_error(&e))?;
    if !listing_options.is_json {
        t.print(&listing::connections_title(listing_options.columns));
        let rows =
            |chunk: Vec<Connection>| chunk.iter().map(|c| listing::connection(c, names)).collect::<String>();
        return for_each_connection_chunk(&mut client, |chunk| t.print(&rows(chunk)));
    }

    let mut separator = "";
    t.print("[");
    for_each_connection_chunk(&mut client, |chunk| {
        let row = |c| format!("{}\n  {}", std::mem::replace(&mut separator, ","), json!(c));
        t.print(&chunk.iter().map(row).collect::<String>());
    })?;

    t.print("\n]\n");
    Ok(())
}

fn print_local_addresses(
    services: &[ServiceView],
    listing_options: ListingOptions,
    t: &mut Terminal<'_>,
) -> Result<(), ExitError> {
    let mut counts = BTreeMap::<(ServiceKey, IpAddr), u64>::new();
    if services.iter().any(|view| !view.service.local_addresses.is_empty()) {
        for_each_connection_chunk(
            &mut ControlClient::connect_read_only(&t.root).map_err(|e| call_exit_error(&e))?,
            |chunk| {
                for key in chunk.iter().filter_map(|c| Some((c.service, c.local?.ip()))) {
                    *counts.entry(key).or_default() += 1;
                }
            },
        )?;
    }

    let mut json_rows = Vec::new();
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
            json_rows.push(json!({ "service": service.key, "address": ip, "connections": count }));
        }
    }

    if listing_options.is_json {
        return Ok(t.json(&json_rows)?);
    }

    t.print(&text);
    Ok(())
}
