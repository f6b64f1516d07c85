//! The options of a command line: their values and their valid combinations.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use lvs_core::model::{Family, ForwardMethod, Protocol, ServiceKey, Tunnel, WEIGHT_MAX, sync};

use super::error::CommandLineError;
use super::resolver::{NameResolver, number};
use super::tokenizer::{ArgToken, IpvsadmCommand, OptionKind, TokenKind};

/// The timeout for `-p` without a value.
const DEFAULT_PERSISTENCE_S: u32 = 360;
/// The longest timeout: 31 days.
const TIMEOUT_S_MAX: u32 = 31 * 86_400;
/// The maximum UDP payload over IPv4.
const DATAGRAM_BYTES_MAX: u16 = 65_507;

/// The options of a command line, with defaults for those not given.
#[derive(Debug)]
pub(super) struct IpvsadmOptions<'a> {
    pub(super) specified: BTreeSet<OptionKind>,
    pub(super) key: Option<ServiceKey>,
    pub(super) is_sctp: bool,
    pub(super) scheduler: &'a str,
    pub(super) flags: &'a str,
    pub(super) engine: &'a str,
    pub(super) persistence_s: Option<u32>,
    pub(super) mask: Option<IpAddr>,
    pub(super) server: Option<SocketAddr>,
    pub(super) forward: ForwardMethod,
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
struct AllowedOptions(
    /// Required options.
    &'static [OptionKind],
    /// Options that may be omitted.
    &'static [OptionKind],
    /// Mutually exclusive options.
    &'static [OptionKind],
);

fn allowed_options(command: IpvsadmCommand) -> AllowedOptions {
    use OptionKind::*;
    match command {
        IpvsadmCommand::AddService | IpvsadmCommand::EditService => {
            AllowedOptions(&[Service], &[Scheduler, Persistent, Netmask, OnePacket, Engine, Flags], &[])
        }
        IpvsadmCommand::DeleteService => AllowedOptions(&[Service], &[], &[]),
        IpvsadmCommand::List => AllowedOptions(
            &[],
            &[Numeric, Stats, Rate, Thresholds, PersistentConn, NoSort, SyncId, Exact, TunnelInfo, Json],
            &[Connection, Service, Timeout, Daemon],
        ),
        IpvsadmCommand::AddServer | IpvsadmCommand::EditServer => AllowedOptions(
            &[Service, Server],
            &[Forward, Weight, Upper, Lower, TunnelType, TunnelPort, NoChecksum, Checksum, RemoteChecksum],
            &[],
        ),
        IpvsadmCommand::DeleteServer => AllowedOptions(&[Service, Server], &[], &[]),
        IpvsadmCommand::StartDaemon => {
            AllowedOptions(&[], &[Interface, SyncId, Group, Port, Ttl, Length], &[])
        }
        IpvsadmCommand::StopDaemon => AllowedOptions(&[], &[SyncId], &[]),
        IpvsadmCommand::Save => AllowedOptions(&[], &[Numeric], &[]),
        IpvsadmCommand::Zero => AllowedOptions(&[], &[Service], &[]),
        IpvsadmCommand::AddLocalAddress | IpvsadmCommand::DeleteLocalAddress => {
            AllowedOptions(&[Service, LocalAddress], &[], &[])
        }
        IpvsadmCommand::ListLocalAddresses => AllowedOptions(&[], &[Service, Numeric, Json], &[]),
        IpvsadmCommand::Clear
        | IpvsadmCommand::Set
        | IpvsadmCommand::Restore
        | IpvsadmCommand::Help
        | IpvsadmCommand::Version => AllowedOptions(&[], &[], &[]),
    }
}

impl AllowedOptions {
    fn check(&self, given: &BTreeSet<OptionKind>, context: &str) -> Result<(), CommandLineError> {
        let AllowedOptions(required, optional, exclusive) = self;
        let mut first: Option<&str> = None;

        for kind in given.iter().chain(*required).collect::<BTreeSet<_>>() {
            let name = kind.name();
            if !given.contains(kind) {
                return Err(format!("You need to supply the '{name}' option for the {context}").into());
            } else if exclusive.contains(kind) {
                if let Some(first) = first.replace(name) {
                    return Err(format!(
                        "The option '{name}' conflicts with the '{first}' option in the {context}"
                    )
                    .into());
                }
            } else if !required.contains(kind) && !optional.contains(kind) {
                return Err(format!("Illegal '{name}' option with the {context}").into());
            }
        }

        Ok(())
    }
}

