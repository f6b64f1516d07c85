//! The service addresses that this node holds, with their leases and announcement schedules.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use linux::interfaces::{Address, Announcer, INFINITE_LIFETIME, Link, RtnetlinkSocket};

use super::spec::AddressSpec;

/// The lifetime of a leased address. The kernel checks for expiry once a second, so an address may last one second longer.
const LEASE_S: u32 = 3;
const LEASE: Duration = Duration::from_secs(LEASE_S as u64);
/// The interval between renewals. Each renewal sends an event to every program that watches addresses.
const RENEW_INTERVAL: Duration = Duration::from_millis(400);
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(30);
/// An announcement that is due within this time is sent now instead of in the next round.
const ANNOUNCE_SLACK: Duration = Duration::from_millis(50);

struct HeldAddress {
    spec: AddressSpec,
    link: u32,
    renewed_at: Instant,
    /// The link's carrier change count at the last check, or `None` if it had no carrier then.
    carrier_changes: Option<u32>,
    /// When announcements are due, in reverse order: the next one is last.
    announce_at: Vec<Instant>,
    has_logged_error: bool,
}

#[derive(Default)]
pub struct HeldAddresses {
    all: BTreeMap<IpAddr, HeldAddress>,
    /// The portals that wait for their network, each with its last renewal. They expire like configured addresses.
    waiting: BTreeMap<IpAddr, (AddressSpec, Instant)>,
    announcer: Announcer,
}

impl HeldAddress {
    fn restart_announcements(&mut self) {
        let now = Instant::now();
        self.announce_at = self.spec.announcements.iter().rev().map(|after| now + *after).collect();
    }

    fn announce_if_due(&mut self, link: &Link, announcer: &mut Announcer) {
        let previous_changes =
            std::mem::replace(&mut self.carrier_changes, link.carries.then_some(link.carrier_changes));
        if !link.carries {
            return;
        }

        if previous_changes != self.carrier_changes {
            self.restart_announcements();
        }

        let now = Instant::now();
        if self.announce_at.last().is_some_and(|due| *due > now + ANNOUNCE_SLACK) {
            return;
        }

        match announce(announcer, link, self.spec.ip) {
            Ok(()) => {
                self.announce_at.pop();
                self.has_logged_error = false;

                if self.announce_at.is_empty() {
                    self.announce_at.push(now + ANNOUNCE_INTERVAL);
                }
            }
            Err(_) if self.has_logged_error => {}
            Err(e) => {
                tracing::warn!(address = %self.spec.ip, interface = %link.name, error = %e, "cannot announce the address");
                self.has_logged_error = true;
            }
        }
    }
}

/// Announces `ip` to all neighbours, and to the default gateway if that is on `link`.
fn announce(announcer: &mut Announcer, link: &Link, ip: IpAddr) -> io::Result<()> {
    announcer.send(link, ip)?;

    // Find the default route by looking up a documentation address (RFC 5737, RFC 3849), which no other route covers. No packet is
    // sent to that address.
    let remote: IpAddr = match ip {
        IpAddr::V4(_) => [198, 51, 100, 1].into(),
        IpAddr::V6(_) => [0x2001, 0xdb8, 0, 0, 0, 0, 0, 1].into(),
    };

    // The lookup fails on a host without a default route.
    let route = RtnetlinkSocket::open()?.route(remote).ok().filter(|route| route.link == link.index);
    route.and_then(|route| route.gateway).map_or(Ok(()), |gateway| announcer.solicit(link, ip, gateway))
}

pub fn add_or_renew_address(
    kernel: &RtnetlinkSocket,
    address: &Address,
    spec: &AddressSpec,
) -> io::Result<()> {
    kernel.add_or_update_address(
        address,
        if spec.is_leased { LEASE_S } else { INFINITE_LIFETIME },
        spec.preferred_lifetime_s,
    )
}

impl HeldAddresses {
    pub fn has(&self, ip: IpAddr) -> bool {
        self.all.contains_key(&ip)
    }

    /// Tracks an address that was already configured. It is not announced immediately, because another node may also have it.
    pub fn adopt(&mut self, spec: AddressSpec, link: &Link) {
        let now = Instant::now();
        let carrier_changes = link.carries.then_some(link.carrier_changes);
        let announce_at = vec![now + ANNOUNCE_INTERVAL];

        let held = HeldAddress {
            spec,
            link: link.index,
            renewed_at: now,
            carrier_changes,
            announce_at,
            has_logged_error: false,
        };

        self.waiting.remove(&held.spec.ip);
        self.all.insert(held.spec.ip, held);
    }

    pub fn add_and_announce(&mut self, spec: AddressSpec, link: &Link) {
        let ip = spec.ip;
        self.adopt(spec, link);

        if let Some(held) = self.all.get_mut(&ip) {
            held.restart_announcements();
            held.announce_if_due(link, &mut self.announcer);
        }
    }

    pub fn remove(&mut self, ip: IpAddr) {
        self.all.remove(&ip);
        self.waiting.remove(&ip);
    }

    pub fn wait_for_network(&mut self, spec: AddressSpec) {
        self.all.remove(&spec.ip);
        self.waiting.insert(spec.ip, (spec, Instant::now()));
    }

    /// Whether `ip` is a portal whose lease is valid, even if no interface has it.
    pub fn owns_portal(&self, ip: IpAddr) -> bool {
        let configured = self.all.get(&ip).filter(|held| held.spec.is_portal).map(|held| held.renewed_at);
        let waiting = self.waiting.get(&ip).map(|(_, renewed_at)| *renewed_at);

        configured.or(waiting).is_some_and(|renewed_at| renewed_at.elapsed() < LEASE)
    }

    /// Renews the waiting portals that have not expired, and returns them.
    pub fn renew_waiting(&mut self) -> Vec<AddressSpec> {
        self.waiting
            .retain(|_, (_, renewed_at)| std::mem::replace(renewed_at, Instant::now()).elapsed() < LEASE);
        self.waiting.values().map(|(spec, _)| spec.clone()).collect()
    }

    pub fn restart_announcements(&mut self) {
        self.all.values_mut().for_each(HeldAddress::restart_announcements);
    }

    /// Renews and announces the addresses while `has_lease` returns true. An expired address is never added again, because its service
    /// may have moved.
    pub fn renew_and_announce(&mut self, has_lease: impl Fn() -> bool) -> io::Result<()> {
        if self.all.is_empty() {
            return Ok(());
        }

        let kernel = RtnetlinkSocket::open()?;
        let present = kernel.addresses()?;
        let mut links = BTreeMap::new();
        let mut result = Ok(());

        self.all.retain(|ip, held| {
            let Some(address) = present.iter().find(|found| found.ip == *ip && found.link == held.link)
            else {
                let cause = if held.spec.is_leased {
                    "its lease expired, or it was removed"
                } else {
                    "it was removed"
                };

                tracing::warn!(address = %ip, reason = cause, "service address has disappeared");
                if held.spec.is_portal {
                    self.waiting.insert(*ip, (held.spec.clone(), held.renewed_at));
                }

                return false;
            };

            if held.spec.is_leased && held.renewed_at.elapsed() >= RENEW_INTERVAL && has_lease() {
                match add_or_renew_address(&kernel, address, &held.spec) {
                    Ok(()) => held.renewed_at = Instant::now(),
                    failed => result = failed,
                }
            }

            // If the interface has just been removed, the address was removed with it.
            if let (Ok(link), true) =
                (links.entry(held.link).or_insert_with(|| kernel.link(held.link)), has_lease())
            {
                held.announce_if_due(link, &mut self.announcer);
            }
            true
        });
        result
    }
}
