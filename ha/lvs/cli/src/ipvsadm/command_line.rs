//! Parses a command line into the action that it requests.

use lvs_core::model::api::{SyncDaemonRole, TableChange};
use lvs_core::model::{
    Family, ForwardMethod, Persistence, Protocol, Scheduler, SchedulerFlags, Server, Service, ServiceKey,
    Timeouts, Tunnel, TunnelChecksum, sync,
};

use super::error::CommandLineError;
use super::listing::{Columns, ListingOptions};
use super::options::{IpvsadmOptions, timeout};
use super::resolver::NameResolver;
use super::tokenizer::{ArgTokenizer, IpvsadmCommand, OptionKind, TokenKind};

/// The action that a valid command line requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IpvsadmAction {
    /// Change the table.
    Change(TableChange),
    /// Print a listing.
    Show(ListingKind, ListingOptions),
    /// Read more command lines from standard input.
    Restore,
    /// `-h`
    Help,
    /// `-v`
    Version,
}

/// What is listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListingKind {
    /// All services, or one.
    Services(Option<ServiceKey>),
    /// The command lines that recreate the table.
    Rules,
    /// Connections and templates.
    Connections,
    /// `--timeout`
    Timeouts,
    /// `--daemon`
    Daemons,
    /// The local addresses of all services, or of one.
    LocalAddresses(Option<ServiceKey>),
}

/// Parses the arguments that follow the program name.
pub fn read(line: &[&str], names: &NameResolver) -> Result<IpvsadmAction, CommandLineError> {
    let mut tokens = ArgTokenizer::new(line);
    let Some(Ok(first)) = tokens.next() else { return Err(CommandLineError::NoCommand) };
    let TokenKind::Command(command) = first.spec.meaning else { return Err(CommandLineError::NoCommand) };
    let role = match (command, first.value) {
        (IpvsadmCommand::Help, _) => return Ok(IpvsadmAction::Help),
        (IpvsadmCommand::Version, _) => return Ok(IpvsadmAction::Version),
        (_, None | Some("master")) => SyncDaemonRole::Master,
        (_, Some("backup")) => SyncDaemonRole::Backup,
        (IpvsadmCommand::StartDaemon, _) => return Err("illegal start-daemon parameter specified".into()),
        _ => return Err("illegal start_daemon specified".into()),
    };

    let mut options = IpvsadmOptions::new();
    for token in tokens.by_ref() {
        options.apply(token?, names)?;
    }

    let (timeouts, rest) = match (command, tokens.operands.as_slice()) {
        (IpvsadmCommand::Set, [tcp, tcp_fin, udp, rest @ ..]) => {
            (Timeouts { tcp: timeout(tcp, 0)?, tcp_fin: timeout(tcp_fin, 0)?, udp: timeout(udp, 0)? }, rest)
        }
        (IpvsadmCommand::Set, _) => return Err("--set option requires 3 timeout values".into()),
        (_, rest) => (Timeouts::default(), rest),
    };
    if let Some(operand) = rest.first() {
        return Err(format!("unexpected argument {operand}").into());
    }

    let flags = flags(options.flags, options.scheduler)?;
    options.check(command)?;

    if options.is_sctp {
        return Err(CommandLineError::Refused(
            "SCTP is not supported: use a TCP (-t), UDP (-u) or firewall mark (-f) service".into(),
        ));
    }

    let show = |kind| Ok(IpvsadmAction::Show(kind, listing_options(&options)));
    Ok(IpvsadmAction::Change(match (command, options.key, options.server, options.local_address) {
        (IpvsadmCommand::Restore, ..) => return Ok(IpvsadmAction::Restore),
        (IpvsadmCommand::Save, ..) => return show(ListingKind::Rules),
        (IpvsadmCommand::List, ..) => return show(listing_kind(&options)?),
        (IpvsadmCommand::ListLocalAddresses, key, ..) => return show(ListingKind::LocalAddresses(key)),
        (IpvsadmCommand::Clear, ..) => TableChange::Clear,
        (IpvsadmCommand::Zero, key, ..) => TableChange::Zero(key),
        (IpvsadmCommand::Set, ..) => TableChange::SetTimeouts(timeouts),
        (IpvsadmCommand::StartDaemon, ..) => TableChange::StartDaemon(role, sync_settings(&options)),
        (IpvsadmCommand::StopDaemon, ..) => TableChange::StopDaemon(role),
        (IpvsadmCommand::AddService, Some(key), ..) => {
            TableChange::AddService(service(key, flags, &options)?)
        }
        (IpvsadmCommand::EditService, Some(key), ..) => {
            TableChange::EditService(service(key, flags, &options)?)
        }
        (IpvsadmCommand::DeleteService, Some(key), ..) => TableChange::DeleteService(key),
        (IpvsadmCommand::AddServer, Some(key), Some(address), _) => {
            TableChange::AddServer(key, server(key, address, &options)?)
        }
        (IpvsadmCommand::EditServer, Some(key), Some(address), _) => {
            TableChange::EditServer(key, server(key, address, &options)?)
        }
        (IpvsadmCommand::DeleteServer, Some(key), Some(address), _) => {
            TableChange::DeleteServer(key, address)
        }
        (IpvsadmCommand::AddLocalAddress, Some(key), _, Some(ip)) => TableChange::AddLocalAddress(key, ip),
        (IpvsadmCommand::DeleteLocalAddress, Some(key), _, Some(ip)) => {
            TableChange::DeleteLocalAddress(key, ip)
        }
        _ => return Err(CommandLineError::NoCommand),
    }))
}

