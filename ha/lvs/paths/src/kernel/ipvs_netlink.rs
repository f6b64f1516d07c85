//! The generic netlink family `IPVS` (linux/ip_vs.h).

use std::net::{IpAddr, SocketAddr};

use linux::netlink::{Attributes, ReceivedAttributes};
use lvs_core::model::api::SyncDaemonRole;
use lvs_core::model::{
    Counters, Family, ForwardMethod, Persistence, PlaneError, Protocol, Scheduler, SchedulerFlags, Server,
    ServerStats, Service, ServiceKey, ServiceStats, Timeouts, Tunnel, TunnelChecksum, sync,
};

pub(crate) mod command {
    pub(crate) const NEW_SERVICE: u8 = 1;
    pub(crate) const SET_SERVICE: u8 = 2;
    pub(crate) const DEL_SERVICE: u8 = 3;
    pub(crate) const GET_SERVICE: u8 = 4;
    pub(crate) const NEW_DEST: u8 = 5;
    pub(crate) const SET_DEST: u8 = 6;
    pub(crate) const DEL_DEST: u8 = 7;
    pub(crate) const GET_DEST: u8 = 8;
    pub(crate) const NEW_DAEMON: u8 = 9;
    pub(crate) const DEL_DAEMON: u8 = 10;
    pub(crate) const SET_CONFIG: u8 = 12;
    pub(crate) const ZERO: u8 = 16;
}

const SERVICE: u16 = 1;
const DEST: u16 = 2;
const DAEMON: u16 = 3;
const TIMEOUT_TCP: u16 = 4;
const TIMEOUT_TCP_FIN: u16 = 5;
const TIMEOUT_UDP: u16 = 6;

mod svc {
    pub(super) const AF: u16 = 1;
    pub(super) const PROTOCOL: u16 = 2;
    pub(super) const ADDR: u16 = 3;
    pub(super) const PORT: u16 = 4;
    pub(super) const FWMARK: u16 = 5;
    pub(super) const SCHED_NAME: u16 = 6;
    pub(super) const FLAGS: u16 = 7;
    pub(super) const TIMEOUT: u16 = 8;
    pub(super) const NETMASK: u16 = 9;
    pub(super) const PE_NAME: u16 = 11;
    pub(super) const STATS64: u16 = 12;
}

mod dest {
    pub(super) const ADDR: u16 = 1;
    pub(super) const PORT: u16 = 2;
    pub(super) const FWD_METHOD: u16 = 3;
    pub(super) const WEIGHT: u16 = 4;
    pub(super) const U_THRESH: u16 = 5;
    pub(super) const L_THRESH: u16 = 6;
    pub(super) const ACTIVE_CONNS: u16 = 7;
    pub(super) const INACT_CONNS: u16 = 8;
    pub(super) const PERSIST_CONNS: u16 = 9;
    pub(super) const ADDR_FAMILY: u16 = 11;
    pub(super) const STATS64: u16 = 12;
    pub(super) const TUN_TYPE: u16 = 13;
    pub(super) const TUN_PORT: u16 = 14;
    pub(super) const TUN_FLAGS: u16 = 15;
}

mod daemon {
    pub(super) const STATE: u16 = 1;
    pub(super) const MCAST_IFN: u16 = 2;
    pub(super) const SYNC_ID: u16 = 3;
    pub(super) const SYNC_MAXLEN: u16 = 4;
    pub(super) const MCAST_GROUP: u16 = 5;
    pub(super) const MCAST_GROUP6: u16 = 6;
    pub(super) const MCAST_PORT: u16 = 7;
    pub(super) const MCAST_TTL: u16 = 8;
}

/// Service flags: persistent, one-packet, and the three scheduler flags.
const FLAGS: [u32; 5] = [0x1, 0x4, 0x8, 0x10, 0x20];
const MASQ: u32 = 0;
const TUNNEL: u32 = 2;
const DROUTE: u32 = 3;
const IPIP: u8 = 0;
const GUE: u8 = 1;
const GRE: u8 = 2;
/// The tunnel checksum modes, indexed by the value of the kernel's `TUN_FLAGS` attribute.
const CHECKSUMS: [TunnelChecksum; 3] = [TunnelChecksum::None, TunnelChecksum::Outer, TunnelChecksum::Remote];

fn af(family: Family) -> u16 {
    (if family == Family::Inet { libc::AF_INET } else { libc::AF_INET6 }) as u16
}

fn family(number: u16) -> Option<Family> {
    [Family::Inet, Family::Inet6].into_iter().find(|family| af(*family) == number)
}

/// Encodes a `union nf_inet_addr`.
fn padded(ip: IpAddr) -> [u8; 16] {
    match ip {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(ip) => ip.octets(),
    }
}

