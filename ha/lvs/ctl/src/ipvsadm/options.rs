//! The options of a command line: their values and their valid combinations.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use lvs_model::{Family, Forward, Protocol, ServiceKey, Tunnel, WEIGHT_MAX, sync};

use super::names::{Names, number};
use super::words::{Command, Meaning, Topic, Word};

/// The timeout for `-p` without a value.
const PERSISTENCE_S: u32 = 360;
/// 31 days.
const TIMEOUT_S_MAX: u32 = 31 * 86_400;
/// The maximum UDP payload over IPv4.
const DATAGRAM_BYTES_MAX: u16 = 65_507;

/// The options of a command line, with defaults for those not given.
#[derive(Debug)]
pub(super) struct Options<'a> {
    pub(super) given: BTreeSet<Topic>,
    pub(super) key: Option<ServiceKey>,
    pub(super) is_sctp: bool,
    pub(super) scheduler: &'a str,
    pub(super) flags: &'a str,
    pub(super) engine: &'a str,
    pub(super) persistence_s: Option<u32>,
    pub(super) mask: Option<IpAddr>,
    pub(super) server: Option<SocketAddr>,
    pub(super) forward: Forward,
    pub(super) tunnel: &'a str,
    pub(super) tunnel_port: u16,
    pub(super) weight: u32,
    pub(super) upper: u32,
    pub(super) lower: u32,
    pub(super) local_address: Option<IpAddr>,
    pub(super) interface: &'a str,
    pub(super) sync_id: u8,
    pub(super) group: SocketAddr,
    pub(super) ttl: u8,
    pub(super) bytes_max: u16,
}

/// The options that are valid with a command or a tunnel type.
struct Company(
    /// Required options.
    &'static [Topic],
    /// Allowed options.
    &'static [Topic],
    /// Mutually exclusive options.
    &'static [Topic],
);

fn company(command: Command) -> Company {
    use Topic::*;
    match command {
        Command::AddService | Command::EditService => {
            Company(&[Service], &[Scheduler, Persistent, Netmask, OnePacket, Engine, Flags], &[])
        }
        Command::DeleteService => Company(&[Service], &[], &[]),
        Command::List => Company(
            &[],
            &[Numeric, Stats, Rate, Thresholds, PersistentConn, NoSort, SyncId, Exact, TunnelInfo, Json],
            &[Connection, Service, Timeout, Daemon],
        ),
        Command::AddServer | Command::EditServer => Company(
            &[Service, Server],
            &[Forward, Weight, Upper, Lower, TunnelType, TunnelPort, NoChecksum, Checksum, RemoteChecksum],
            &[],
        ),
        Command::DeleteServer => Company(&[Service, Server], &[], &[]),
        Command::StartDaemon => Company(&[], &[Interface, SyncId, Group, Port, Ttl, Length], &[]),
        Command::StopDaemon => Company(&[], &[SyncId], &[]),
        Command::Save => Company(&[], &[Numeric], &[]),
        Command::Zero => Company(&[], &[Service], &[]),
        Command::AddLocalAddress | Command::DeleteLocalAddress => Company(&[Service, LocalAddress], &[], &[]),
        Command::ListLocalAddresses => Company(&[], &[Service, Numeric, Json], &[]),
        Command::Clear | Command::Set | Command::Restore | Command::Help | Command::Version => {
            Company(&[], &[], &[])
        }
    }
}

impl Company {
    fn check(&self, given: &BTreeSet<Topic>, whose: &str) -> Result<(), String> {
        let Company(needs, takes, one_of) = self;
        let mut first: Option<&str> = None;
        for topic in given.iter().chain(*needs).collect::<BTreeSet<_>>() {
            let name = topic.name();
            if !given.contains(topic) {
                return Err(format!("You need to supply the '{name}' option for the {whose}"));
            } else if one_of.contains(topic) {
                if let Some(first) = first.replace(name) {
                    return Err(format!(
                        "The option '{name}' conflicts with the '{first}' option in the {whose}"
                    ));
                }
            } else if !needs.contains(topic) && !takes.contains(topic) {
                return Err(format!("Illegal '{name}' option with the {whose}"));
            }
        }
        Ok(())
    }
}

