//! Virtual addresses: rgmanager's `ip` and `ocf:plinth:IPaddr2`.
//!
//! A separate thread renews and announces them, because interface queries can block in the kernel. The thread has no timer. It
//! runs only when the node wakes it, so a node without a valid cluster lease neither renews nor announces addresses.

mod leases;
pub mod locality;
mod spec;
mod tcp_reset;

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use ha_conf::rm::Operation;
use ha_services::manager::agent::{AgentCall, AgentOutcome, OcfCode};
use linux::interfaces::{Address, Link, RtnetlinkSocket, bits};
use runtime::task;

use self::leases::HeldAddresses;
use self::spec::AddressSpec;
use crate::agents::parameters::{
    StepResult, config_error, error, is_probe, nonempty_parameter, roles_unsupported,
};

/// How long a confirmation of the node's cluster lease remains valid.
const LEASE_CONFIRMATION_TTL: Duration = Duration::from_secs(1);
/// IFNAMSIZ, without the terminating NUL.
const LABEL_BYTES_MAX: usize = 15;

#[derive(Default)]
struct AddressAgentState {
    /// This lock is also held while addresses are changed, because a renewal must not follow a removal.
    held: Mutex<HeldAddresses>,
    needs_reannounce: AtomicBool,
}

#[derive(Default)]
pub struct AddressAgent {
    shared: Arc<AddressAgentState>,
    /// The channel to the renewal thread, which starts with the first address.
    renewal_sender: OnceLock<SyncSender<Instant>>,
}

impl AddressAgentState {
    fn lock_held_addresses(&self) -> MutexGuard<'_, HeldAddresses> {
        base::lock(&self.held)
    }

    fn renew_leases(&self, confirmed_at: Instant) -> io::Result<()> {
        let mut held = self.lock_held_addresses();
        if self.needs_reannounce.swap(false, Ordering::Relaxed) {
            held.restart_announcements();
        }
        let has_lease = || confirmed_at.elapsed() < LEASE_CONFIRMATION_TTL;
        let renewed = held.renew_and_announce(has_lease);
        if !has_lease() {
            return renewed;
        }

        for spec in held.renew_waiting() {
            let snapshot = InterfaceSnapshot::query().map_err(|failed| io::Error::other(failed.reason))?;
            let Ok((address, link)) = snapshot.choose_interface(&spec) else { continue };

            if link.carries && has_lease() {
                leases::add_or_renew_address(&snapshot.kernel, &address, &spec)?;
                tracing::info!(address = %spec.ip, interface = %link.name, "the portal's network is back");
                held.add_and_announce(spec, link);
            }
        }
        renewed
    }
}

impl AddressAgent {
    pub fn renew(&self) {
        // If the channel is full, the thread is behind and already has a round queued.
        let _ = self.renewal_sender.get().map(|renewal_sender| renewal_sender.try_send(Instant::now()));
    }

    pub fn announce(&self) {
        self.shared.needs_reannounce.store(self.renewal_sender.get().is_some(), Ordering::Relaxed);
    }

    pub fn run(&self, call: &AgentCall) -> StepResult {
        match call.operation {
            Operation::Start => self.start(AddressSpec::of(call)?),
            Operation::Monitor => self.monitor(AddressSpec::of(call)?, is_probe(call)),
            // An invalid address can never have been started.
            Operation::Stop => spec::address(call).map_or(Ok(AgentOutcome::of(OcfCode::Ok)), |(ip, _)| {
                self.stop(ip, nonempty_parameter(call, "nic"))
            }),
            Operation::Promote
            | Operation::Demote
            | Operation::Notify
            | Operation::MigrateTo
            | Operation::MigrateFrom => Ok(roles_unsupported(call)),
        }
    }

    /// Starts the renewal thread if it is not running. The caller must hold the lock on the held addresses.
    fn ensure_renewal_thread(&self) -> StepResult<()> {
        if self.renewal_sender.get().is_none() {
            let (sender, receiver) = sync_channel(1);
            let shared = self.shared.clone();
            let work = move || {
                let mut has_failed = false;
                for result in receiver.iter().map(|at| shared.renew_leases(at)) {
                    if let (Err(e), false) = (&result, std::mem::replace(&mut has_failed, result.is_err())) {
                        tracing::warn!(error = %e, "cannot renew and announce service addresses");
                    }
                }
            };

            let spawned = task::detach("addresses", work);
            spawned.map_err(|e| error(format!("cannot start the address renewal thread: {e}")))?;
            self.renewal_sender.get_or_init(|| sender);
        }
        Ok(())
    }

