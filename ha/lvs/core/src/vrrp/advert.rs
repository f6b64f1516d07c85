//! Encodes and decodes adverts: RFC 3768 5.3, RFC 9568 5.2.

use std::net::IpAddr;

use crate::model::vrrp::Instance;
use crate::vrrp::VrrpPacket;

/// VRRP's IP protocol number.
pub const PROTOCOL: u8 = 112;
/// The required TTL, which proves that no router has forwarded the advert.
pub const TTL: u8 = 255;
const HEADER_BYTES: usize = 8;
const PASSWORD_BYTES: usize = 8;
const ADVERTISEMENT: u8 = 1;

/// The contents of an advert.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advert {
    /// The sender's priority. 0 means that the sender is stepping down.
    pub priority: u8,
    /// The interval until the next advert.
    pub interval_ms: u32,
    /// The virtual router's addresses.
    pub addresses: Vec<IpAddr>,
}

/// Why an advert is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdvertError {
    /// The key under which the rejection is counted.
    pub kind: &'static str,
    /// The reason, as the end of a sentence.
    pub reason: String,
}

fn reject<T>(kind: &'static str, reason: impl Into<String>) -> Result<T, AdvertError> {
    Err(AdvertError { kind, reason: reason.into() })
}

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().into(),
        IpAddr::V6(ip) => ip.octets().into(),
    }
}

/// RFC 9568 5.2.8 has no pseudo header for IPv4, but keepalived reads RFC 5798 as requiring one.
fn has_pseudo_header(instance: &Instance) -> bool {
    instance.is_v6() || (instance.version == 3 && !instance.checksum_as_v2)
}

fn checksum(packet: &VrrpPacket, with_pseudo_header: bool) -> u16 {
    let add = |bytes: &[u8]| -> u64 {
        bytes.chunks(2).map(|pair| u64::from(pair[0]) << 8 | u64::from(*pair.get(1).unwrap_or(&0))).sum()
    };
    let mut sum = add(&packet.bytes);

    if with_pseudo_header {
        sum += add(&octets(packet.source)) + add(&octets(packet.destination));
        sum += u64::from(PROTOCOL) + packet.bytes.len() as u64;
    }

    while sum > 0xffff {
        sum = (sum >> 16) + (sum & 0xffff);
    }

    !(sum as u16)
}

/// Builds the advert of an instance.
pub fn write(instance: &Instance, priority: u8, source: IpAddr, destination: IpAddr) -> VrrpPacket {
    let version = instance.advert_version();
    let mut bytes = vec![version << 4 | ADVERTISEMENT, instance.id, priority, instance.addresses.len() as u8];
    bytes.extend(match version {
        2 => [instance.password.is_some().into(), (instance.advert_ms / 1000) as u8],
        _ => ((instance.advert_ms / 10) as u16).to_be_bytes(),
    });

    bytes.extend([0, 0]);
    bytes.extend(instance.addresses.iter().flat_map(|address| octets(address.ip)));

    if version == 2 {
        bytes.extend(instance.password.unwrap_or_default());
    }

    let mut packet =
        VrrpPacket { interface: instance.interface.clone(), source, destination, ttl: TTL, bytes };
    let sum = checksum(&packet, has_pseudo_header(instance));
    packet.bytes[6..8].copy_from_slice(&sum.to_be_bytes());
    packet
}

/// Validates and decodes a packet that has the router ID of `instance` (RFC 9568 7.1).
pub fn read(instance: &Instance, packet: &VrrpPacket) -> Result<Advert, AdvertError> {
    check_destination_and_ttl(instance, packet)?;
    let Some((&[first, _, priority, count, high, low, _, _], rest)) = packet.bytes.split_first_chunk() else {
        return reject("length", format!("it is only {} bytes long", packet.bytes.len()));
    };

    let version = instance.advert_version();
    if first >> 4 != version {
        return reject(
            "version",
            format!("it uses version {}, but this instance uses version {version}", first >> 4),
        );
    }

    if first & 15 != ADVERTISEMENT {
        return reject("type", format!("its type is {}, not 1", first & 15));
    }

    let width = if instance.is_v6() { 16 } else { 4 };
    let listed = usize::from(count) * width;
    let expected = HEADER_BYTES + listed + if version == 2 { PASSWORD_BYTES } else { 0 };
    if packet.bytes.len() != expected {
        let bytes = packet.bytes.len();
        return reject(
            "length",
            format!("it is {bytes} bytes long, but {count} addresses require {expected} bytes"),
        );
    }

    if checksum(packet, has_pseudo_header(instance)) != 0 {
        let matches_other_variant =
            version == 3 && !instance.is_v6() && checksum(packet, instance.checksum_as_v2) == 0;
        let hint =
            if matches_other_variant { "; set v3_checksum_as_v2 on all routers or on none" } else { "" };

        return reject("checksum", format!("invalid checksum{hint}"));
    }

    let (addresses, password) = rest.split_at(listed);
    let interval_ms = match version {
        2 => check_password(instance, high, password).map(|()| u32::from(low) * 1000)?,
        _ => u32::from(u16::from_be_bytes([high & 15, low])) * 10,
    };
    if interval_ms == 0 || (version == 2 && interval_ms != instance.advert_ms) {
        let ours = instance.advert_ms;
        return reject(
            "interval",
            format!("its advert_int is {interval_ms} ms, but this instance uses {ours} ms"),
        );
    }

    let ip = |bytes: &[u8]| {
        <[u8; 4]>::try_from(bytes).map(IpAddr::from).or(<[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
    };
    Ok(Advert { priority, interval_ms, addresses: addresses.chunks(width).filter_map(ip).collect() })
}

fn check_destination_and_ttl(instance: &Instance, packet: &VrrpPacket) -> Result<(), AdvertError> {
    let to = packet.destination;
    if instance.peers.is_empty() {
        if to != instance.multicast_group() {
            return reject(
                "destination",
                format!("it was sent to {to}, but this instance has no unicast_peer"),
            );
        }
        if packet.ttl != TTL {
            return reject(
                "ttl",
                format!("its TTL is {}, not 255, so it comes from another network", packet.ttl),
            );
        }
    } else if to.is_multicast() {
        return reject("destination", format!("it was sent to {to}, but this instance uses unicast_peer"));
    } else if instance.checks_source && !instance.peers.contains(&packet.source) {
        return reject("source", "its sender is not a unicast_peer");
    }

    Ok(())
}

fn check_password(instance: &Instance, kind: u8, password: &[u8]) -> Result<(), AdvertError> {
    let differs = |ours: [u8; 8]| ours.iter().zip(password).fold(0, |all, (a, b)| all | (a ^ b)) != 0;
    match (instance.password, kind) {
        (None, 0) => Ok(()),
        (Some(ours), 1) if differs(ours) => reject("password", "its auth_pass does not match"),
        (Some(_), 1) => Ok(()),
        (Some(_), 0) => reject("authentication", "it has no password, but this instance has one"),
        (None, 1) => reject("authentication", "it has a password, but this instance has none"),
        _ => reject("authentication", format!("its auth_type is {kind}, but only PASS (1) is supported")),
    }
}
