//! Parses a command line into the action that it requests.

use lvs_model::api::{Change, Role};
use lvs_model::{
    Family, Forward, Persistence, Protocol, Scheduler, SchedulerFlags, Server, Service, ServiceKey, Timeouts,
    Tunnel, TunnelChecksum, sync,
};

use super::listing::{Columns, Layout};
use super::names::Names;
use super::options::{Options, timeout};
use super::words::{Command, Meaning, Topic, Words};

/// The action that a valid command line requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Order {
    /// Change the table.
    Change(Change),
    /// Print a listing.
    Show(Subject, Layout),
    /// Read more command lines from standard input.
    Restore,
    /// `-h`
    Help,
    /// `-v`
    Version,
}

/// What is listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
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

/// Why a command line is not executed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Complaint {
    /// The line does not start with a command. Exits with status 255.
    NoCommand,
    /// The line is invalid. Exits with status 2.
    Wrong(String),
    /// The line has an unknown option or requests something unavailable. The status is 255, but a restore continues.
    Refused(String),
}

impl From<String> for Complaint {
    fn from(text: String) -> Complaint {
        Complaint::Wrong(text)
    }
}

impl From<&str> for Complaint {
    fn from(text: &str) -> Complaint {
        Complaint::Wrong(text.to_owned())
    }
}

/// Parses the arguments that follow the program name.
pub fn read(line: &[&str], names: &Names) -> Result<Order, Complaint> {
    let mut words = Words::new(line);
    let Some(Ok(first)) = words.next() else { return Err(Complaint::NoCommand) };
    let Meaning::Command(command) = first.known.meaning else { return Err(Complaint::NoCommand) };
    let role = match (command, first.value) {
        (Command::Help, _) => return Ok(Order::Help),
        (Command::Version, _) => return Ok(Order::Version),
        (_, None | Some("master")) => Role::Master,
        (_, Some("backup")) => Role::Backup,
        (Command::StartDaemon, _) => return Err("illegal start-daemon parameter specified".into()),
        _ => return Err("illegal start_daemon specified".into()),
    };
    let mut options = Options::new();
    for word in words.by_ref() {
        options.take(word.map_err(Complaint::Refused)?, names)?;
    }
    let (timeouts, rest) = match (command, words.operands.as_slice()) {
        (Command::Set, [tcp, tcp_fin, udp, rest @ ..]) => {
            (Timeouts { tcp: timeout(tcp, 0)?, tcp_fin: timeout(tcp_fin, 0)?, udp: timeout(udp, 0)? }, rest)
        }
        (Command::Set, _) => return Err("--set option requires 3 timeout values".into()),
        (_, rest) => (Timeouts::default(), rest),
    };
    if let Some(operand) = rest.first() {
        return Err(format!("unexpected argument {operand}").into());
    }
    let flags = flags(options.flags, options.scheduler)?;
    options.check(command)?;
    if options.is_sctp {
        return Err(Complaint::Refused(
            "SCTP is not supported: services are TCP (-t), UDP (-u) or a mark (-f)".into(),
        ));
    }
    let show = |subject| Ok(Order::Show(subject, layout(&options)));
    Ok(Order::Change(match (command, options.key, options.server, options.local_address) {
        (Command::Restore, ..) => return Ok(Order::Restore),
        (Command::Save, ..) => return show(Subject::Rules),
        (Command::List, ..) => return show(subject(&options)?),
        (Command::ListLocalAddresses, key, ..) => return show(Subject::LocalAddresses(key)),
        (Command::Clear, ..) => Change::Clear,
        (Command::Zero, key, ..) => Change::Zero(key),
        (Command::Set, ..) => Change::SetTimeouts(timeouts),
        (Command::StartDaemon, ..) => Change::StartDaemon(role, daemon(&options)),
        (Command::StopDaemon, ..) => Change::StopDaemon(role),
        (Command::AddService, Some(key), ..) => Change::AddService(service(key, flags, &options)?),
        (Command::EditService, Some(key), ..) => Change::EditService(service(key, flags, &options)?),
        (Command::DeleteService, Some(key), ..) => Change::DeleteService(key),
        (Command::AddServer, Some(key), Some(at), _) => Change::AddServer(key, server(key, at, &options)?),
        (Command::EditServer, Some(key), Some(at), _) => Change::EditServer(key, server(key, at, &options)?),
        (Command::DeleteServer, Some(key), Some(at), _) => Change::DeleteServer(key, at),
        (Command::AddLocalAddress, Some(key), _, Some(ip)) => Change::AddLocalAddress(key, ip),
        (Command::DeleteLocalAddress, Some(key), _, Some(ip)) => Change::DeleteLocalAddress(key, ip),
        _ => return Err(Complaint::NoCommand),
    }))
}