    fn start(&self, spec: AddressSpec) -> StepResult {
        let ip = spec.ip;
        // If the address's lease expired during an earlier run, its connections are still open. Reset them, because their peers
        // abandoned them long ago.
        if InterfaceSnapshot::query()?.find_ip(ip, None).next().is_none() {
            reset(ip);
        }
        let mut held = self.shared.lock_held_addresses();
        let snapshot = InterfaceSnapshot::query()?;
        let found =
            snapshot.find_ip(ip, spec.nic.as_deref()).next().map(|(address, link)| (address.clone(), link));
        self.ensure_renewal_thread()?;
        let (address, link) = match found.map_or_else(|| snapshot.choose_interface(&spec), Ok) {
            Err(failed) if spec.is_portal && failed.code == OcfCode::InvalidParameter => {
                tracing::warn!(address = %ip, reason = %failed.reason, "the portal waits for its network");
                held.wait_for_network(spec);
                return Ok(AgentOutcome::of(OcfCode::Ok));
            }
            chosen => chosen?,
        };

        require_carrier(&spec, link)?;
        if ip.is_ipv4() && !snapshot.has_subnet(&address) {
            enable_promote_secondaries(link);
        }
        let added = leases::add_or_renew_address(&snapshot.kernel, &address, &spec);
        added.map_err(|e| error(format!("cannot add {ip}/{} to {}: {e}", address.prefix, link.name)))?;
        held.add_and_announce(spec, link);
        Ok(AgentOutcome::of(OcfCode::Ok))
    }

    fn monitor(&self, spec: AddressSpec, is_probe: bool) -> StepResult {
        let mut held = self.shared.lock_held_addresses();
        let ip = spec.ip;
        let snapshot = InterfaceSnapshot::query()?;
        let Some((address, link)) = snapshot.find_ip(ip, spec.nic.as_deref()).next() else {
            if held.owns_portal(ip) {
                return Ok(AgentOutcome::of(OcfCode::Ok));
            }

            held.remove(ip);
            let reason =
                if is_probe { String::new() } else { format!("{ip} is not configured on any interface") };
            return Ok(AgentOutcome::because(OcfCode::NotRunning, &reason));
        };

        let carrier_check = require_carrier(&spec, link);
        if !held.has(ip) {
            self.ensure_renewal_thread()?;
            if spec.is_leased {
                leases::add_or_renew_address(&snapshot.kernel, address, &spec)
                    .map_err(|e| error(format!("cannot set the lease of {ip}: {e}")))?;
            }

            held.adopt(spec, link);
        }

        carrier_check.map(|()| AgentOutcome::of(OcfCode::Ok))
    }

    fn stop(&self, ip: IpAddr, nic: Option<&str>) -> StepResult {
        if InterfaceSnapshot::query()?.find_ip(ip, nic).next().is_some() {
            reset(ip);
        }

        let mut held = self.shared.lock_held_addresses();
        held.remove(ip);

        let snapshot = InterfaceSnapshot::query()?;
        for (address, link) in snapshot.find_ip(ip, nic) {
            // An address that this agent adopted rather than added may be the primary address of its subnet.
            if ip.is_ipv4() && snapshot.has_subnet(address) {
                enable_promote_secondaries(link);
            }

            let removed = snapshot.kernel.remove(address);
            removed.map_err(|e| error(format!("cannot remove {ip} from {}: {e}", link.name)))?;
        }

        drop(held);

        // Reset connections that arrived since the first reset, unless another interface also has the address.
        if snapshot.find_ip(ip, None).count() == snapshot.find_ip(ip, nic).count() {
            reset(ip);
        }

        Ok(AgentOutcome::of(OcfCode::Ok))
    }
}

/// Resets the connections of `ip`. A failure is only logged: a kernel may lack the feature, which is no reason to fence the node.
fn reset(ip: IpAddr) {
    if let Err(e) = tcp_reset::reset(ip) {
        tracing::warn!(address = %ip, error = %e, "cannot reset the address's TCP connections (requires CONFIG_INET_DIAG_DESTROY)");
    }
}

/// For the address of each call, names the interface that has it or would get it, if that interface is missing or has no carrier.
pub fn links_without_carrier(calls: &[AgentCall]) -> Result<Vec<Option<String>>, AgentOutcome> {
    let snapshot = InterfaceSnapshot::query()?;

    let lost_link = |call: &AgentCall| {
        let spec = AddressSpec::of(call).ok()?;
        let link = match snapshot.find_ip(spec.ip, spec.nic.as_deref()).next() {
            Some((_, link)) => link,
            None => match snapshot.choose_interface(&spec) {
                Ok((_, link)) => link,
                Err(_) => return Some(format!("the interface for {}", spec.ip)),
            },
        };

        (!link.carries).then(|| link.name.clone())
    };
    Ok(calls.iter().map(lost_link).collect())
}