fn ip(family: Family, bytes: &[u8]) -> Option<IpAddr> {
    match family {
        Family::Inet => bytes.first_chunk::<4>().copied().map(IpAddr::from),
        Family::Inet6 => bytes.first_chunk::<16>().copied().map(IpAddr::from),
    }
}

fn key_fields(key: &ServiceKey) -> Attributes {
    let fields = Attributes::new().u16(svc::AF, af(key.family()));
    match *key {
        ServiceKey::Mark { mark, .. } => fields.u32(svc::FWMARK, mark),
        ServiceKey::Port { protocol, address } => fields
            .u16(svc::PROTOCOL, protocol.number().into())
            .bytes(svc::ADDR, &padded(address.ip()))
            .u16(svc::PORT, address.port().to_be()),
    }
}

/// Encodes the attributes that identify a service.
pub(crate) fn key(key: &ServiceKey) -> Attributes {
    Attributes::new().nested(SERVICE, &key_fields(key))
}

fn full_nat_unsupported() -> PlaneError {
    PlaneError("the kernel's ip_vs does not support full NAT; use `plinth lvs path --auto`".into())
}

/// Encodes all attributes of a service.
pub(crate) fn service(service: &Service) -> Result<Attributes, PlaneError> {
    if !service.local_addresses.is_empty() {
        return Err(full_nat_unsupported());
    }

    let SchedulerFlags { fallback, port, third } = service.flags;
    let set = [service.persistence.is_some(), service.one_packet, fallback, port, third];
    let flags: u32 = FLAGS.into_iter().zip(set).filter_map(|(flag, set)| set.then_some(flag)).sum();

    let mask = match service.persistence.map_or(service.key.family().mask(128), |p| p.mask) {
        IpAddr::V4(mask) => mask.to_bits().to_be(),
        IpAddr::V6(mask) => mask.to_bits().leading_ones(),
    };

    let fields = key_fields(&service.key)
        .text(svc::SCHED_NAME, service.scheduler.name())
        .bytes(svc::FLAGS, [flags, u32::MAX].map(u32::to_ne_bytes).as_flattened())
        .u32(svc::TIMEOUT, service.persistence.map_or(0, |p| p.timeout_s))
        .u32(svc::NETMASK, mask);

    Ok(Attributes::new().nested(SERVICE, &fields))
}

fn address_fields(address: SocketAddr) -> Attributes {
    Attributes::new()
        .u16(dest::ADDR_FAMILY, af(Family::of(address.ip())))
        .bytes(dest::ADDR, &padded(address.ip()))
        .u16(dest::PORT, address.port().to_be())
}

/// Encodes the attributes that identify a server.
pub(crate) fn server_key(service: &ServiceKey, address: SocketAddr) -> Attributes {
    key(service).nested(DEST, &address_fields(address))
}

/// Encodes all attributes of a server.
pub(crate) fn server(service: &ServiceKey, server: &Server) -> Result<Attributes, PlaneError> {
    let (method, kind, port, flags) = match server.forward {
        ForwardMethod::FullNat => return Err(full_nat_unsupported()),
        ForwardMethod::Nat => (MASQ, IPIP, 0, 0),
        ForwardMethod::Route => (DROUTE, IPIP, 0, 0),
        ForwardMethod::Tunnel(Tunnel::Ipip) => (TUNNEL, IPIP, 0, 0),
        ForwardMethod::Tunnel(Tunnel::Gue { port, checksum }) => (TUNNEL, GUE, port, checksum as u16),
        ForwardMethod::Tunnel(Tunnel::Gre { checksum }) => (TUNNEL, GRE, 0, checksum.into()),
    };

    let fields = address_fields(server.address)
        .u32(dest::FWD_METHOD, method)
        .u32(dest::WEIGHT, server.weight)
        .u32(dest::U_THRESH, server.upper)
        .u32(dest::L_THRESH, server.lower)
        .bytes(dest::TUN_TYPE, &[kind])
        .u16(dest::TUN_PORT, port.to_be())
        .u16(dest::TUN_FLAGS, flags);

    Ok(key(service).nested(DEST, &fields))
}

pub(crate) fn timeouts(timeouts: Timeouts) -> Attributes {
    Attributes::new()
        .u32(TIMEOUT_TCP, timeouts.tcp)
        .u32(TIMEOUT_TCP_FIN, timeouts.tcp_fin)
        .u32(TIMEOUT_UDP, timeouts.udp)
}