fn flags(text: &str, scheduler: &str) -> Result<SchedulerFlags, String> {
    let mut flags = SchedulerFlags::default();
    for flag in text.split(',').filter(|flag| !flag.is_empty()) {
        match flag {
            "flag-1" | "sh-fallback" | "mh-fallback" => flags.fallback = true,
            "flag-2" | "sh-port" | "mh-port" => flags.port = true,
            "flag-3" => flags.third = true,
            _ => return Err(format!("invalid scheduler flag `{flag}'")),
        }
        if flag.split_once('-').is_some_and(|(whose, _)| whose != "flag" && whose != scheduler) {
            return Err(format!("incompatible scheduler flag `{flag}'"));
        }
    }
    Ok(flags)
}

fn service(key: ServiceKey, flags: SchedulerFlags, options: &Options<'_>) -> Result<Service, Complaint> {
    let one_packet = options.has(Topic::OnePacket);
    if let ServiceKey::Port { protocol, address } = key {
        if address.port() == 0 && options.persistence_s.is_none() {
            return Err("Zero port specified for non-persistent service".into());
        }
        if one_packet && protocol != Protocol::Udp {
            return Err("One-Packet Scheduling is only for UDP virtual services".into());
        }
    }
    if options.engine == "sip" {
        let text = "The persistence engine sip is not supported: clients are known by their address (-p, -M)";
        return Err(Complaint::Refused(text.into()));
    }
    let Some(scheduler) = Scheduler::named(options.scheduler).filter(|_| options.engine.is_empty()) else {
        return Err(Complaint::Refused("Scheduler or persistence engine not found".into()));
    };
    let mask = options.mask.unwrap_or(key.family().mask(128));
    let persistence = options.persistence_s.map(|timeout_s| Persistence { timeout_s, mask });
    Ok(Service { flags, persistence, one_packet, ..Service::new(key, scheduler) })
}

fn server(
    key: ServiceKey,
    mut address: std::net::SocketAddr,
    options: &Options<'_>,
) -> Result<Server, Complaint> {
    let is_tunnel = matches!(options.forward, Forward::Tunnel(_));
    if !options.forward.translates() && matches!(key, ServiceKey::Port { .. }) {
        address.set_port(key.port());
    }
    if !is_tunnel && Family::of(address.ip()) != key.family() {
        return Err("Different address family is allowed only for tunneling servers".into());
    }
    if !is_tunnel && options.given.range(Topic::TunnelType..=Topic::RemoteChecksum).next().is_some() {
        return Err("Tunnel options conflict with forward method".into());
    }
    options.check_tunnel()?;
    let checksum = match (options.has(Topic::Checksum), options.has(Topic::RemoteChecksum)) {
        (true, _) => TunnelChecksum::Outer,
        (_, true) => TunnelChecksum::Remote,
        _ => TunnelChecksum::None,
    };
    let forward = match options.tunnel {
        "gue" => Forward::Tunnel(Tunnel::Gue { port: options.tunnel_port, checksum }),
        "gre" => Forward::Tunnel(Tunnel::Gre { checksum: checksum == TunnelChecksum::Outer }),
        _ => options.forward,
    };
    Ok(Server { address, forward, weight: options.weight, upper: options.upper, lower: options.lower })
}

fn daemon(options: &Options<'_>) -> sync::Settings {
    let reach =
        sync::Reach::Group { interface: options.interface.into(), address: options.group, ttl: options.ttl };
    sync::Settings { id: options.sync_id, reach, bytes_max: options.bytes_max }
}

fn subject(options: &Options<'_>) -> Result<Subject, Complaint> {
    let is_setting = options.has_any(&[Topic::Timeout, Topic::Daemon]);
    let has_figures = options.has_any(&[Topic::Stats, Topic::Rate, Topic::Thresholds]);
    if (has_figures && (is_setting || options.has(Topic::Connection)))
        || (is_setting && options.has(Topic::PersistentConn))
    {
        return Err("options conflicts in the list command".into());
    }
    let all = [
        (Topic::Connection, Subject::Connections),
        (Topic::Timeout, Subject::Timeouts),
        (Topic::Daemon, Subject::Daemons),
    ];
    Ok(all
        .iter()
        .find(|(topic, _)| options.has(*topic))
        .map_or(Subject::Services(options.key), |found| found.1))
}

fn layout(options: &Options<'_>) -> Layout {
    let all = [
        (Topic::Stats, Columns::Stats),
        (Topic::Rate, Columns::Rates),
        (Topic::Thresholds, Columns::Thresholds),
        (Topic::PersistentConn, Columns::Templates),
        (Topic::TunnelInfo, Columns::Tunnels),
    ];
    Layout {
        columns: all.iter().find(|(topic, _)| options.has(*topic)).map_or(Columns::Usual, |found| found.1),
        is_numeric: options.has(Topic::Numeric),
        is_exact: options.has(Topic::Exact),
        is_unsorted: options.has(Topic::NoSort),
        is_json: options.has(Topic::Json),
    }
}