fn flags(text: &str, scheduler: &str) -> Result<SchedulerFlags, CommandLineError> {
    let mut flags = SchedulerFlags::default();
    for flag in text.split(',').filter(|flag| !flag.is_empty()) {
        match flag {
            "flag-1" | "sh-fallback" | "mh-fallback" => flags.fallback = true,
            "flag-2" | "sh-port" | "mh-port" => flags.port = true,
            "flag-3" => flags.third = true,
            _ => return Err(format!("invalid scheduler flag `{flag}'").into()),
        }
        if flag.split_once('-').is_some_and(|(prefix, _)| prefix != "flag" && prefix != scheduler) {
            return Err(format!("incompatible scheduler flag `{flag}'").into());
        }
    }

    Ok(flags)
}

fn service(
    key: ServiceKey,
    flags: SchedulerFlags,
    options: &IpvsadmOptions<'_>,
) -> Result<Service, CommandLineError> {
    let one_packet = options.has(OptionKind::OnePacket);
    if let ServiceKey::Port { protocol, address } = key {
        if address.port() == 0 && options.persistence_s.is_none() {
            return Err("Zero port specified for non-persistent service".into());
        }
        if one_packet && protocol != Protocol::Udp {
            return Err("One-Packet Scheduling is only for UDP virtual services".into());
        }
    }

    if options.engine == "sip" {
        let text =
            "The sip persistence engine is not supported: persistence is by client address only (-p, -M)";
        return Err(CommandLineError::Refused(text.into()));
    }

    let Some(scheduler) = Scheduler::from_name(options.scheduler).filter(|_| options.engine.is_empty())
    else {
        return Err(CommandLineError::Refused("Scheduler or persistence engine not found".into()));
    };

    let mask = options.mask.unwrap_or(key.family().mask(128));
    let persistence = options.persistence_s.map(|timeout_s| Persistence { timeout_s, mask });
    Ok(Service { flags, persistence, one_packet, ..Service::new(key, scheduler) })
}

fn server(
    key: ServiceKey,
    mut address: std::net::SocketAddr,
    options: &IpvsadmOptions<'_>,
) -> Result<Server, CommandLineError> {
    let is_tunnel = matches!(options.forward, ForwardMethod::Tunnel(_));
    if !options.forward.translates() && matches!(key, ServiceKey::Port { .. }) {
        address.set_port(key.port());
    }

    if !is_tunnel && Family::of(address.ip()) != key.family() {
        return Err("Different address family is allowed only for tunneling servers".into());
    }

    if !is_tunnel
        && options.specified.range(OptionKind::TunnelType..=OptionKind::RemoteChecksum).next().is_some()
    {
        return Err("Tunnel options conflict with forward method".into());
    }

    options.check_tunnel()?;
    let checksum = match (options.has(OptionKind::Checksum), options.has(OptionKind::RemoteChecksum)) {
        (true, _) => TunnelChecksum::Outer,
        (_, true) => TunnelChecksum::Remote,
        _ => TunnelChecksum::None,
    };

    let forward = match options.tunnel {
        "gue" => ForwardMethod::Tunnel(Tunnel::Gue { port: options.tunnel_port, checksum }),
        "gre" => ForwardMethod::Tunnel(Tunnel::Gre { checksum: checksum == TunnelChecksum::Outer }),
        _ => options.forward,
    };

    Ok(Server { address, forward, weight: options.weight, upper: options.upper, lower: options.lower })
}

fn sync_settings(options: &IpvsadmOptions<'_>) -> sync::SyncSettings {
    let transport = sync::SyncTransport::Group {
        interface: options.interface.into(),
        address: options.group,
        ttl: options.ttl,
    };
    sync::SyncSettings { id: options.sync_id, transport, bytes_max: options.bytes_max }
}

fn listing_kind(options: &IpvsadmOptions<'_>) -> Result<ListingKind, CommandLineError> {
    let is_setting = options.has_any(&[OptionKind::Timeout, OptionKind::Daemon]);
    let has_stats = options.has_any(&[OptionKind::Stats, OptionKind::Rate, OptionKind::Thresholds]);
    if (has_stats && (is_setting || options.has(OptionKind::Connection)))
        || (is_setting && options.has(OptionKind::PersistentConn))
    {
        return Err("options conflicts in the list command".into());
    }

    let all = [
        (OptionKind::Connection, ListingKind::Connections),
        (OptionKind::Timeout, ListingKind::Timeouts),
        (OptionKind::Daemon, ListingKind::Daemons),
    ];

    Ok(all
        .iter()
        .find(|(kind, _)| options.has(*kind))
        .map_or(ListingKind::Services(options.key), |found| found.1))
}

fn listing_options(options: &IpvsadmOptions<'_>) -> ListingOptions {
    let all = [
        (OptionKind::Stats, Columns::Stats),
        (OptionKind::Rate, Columns::Rates),
        (OptionKind::Thresholds, Columns::Thresholds),
        (OptionKind::PersistentConn, Columns::Templates),
        (OptionKind::TunnelInfo, Columns::Tunnels),
    ];
    ListingOptions {
        columns: all.iter().find(|(kind, _)| options.has(*kind)).map_or(Columns::Standard, |found| found.1),
        is_numeric: options.has(OptionKind::Numeric),
        is_exact: options.has(OptionKind::Exact),
        is_unsorted: options.has(OptionKind::NoSort),
        is_json: options.has(OptionKind::Json),
    }
}