/// Encodes a sync daemon. Without settings, encodes only its role.
pub(crate) fn daemon(
    role: SyncDaemonRole,
    settings: Option<&sync::SyncSettings>,
) -> Result<Attributes, PlaneError> {
    let mut fields = Attributes::new().u32(daemon::STATE, if role == SyncDaemonRole::Master { 1 } else { 2 });
    if let Some(settings) = settings {
        let sync::SyncTransport::Group { interface, address, ttl } = &settings.transport else {
            let text = "the kernel's ip_vs syncs connections only by multicast: see `ipvsadm --start-daemon`";
            return Err(PlaneError(text.into()));
        };
        fields = match address.ip() {
            IpAddr::V4(group) => fields.bytes(daemon::MCAST_GROUP, &group.octets()),
            IpAddr::V6(group) => fields.bytes(daemon::MCAST_GROUP6, &group.octets()),
        }
        .text(daemon::MCAST_IFN, &format!("{interface:.16}"))
        .u32(daemon::SYNC_ID, settings.id.into())
        .u16(daemon::SYNC_MAXLEN, settings.bytes_max)
        .u16(daemon::MCAST_PORT, address.port())
        .bytes(daemon::MCAST_TTL, &[*ttl]);
    }

    Ok(Attributes::new().nested(DAEMON, &fields))
}

fn counters(fields: ReceivedAttributes<'_>) -> Option<Counters> {
    Some(Counters {
        connections: fields.u64(1)?,
        in_packets: fields.u64(2)?,
        out_packets: fields.u64(3)?,
        in_bytes: fields.u64(4)?,
        out_bytes: fields.u64(5)?,
    })
}

/// Decodes a service from a dump, without its servers. Returns `None` if the model cannot represent its protocol, scheduler or
/// persistence engine.
pub(crate) fn read_service(reply: ReceivedAttributes<'_>) -> Option<ServiceStats> {
    let fields = reply.nested(SERVICE).filter(|fields| fields.get(svc::PE_NAME).is_none())?;
    let family = family(fields.u16(svc::AF)?)?;
    let key = match fields.u32(svc::FWMARK) {
        Some(mark) => ServiceKey::Mark { mark, family },
        None => ServiceKey::Port {
            protocol: Protocol::of(fields.u16(svc::PROTOCOL)?.try_into().ok()?)?,
            address: SocketAddr::new(
                ip(family, fields.get(svc::ADDR)?)?,
                u16::from_be(fields.u16(svc::PORT)?),
            ),
        },
    };

    let flags = fields.u32(svc::FLAGS)?;
    let [is_persistent, one_packet, fallback, port, third] = FLAGS.map(|flag| flags & flag != 0);
    let mask = match family {
        Family::Inet => ip(family, fields.get(svc::NETMASK)?)?,
        Family::Inet6 => family.mask(fields.u32(svc::NETMASK)?.try_into().ok()?),
    };

    let service = Service {
        flags: SchedulerFlags { fallback, port, third },
        persistence: is_persistent.then_some(Persistence { timeout_s: fields.u32(svc::TIMEOUT)?, mask }),
        one_packet,
        ..Service::new(key, Scheduler::from_name(fields.text(svc::SCHED_NAME)?)?)
    };

    Some(ServiceStats { service, counters: counters(fields.nested(svc::STATS64)?)?, servers: Vec::new() })
}

/// Decodes a server from a dump.
pub(crate) fn read_server(reply: ReceivedAttributes<'_>) -> Option<ServerStats> {
    let fields = reply.nested(DEST)?;
    let ip = ip(family(fields.u16(dest::ADDR_FAMILY)?)?, fields.get(dest::ADDR)?)?;
    let checksum = *CHECKSUMS.get(usize::from(fields.u16(dest::TUN_FLAGS).unwrap_or(0)))?;

    let forward = match (fields.u32(dest::FWD_METHOD)?, fields.get(dest::TUN_TYPE)) {
        (MASQ, _) => ForwardMethod::Nat,
        (TUNNEL, Some([GUE])) => {
            ForwardMethod::Tunnel(Tunnel::Gue { port: u16::from_be(fields.u16(dest::TUN_PORT)?), checksum })
        }
        (TUNNEL, Some([GRE])) => {
            ForwardMethod::Tunnel(Tunnel::Gre { checksum: checksum != TunnelChecksum::None })
        }
        (TUNNEL, _) => ForwardMethod::Tunnel(Tunnel::Ipip),
        _ => ForwardMethod::Route,
    };

    let server = Server {
        address: SocketAddr::new(ip, u16::from_be(fields.u16(dest::PORT)?)),
        forward,
        weight: fields.u32(dest::WEIGHT)?,
        upper: fields.u32(dest::U_THRESH)?,
        lower: fields.u32(dest::L_THRESH)?,
    };

    let active = fields.u32(dest::ACTIVE_CONNS)?;
    let inactive = fields.u32(dest::INACT_CONNS)?;
    Some(ServerStats {
        server,
        active,
        inactive,
        templates: fields.u32(dest::PERSIST_CONNS)?,
        // This is an approximation, because the kernel does not expose its overload flag. That flag may also be set while the
        // connection count is between the two thresholds.
        is_overloaded: server.upper > 0 && active.saturating_add(inactive) >= server.upper,
        counters: counters(fields.nested(dest::STATS64)?)?,
    })
}