/// Parses a timeout of at least `least` seconds.
pub(super) fn timeout(text: &str, least: u32) -> Result<u32, String> {
    number(text, least, TIMEOUT_S_MAX).ok_or_else(|| format!("invalid timeout value `{text}' specified"))
}

fn illegal(what: &str) -> String {
    format!("illegal {what} specified")
}

impl<'a> Options<'a> {
    pub(super) fn new() -> Options<'a> {
        Options {
            given: BTreeSet::new(),
            key: None,
            is_sctp: false,
            scheduler: "wlc",
            flags: "",
            engine: "",
            persistence_s: None,
            mask: None,
            server: None,
            forward: Forward::Route,
            tunnel: "ipip",
            tunnel_port: 0,
            weight: 1,
            upper: 0,
            lower: 0,
            local_address: None,
            interface: "eth0",
            sync_id: 0,
            group: sync::GROUP,
            ttl: 1,
            bytes_max: 0,
        }
    }

    pub(super) fn has(&self, topic: Topic) -> bool {
        self.given.contains(&topic)
    }

    pub(super) fn has_any(&self, topics: &[Topic]) -> bool {
        topics.iter().any(|topic| self.has(*topic))
    }

    /// Applies the next option. Its meaning may depend on a service given earlier on the line.
    pub(super) fn take(&mut self, word: Word<'a>, names: &Names) -> Result<(), String> {
        match (word.known.meaning, &mut self.key) {
            (Meaning::Command(_), _) => Err(format!("invalid option `{}'", word.typed)),
            (Meaning::Sort, _) => Ok(()),
            (Meaning::Ipv6, Some(ServiceKey::Mark { family, .. })) => {
                (*family, self.mask) = (Family::Inet6, None);
                Ok(())
            }
            (Meaning::Ipv6, _) => Err("-6 used before -f\n".into()),
            (Meaning::Topic(topic), _) if self.given.insert(topic) => self.value(topic, word, names),
            (Meaning::Topic(topic), _) => Err(format!("multiple '{}' options specified", topic.name())),
        }
    }

    fn value(&mut self, topic: Topic, word: Word<'a>, names: &Names) -> Result<(), String> {
        let text = word.value.unwrap_or_default();
        let count = |what| number(text, 0, WEIGHT_MAX).ok_or_else(|| illegal(what));
        let short = |what, most| number(text, 1, most).ok_or_else(|| illegal(what));
        match topic {
            Topic::Service => self.service(word.known.name, text, names)?,
            Topic::Scheduler if !text.is_empty() => self.scheduler = text,
            Topic::Persistent => {
                self.persistence_s = Some(word.value.map_or(Ok(PERSISTENCE_S), |t| timeout(t, 1))?);
            }
            Topic::Netmask if self.key.is_some_and(|key| key.family() == Family::Inet6) => {
                self.mask =
                    Some(Family::Inet6.mask(number(text, 1, 128).ok_or_else(|| illegal("ipv6 netmask"))?));
            }
            Topic::Netmask => {
                let mask = names.address(text, Family::Inet);
                self.mask = Some(mask.ok_or_else(|| illegal("virtual server persistent mask"))?);
            }
            Topic::Server => {
                let found = names.endpoint(text, self.key.as_ref().map_or(Protocol::Tcp, super::protocol));
                let (ip, port) = found.ok_or_else(|| illegal("real server address[:port]"))?;
                self.server = Some(SocketAddr::new(ip, port.or(self.key.map(|key| key.port())).unwrap_or(0)));
            }
            Topic::Forward => {
                self.forward = match word.known.name {
                    "masquerading" => Forward::Nat,
                    "ipip" => Forward::Tunnel(Tunnel::Ipip),
                    "fullnat" => Forward::FullNat,
                    _ => Forward::Route,
                };
            }
            Topic::Weight => self.weight = count("weight")?,
            Topic::Upper => self.upper = count("u_threshold")?,
            Topic::Lower => self.lower = count("l_threshold")?,
            Topic::Interface if !text.is_empty() => self.interface = text,
            Topic::SyncId => self.sync_id = number(text, 0, u8::MAX).ok_or_else(|| illegal("syncid"))?,
            Topic::Engine => self.engine = text,
            Topic::Flags => self.flags = text,
            Topic::Group => {
                let version = if text.contains(':') { 6 } else { 4 };
                let group = text.parse().ok().filter(IpAddr::is_multicast);
                self.group.set_ip(group.ok_or_else(|| format!("invalid IPv{version} mcast-group `{text}'"))?);
            }
            Topic::Port => self.group.set_port(short("mcast-port", u16::MAX)?),
            Topic::Ttl => self.ttl = number(text, 1, u8::MAX).ok_or_else(|| illegal("mcast-ttl"))?,
            Topic::Length => self.bytes_max = short("sync-maxlen", DATAGRAM_BYTES_MAX)?,
            Topic::TunnelType if ["ipip", "gue", "gre"].contains(&text) => self.tunnel = text,
            Topic::TunnelType => return Err(illegal("tunnel type")),
            Topic::TunnelPort => self.tunnel_port = short("tunnel port", u16::MAX)?,
            Topic::LocalAddress => {
                let found = names.endpoint(text, Protocol::Tcp).filter(|(_, port)| port.is_none());
                self.local_address = Some(found.ok_or_else(|| illegal("local address"))?.0);
            }
            // An empty value selects the default, as in ipvsadm.
            Topic::Scheduler | Topic::Interface => {}
            // These have no value. `order` reads them from `given`.
            Topic::Numeric
            | Topic::Connection
            | Topic::Timeout
            | Topic::Daemon
            | Topic::Stats
            | Topic::Rate
            | Topic::Thresholds
            | Topic::PersistentConn
            | Topic::NoSort
            | Topic::Exact
            | Topic::OnePacket
            | Topic::TunnelInfo
            | Topic::NoChecksum
            | Topic::Checksum
            | Topic::RemoteChecksum
            | Topic::Json => {}
        }
        Ok(())
    }

    fn service(&mut self, option: &str, text: &str, names: &Names) -> Result<(), String> {
        if option == "fwmark-service" {
            let mark = number(text, 1, u32::MAX)
                .ok_or_else(|| format!("invalid fwmark value `{text}' specified"))?;
            self.key = Some(ServiceKey::Mark { mark, family: Family::Inet });
            return Ok(());
        }
        self.is_sctp = option == "sctp-service";
        let protocol = if option == "udp-service" { Protocol::Udp } else { Protocol::Tcp };
        let (ip, port) =
            names.endpoint(text, protocol).ok_or_else(|| illegal("virtual server address[:port]"))?;
        self.key = Some(ServiceKey::Port { protocol, address: SocketAddr::new(ip, port.unwrap_or(0)) });
        self.mask = self.mask.filter(|_| ip.is_ipv4());
        Ok(())
    }

    /// Checks that the options are valid with `command`.
    pub(super) fn check(&self, command: Command) -> Result<(), String> {
        company(command).check(&self.given, &format!("'{}' command", command.name()))
    }

    /// Checks that the tunnel options are valid with the tunnel type.
    pub(super) fn check_tunnel(&self) -> Result<(), String> {
        use Topic::{Checksum, NoChecksum, RemoteChecksum, TunnelPort};
        let company = match self.tunnel {
            "gue" => Company(&[TunnelPort], &[], &[NoChecksum, Checksum, RemoteChecksum]),
            "gre" => Company(&[], &[], &[NoChecksum, Checksum]),
            _ => Company(&[], &[], &[]),
        };
        let given = self.given.range(TunnelPort..=RemoteChecksum).copied().collect();
        company.check(&given, &format!("'{}' tunnel type", self.tunnel))
    }
}
