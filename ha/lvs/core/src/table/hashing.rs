//! The hash buckets of the sh, dh and mh schedulers. An *order* is a table that maps each bucket to an index into the service's server
//! list. The order is empty if no bucket has a server.

use std::net::{IpAddr, SocketAddr};

use crate::model::{Family, Scheduler, Service};
use crate::table::siphash::siphash;
use crate::table::wrr::gcd;

/// Number of buckets for sh and dh.
pub const BUCKETS: usize = 256;
/// Number of buckets for mh. It is a prime.
pub const MH_BUCKETS: usize = 4093;
/// The hash multiplier of sh and dh.
pub const GOLDEN_RATIO_32: u32 = 0x61c8_8647;
/// The value of both halves of the SipHash key with which mh hashes clients.
pub const MH_KEY: u64 = 2_654_435_761;
const MH_SKIP_KEY: u64 = 2_654_446_892;
/// While the mh table is filled, a server takes fewer than `1 << MH_TURN_BITS` buckets per turn.
const MH_TURN_BITS: u32 = 6;

/// Folds an address into one 32-bit number.
pub fn fold(ip: IpAddr) -> u32 {
    match ip {
        IpAddr::V4(ip) => ip.to_bits(),
        IpAddr::V6(ip) => (0..4).fold(0, |folded, word| folded ^ (ip.to_bits() >> (32 * word)) as u32),
    }
}

/// A client's sh bucket. `port` is 0 without sh-port. `offset` is normally 0. For the n-th attempt of sh-fallback (from 0 to
/// 255), `offset` is the client's first bucket plus n, modulo [`BUCKETS`].
pub fn sh_bucket(client: IpAddr, port: u16, offset: usize) -> usize {
    let hash = fold(client).wrapping_add(port.into()).wrapping_mul(GOLDEN_RATIO_32) >> 24;
    (hash as usize + offset) % BUCKETS
}

/// A destination's dh bucket.
pub fn dh_bucket(destination: IpAddr) -> usize {
    sh_bucket(destination, 0, 0)
}

fn mh_hash(key: u64, ip: IpAddr, port: u16, offset: usize) -> usize {
    let value = fold(ip).wrapping_add(port.into()).wrapping_add(offset as u32);
    siphash([key; 2], &[4 << 56 | u64::from(value)]) as u32 as usize
}

/// Like [`sh_bucket`], for mh with its [`MH_BUCKETS`] buckets.
pub fn mh_bucket(client: IpAddr, port: u16, offset: usize) -> usize {
    mh_hash(MH_KEY, client, port, offset) % MH_BUCKETS
}

/// The properties of a server that [`hash_order`] uses.
#[derive(Clone, Copy, Debug)]
pub struct HashMember {
    /// The server's address.
    pub address: SocketAddr,
    /// The server's current weight.
    pub weight: u32,
    /// The server's last nonzero weight; see [`mh_order`].
    pub last_weight: u32,
}

/// Builds the order for a service with these servers. The order is empty if the scheduler does not hash.
pub fn hash_order(service: &Service, servers: impl Iterator<Item = HashMember>) -> Vec<u16> {
    let (indices, members): (Vec<u16>, Vec<HashMember>) =
        (0..).zip(servers).filter(|(_, server)| server.weight > 0 || !service.flags.third).unzip();
    let order = match service.scheduler {
        Scheduler::Dh => dh_order(members.len()),
        Scheduler::Sh => sh_order(&members.iter().map(|member| member.weight).collect::<Vec<_>>()),
        Scheduler::Mh => {
            let members: Vec<_> = members.iter().map(|member| (member.address, member.last_weight)).collect();
            mh_order(&members, service.key.family() == Family::Inet6)
        }
        _ => Vec::new(),
    };

    order.into_iter().map(|member| indices[usize::from(member)]).collect()
}

/// Each server in turn takes as many buckets as its weight, or one bucket if its weight is 0.
pub fn sh_order(weights: &[u32]) -> Vec<u16> {
    let turns = weights.iter().enumerate().cycle();
    turns.flat_map(|(index, weight)| (0..*weight.max(&1)).map(move |_| index as u16)).take(BUCKETS).collect()
}

/// Each server in turn takes one bucket.
pub fn dh_order(servers: usize) -> Vec<u16> {
    (0..servers as u16).cycle().take(BUCKETS).collect()
}

/// Builds the Maglev table (Eisenbud and others, 2016). `servers` holds each server's last nonzero weight since it was added, so that
/// quiescing one server does not move the clients of the others. `is_inet6` is the service's address family.
pub fn mh_order(servers: &[(SocketAddr, u32)], is_inet6: bool) -> Vec<u16> {
    let weights = || servers.iter().map(|(_, weight)| *weight);
    let Some(max_weight) = weights().max().filter(|max_weight| *max_weight > 0) else { return Vec::new() };
    let divisor = weights().fold(0, gcd);
    let shift = ((max_weight / divisor).ilog2() + 1).saturating_sub(MH_TURN_BITS);

    let mut walks: Vec<(usize, usize, u32)> = (servers.iter())
        .map(|(address, weight)| {
            let hash = |key| mh_hash(key, as_family(address.ip(), is_inet6), address.port(), 0);
            let turn = ((weight / divisor) >> shift).max((*weight).min(1));
            (hash(MH_KEY) % MH_BUCKETS, hash(MH_SKIP_KEY) % (MH_BUCKETS - 1) + 1, turn)
        })
        .collect();

    let mut order = vec![u16::MAX; MH_BUCKETS];
    let mut free = MH_BUCKETS as u32;
    while free > 0 {
        for (index, (at, skip, turn)) in walks.iter_mut().enumerate() {
            for _ in 0..free.min(*turn) {
                while order[*at] != u16::MAX {
                    *at = (*at + *skip) % MH_BUCKETS;
                }

                order[*at] = index as u16;
                free -= 1;
            }
        }
    }

    order
}

/// Interprets a server's address in the service's address family. ip_vs does the same, even for a tunneled server whose address is of
/// the other family.
fn as_family(ip: IpAddr, is_inet6: bool) -> IpAddr {
    match ip {
        IpAddr::V6(ip) if !is_inet6 => ((ip.to_bits() >> 96) as u32).to_be_bytes().into(),
        _ => ip,
    }
}