fn require_carrier(spec: &AddressSpec, link: &Link) -> StepResult<()> {
    if spec.needs_carrier && !link.carries {
        Err(error(format!("{} has no carrier", link.name)))
    } else {
        Ok(())
    }
}

/// Enables `promote_secondaries`. Otherwise, removing the first IPv4 address of a subnet would also remove all later ones.
fn enable_promote_secondaries(link: &Link) {
    let path = format!("/proc/sys/net/ipv4/conf/{}/promote_secondaries", link.name);
    let is_enabled = std::fs::read(&path).is_ok_and(|value| value == b"1\n");

    // /proc/sys is read-only in a container.
    if !is_enabled && let Err(error) = std::fs::write(&path, "1") {
        tracing::warn!(%path, %error, "cannot enable promote_secondaries; removing an address may also remove others in its subnet");
    }
}

/// A snapshot of the host's interfaces and addresses.
struct InterfaceSnapshot {
    kernel: RtnetlinkSocket,
    links: Vec<Link>,
    addresses: Vec<Address>,
}

impl InterfaceSnapshot {
    fn query() -> StepResult<InterfaceSnapshot> {
        let query = |kernel: RtnetlinkSocket| {
            Ok(InterfaceSnapshot { addresses: kernel.addresses()?, links: kernel.links()?, kernel })
        };
        RtnetlinkSocket::open()
            .and_then(query)
            .map_err(|e| error(format!("cannot query the kernel for interfaces and addresses: {e}")))
    }

    fn addresses_on<'s>(
        &'s self,
        nic: Option<&str>,
    ) -> impl Iterator<Item = (&'s Address, &'s Link)> + use<'s> {
        let link = |address: &'s Address| {
            Some((address, self.links.iter().find(|link| link.index == address.link)?))
        };
        let all = self.addresses.iter().filter_map(link);

        all.filter(|(_, link)| nic.is_none_or(|name| link.name == name)).collect::<Vec<_>>().into_iter()
    }

    fn find_ip<'s>(
        &'s self,
        ip: IpAddr,
        nic: Option<&str>,
    ) -> impl Iterator<Item = (&'s Address, &'s Link)> + use<'s> {
        self.addresses_on(nic).filter(move |(address, _)| address.ip == ip)
    }

    /// Whether the interface of `new` has another address in the same subnet.
    fn has_subnet(&self, new: &Address) -> bool {
        let has_same_link_and_prefix =
            |old: &&Address| old.link == new.link && old.prefix == new.prefix && old.ip != new.ip;
        self.addresses.iter().filter(has_same_link_and_prefix).any(|old| old.covers(new.ip))
    }

    /// Chooses the interface for a new address: the one with the best matching subnet.
    fn choose_interface(&self, spec: &AddressSpec) -> StepResult<(Address, &Link)> {
        let ip = spec.ip;
        let nic = spec.nic.as_deref();
        let matching = self
            .addresses_on(nic)
            .filter(|(old, link)| old.covers(ip) && (nic.is_some() || link.is_loopback == ip.is_loopback()));
        let best = matching.max_by_key(|(old, link)| {
            (spec.preferred_nic.as_ref() == Some(&link.name), old.prefix, link.carries)
        });

        let link = match nic {
            Some(name) => self
                .links
                .iter()
                .find(|link| link.name == name)
                .ok_or_else(|| format!("interface {name} does not exist")),
            None => best.map(|(_, link)| link).ok_or_else(|| {
                format!("no interface is in the subnet of {ip}; specify one with IPaddr2's nic parameter")
            }),
        };

        let link = link.map_err(|reason| AgentOutcome::because(OcfCode::InvalidParameter, &reason))?;
        let prefix = spec.prefix.or(best.map(|(old, _)| old.prefix)).unwrap_or(bits(ip));
        let broadcast = match ip {
            IpAddr::V4(ip) if prefix < 31 => {
                spec.broadcast.or(Some(ip | Ipv4Addr::from_bits(u32::MAX >> prefix)))
            }
            _ => None,
        };

        let label =
            spec.label.as_ref().filter(|_| ip.is_ipv4()).map(|label| format!("{}:{label}", link.name));
        if let Some(label) = label.as_ref().filter(|label| label.len() > LABEL_BYTES_MAX) {
            return Err(config_error(format!("label {label} is longer than {LABEL_BYTES_MAX} bytes")));
        }

        let mut address = Address {
            link: link.index,
            ip,
            prefix,
            adds_prefix_route: spec.adds_prefix_route,
            broadcast,
            label,
        };

        // IPv6 has a single route per subnet, which would inherit this address's lifetime.
        address.adds_prefix_route &= !(ip.is_ipv6() && spec.is_leased && self.has_subnet(&address));
        Ok((address, link))
    }
}