/// Parses a timeout of at least `min` seconds.
pub(super) fn timeout(text: &str, min: u32) -> Result<u32, CommandLineError> {
    number(text, min, TIMEOUT_S_MAX).ok_or_else(|| format!("invalid timeout value `{text}' specified").into())
}

fn illegal(name: &str) -> CommandLineError {
    format!("illegal {name} specified").into()
}

impl<'a> IpvsadmOptions<'a> {
    pub(super) fn new() -> IpvsadmOptions<'a> {
        IpvsadmOptions {
            specified: BTreeSet::new(),
            key: None,
            is_sctp: false,
            scheduler: "wlc",
            flags: "",
            engine: "",
            persistence_s: None,
            mask: None,
            server: None,
            forward: ForwardMethod::Route,
            tunnel: "ipip",
            tunnel_port: 0,
            weight: 1,
            upper: 0,
            lower: 0,
            local_address: None,
            interface: "eth0",
            sync_id: 0,
            group: sync::IPVS_SYNC_GROUP,
            ttl: 1,
            bytes_max: 0,
        }
    }

    pub(super) fn has(&self, kind: OptionKind) -> bool {
        self.specified.contains(&kind)
    }

    pub(super) fn has_any(&self, kinds: &[OptionKind]) -> bool {
        kinds.iter().any(|kind| self.has(*kind))
    }

    /// Applies the next option. Its meaning may depend on a service given earlier on the line.
    pub(super) fn apply(
        &mut self,
        token: ArgToken<'a>,
        names: &NameResolver,
    ) -> Result<(), CommandLineError> {
        match (token.spec.meaning, &mut self.key) {
            (TokenKind::Command(_), _) => Err(format!("invalid option `{}'", token.last_arg).into()),
            (TokenKind::Sort, _) => Ok(()),
            (TokenKind::Ipv6, Some(ServiceKey::Mark { family, .. })) => {
                *family = Family::Inet6;
                self.mask = None;
                Ok(())
            }
            (TokenKind::Ipv6, _) => Err("-6 used before -f\n".into()),
            (TokenKind::NamedOption(kind), _) if self.specified.insert(kind) => {
                self.apply_value(kind, token, names)
            }
            (TokenKind::NamedOption(kind), _) => {
                Err(format!("multiple '{}' options specified", kind.name()).into())
            }
        }
    }

    fn apply_value(
        &mut self,
        kind: OptionKind,
        token: ArgToken<'a>,
        names: &NameResolver,
    ) -> Result<(), CommandLineError> {
        let text = token.value.unwrap_or_default();
        let count = |name| number(text, 0, WEIGHT_MAX).ok_or_else(|| illegal(name));
        let parse_u16 = |name, max| number(text, 1, max).ok_or_else(|| illegal(name));

        match kind {
            OptionKind::Service => self.apply_service(token.spec.name, text, names)?,
            OptionKind::Scheduler if !text.is_empty() => self.scheduler = text,
            OptionKind::Persistent => {
                self.persistence_s = Some(token.value.map_or(Ok(DEFAULT_PERSISTENCE_S), |t| timeout(t, 1))?);
            }
            OptionKind::Netmask if self.key.is_some_and(|key| key.family() == Family::Inet6) => {
                self.mask =
                    Some(Family::Inet6.mask(number(text, 1, 128).ok_or_else(|| illegal("ipv6 netmask"))?));
            }
            OptionKind::Netmask => {
                let mask = names.address(text, Family::Inet);
                self.mask = Some(mask.ok_or_else(|| illegal("virtual server persistent mask"))?);
            }
            OptionKind::Server => {
                let found = names.endpoint(text, self.key.as_ref().map_or(Protocol::Tcp, super::protocol));
                let (ip, port) = found.ok_or_else(|| illegal("real server address[:port]"))?;
                self.server = Some(SocketAddr::new(ip, port.or(self.key.map(|key| key.port())).unwrap_or(0)));
            }
            OptionKind::Forward => {
                self.forward = match token.spec.name {
                    "masquerading" => ForwardMethod::Nat,
                    "ipip" => ForwardMethod::Tunnel(Tunnel::Ipip),
                    "fullnat" => ForwardMethod::FullNat,
                    _ => ForwardMethod::Route,
                };
            }
            OptionKind::Weight => self.weight = count("weight")?,
            OptionKind::Upper => self.upper = count("u_threshold")?,
            OptionKind::Lower => self.lower = count("l_threshold")?,
            OptionKind::Interface if !text.is_empty() => self.interface = text,
            OptionKind::SyncId => self.sync_id = number(text, 0, u8::MAX).ok_or_else(|| illegal("syncid"))?,
            OptionKind::Engine => self.engine = text,
            OptionKind::Flags => self.flags = text,
            OptionKind::Group => {
                let version = if text.contains(':') { 6 } else { 4 };
                let group = text.parse().ok().filter(IpAddr::is_multicast);
                self.group.set_ip(group.ok_or_else(|| format!("invalid IPv{version} mcast-group `{text}'"))?);
            }
            OptionKind::Port => self.group.set_port(parse_u16("mcast-port", u16::MAX)?),
            OptionKind::Ttl => self.ttl = number(text, 1, u8::MAX).ok_or_else(|| illegal("mcast-ttl"))?,
            OptionKind::Length => self.bytes_max = parse_u16("sync-maxlen", DATAGRAM_BYTES_MAX)?,
            OptionKind::TunnelType if ["ipip", "gue", "gre"].contains(&text) => self.tunnel = text,
            OptionKind::TunnelType => return Err(illegal("tunnel type")),
            OptionKind::TunnelPort => self.tunnel_port = parse_u16("tunnel port", u16::MAX)?,
            OptionKind::LocalAddress => {
                let found = names.endpoint(text, Protocol::Tcp).filter(|(_, port)| port.is_none());
                self.local_address = Some(found.ok_or_else(|| illegal("local address"))?.0);
            }
            // An empty value selects the default, as in ipvsadm.
            OptionKind::Scheduler | OptionKind::Interface => {}
            // These options take no value. `command_line::read` looks them up in `specified`.
            OptionKind::Numeric
            | OptionKind::Connection
            | OptionKind::Timeout
            | OptionKind::Daemon
            | OptionKind::Stats
            | OptionKind::Rate
            | OptionKind::Thresholds
            | OptionKind::PersistentConn
            | OptionKind::NoSort
            | OptionKind::Exact
            | OptionKind::OnePacket
            | OptionKind::TunnelInfo
            | OptionKind::NoChecksum
            | OptionKind::Checksum
            | OptionKind::RemoteChecksum
            | OptionKind::Json => {}
        }

        Ok(())
    }

    fn apply_service(
        &mut self,
        option: &str,
        text: &str,
        names: &NameResolver,
    ) -> Result<(), CommandLineError> {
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
    pub(super) fn check(&self, command: IpvsadmCommand) -> Result<(), CommandLineError> {
        allowed_options(command).check(&self.specified, &format!("'{}' command", command.name()))
    }

    /// Checks that the tunnel options are valid with the tunnel type.
    pub(super) fn check_tunnel(&self) -> Result<(), CommandLineError> {
        use OptionKind::{Checksum, NoChecksum, RemoteChecksum, TunnelPort};

        let allowed_options = match self.tunnel {
            "gue" => AllowedOptions(&[TunnelPort], &[], &[NoChecksum, Checksum, RemoteChecksum]),
            "gre" => AllowedOptions(&[], &[], &[NoChecksum, Checksum]),
            _ => AllowedOptions(&[], &[], &[]),
        };

        let given = self.specified.range(TunnelPort..=RemoteChecksum).copied().collect();
        allowed_options.check(&given, &format!("'{}' tunnel type", self.tunnel))
    }
}
