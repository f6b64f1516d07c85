//! Adds the addresses, routes, rules and macvlans of master instances to the host, and removes those of all other instances.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use linux::interfaces::{self, Announcer, INFINITE_LIFETIME, Link, RtnetlinkSocket};
use lvs_core::model::vrrp::{Address, Instance, OWNER_PRIORITY, Route, Rule, VrrpConfig};

use crate::vrrp::rtnetlink::RtnetlinkClient;

/// A kernel object that a master holds. Objects are created in this order and removed in reverse order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum KernelObject {
    Macvlan {
        name: String,
        parent: String,
        mac: [u8; 6],
    },
    /// If the instance is the address owner (priority 255), the address may be a permanent address of the interface. Such an address
    /// is neither leased nor removed.
    Address {
        link: String,
        address: Address,
        is_owner_address: bool,
    },
    /// Routes with a gateway sort last, because the gateway is reached through the other routes.
    Route {
        has_gateway: bool,
        route: Route,
    },
    Rule(Rule),
}

/// An operation that failed for an instance.
pub struct InstanceFailure {
    pub instance: String,
    pub reason: String,
    /// The failure prevents the instance from being master.
    pub is_fault: bool,
}

pub struct AddressManager {
    kernel: RtnetlinkSocket,
    requests: RtnetlinkClient,
    announcer: Announcer,
    links: Vec<Link>,
    addresses: Vec<interfaces::Address>,
    /// The objects of all instances.
    configured: BTreeSet<KernelObject>,
    /// The objects that may exist on the host, each with its instance and whether this daemon created it.
    installed: BTreeMap<KernelObject, (String, bool)>,
    /// The static addresses and routes, which belong to no instance. The flag is true if a failure to add the object has been logged.
    static_objects: BTreeMap<KernelObject, bool>,
}

fn link_of<'a>(instance: &'a Instance, address: &'a Address) -> &'a String {
    let other = address.interface.as_ref().filter(|name| **name != instance.interface);
    other.or(instance.vmac.as_ref()).unwrap_or(&instance.interface)
}

fn kernel_objects(instance: &Instance) -> impl Iterator<Item = KernelObject> {
    // RFC 9568 7.3
    let mac = [0, 0, 0x5e, 0, 1 + u8::from(instance.is_v6()), instance.id];
    let macvlan = instance.vmac.clone().map(|name| KernelObject::Macvlan {
        name,
        parent: instance.interface.clone(),
        mac,
    });

    let addresses =
        instance.addresses.iter().chain(&instance.excluded).map(|address| KernelObject::Address {
            link: link_of(instance, address).clone(),
            address: Address { interface: None, tracks_interface: true, ..address.clone() },
            is_owner_address: instance.priority == OWNER_PRIORITY,
        });

    let routes = instance.routes.iter().map(KernelObject::route);
    macvlan
        .into_iter()
        .chain(addresses)
        .chain(routes)
        .chain(instance.rules.iter().cloned().map(KernelObject::Rule))
}

impl KernelObject {
    fn route(route: &Route) -> KernelObject {
        // `no_track` does not change the kernel's object, so a reload that only changes it must not replace the route.
        let route = Route { tracks_interface: true, ..route.clone() };
        KernelObject::Route { has_gateway: route.via.is_some(), route }
    }
}

impl std::fmt::Display for KernelObject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            KernelObject::Macvlan { name, parent, .. } => write!(f, "interface {name} on {parent}"),
            KernelObject::Address { link, address, .. } => {
                write!(f, "{}/{} on {link}", address.ip, address.prefix)
            }
            KernelObject::Route { route, .. } => write!(f, "route to {}/{}", route.to, route.prefix),
            KernelObject::Rule(rule) => write!(f, "rule {} for table {}", rule.priority, rule.table),
        }
    }
}

impl AddressManager {
    pub fn open() -> io::Result<AddressManager> {
        Ok(AddressManager {
            kernel: RtnetlinkSocket::open()?,
            requests: RtnetlinkClient::open()?,
            announcer: Announcer::default(),
            links: Vec::new(),
            addresses: Vec::new(),
            configured: BTreeSet::new(),
            installed: BTreeMap::new(),
            static_objects: BTreeMap::new(),
        })
    }

    /// Sets the instances. A newly configured object is recorded as possibly installed, because an earlier daemon may have left it on
    /// the host.
    pub fn set(&mut self, instances: &[Instance]) {
        let before = std::mem::take(&mut self.configured);
        for instance in instances {
            for object in kernel_objects(instance) {
                if !before.contains(&object) {
                    self.installed.entry(object.clone()).or_insert((instance.name.clone(), false));
                }
                self.configured.insert(object);
            }
        }
    }

    /// Adds the static addresses and routes that are missing, and removes those that are no longer configured.
    pub fn reconcile_statics(&mut self, config: &VrrpConfig) {
        let addresses = config.static_addresses.iter().filter_map(|entry| {
            Some(KernelObject::Address {
                link: entry.interface.clone()?,
                address: entry.clone(),
                is_owner_address: false,
            })
        });

        let routes = config.static_routes.iter().map(KernelObject::route);
        let rules = config.static_rules.iter().cloned().map(KernelObject::Rule);
        let desired: BTreeSet<KernelObject> = addresses.chain(routes).chain(rules).collect();
        let before = std::mem::take(&mut self.static_objects);
        for object in before.keys().rev().filter(|object| !desired.contains(object)) {
            if let Err(e) = self.remove(object) {
                tracing::warn!(%object, error = %e, "vrrp: cannot remove static address or route");
            }
        }

        for object in desired {
            let failure = self.ensure_static(&object).err();
            if let Some(e) = failure.as_ref().filter(|_| before.get(&object) != Some(&true)) {
                tracing::warn!(%object, error = %e, "vrrp: cannot add static address or route; retrying");
            }

            self.static_objects.insert(object, failure.is_some());
        }
    }

    fn ensure_static(&mut self, object: &KernelObject) -> io::Result<()> {
        match object {
            KernelObject::Address { link, address, .. } => {
                let link = self.link(link)?.index;
                let exists = self.addresses.iter().any(|entry| entry.link == link && entry.ip == address.ip);
                if exists { Ok(()) } else { self.lease(link, address, false, INFINITE_LIFETIME) }
            }
            KernelObject::Route { route, .. } => self.requests.add_route(route, self.route_link(route)?),
            KernelObject::Rule(rule) => self.requests.add_rule(rule),
            KernelObject::Macvlan { .. } => Ok(()),
        }
    }

    /// Reads the current links and addresses from the kernel.
    pub fn rescan(&mut self) -> io::Result<()> {
        (self.links, self.addresses) = (self.kernel.links()?, self.kernel.addresses()?);
        Ok(())
    }

    pub fn links(&self) -> &[Link] {
        &self.links
    }

    pub fn link(&self, name: &str) -> io::Result<&Link> {
        let found = self.links.iter().find(|link| link.name == name);
        found.ok_or_else(|| io::Error::other(format!("interface {name} does not exist")))
    }

    /// The links, in the form that the VRRP state machine needs.
    pub fn tracked_links(&self) -> BTreeMap<String, lvs_core::vrrp::TrackedLink> {
        let tracked_link = |link: &Link| lvs_core::vrrp::TrackedLink {
            is_up: link.carries,
            changes: u64::from(link.index) << 32 | u64::from(link.carrier_changes),
            addresses: self
                .addresses
                .iter()
                .filter(|entry| entry.link == link.index)
                .map(|entry| entry.ip)
                .collect(),
        };
        self.links.iter().map(|link| (link.name.clone(), tracked_link(link))).collect()
    }

    /// Removes the objects that do not belong to `masters`, and adds those that are missing. With `should_renew`, it also renews the
    /// leases and restores the routes.
    pub fn reconcile_addresses<'a>(
        &mut self,
        masters: impl Iterator<Item = &'a Instance>,
        should_renew: bool,
    ) -> Vec<InstanceFailure> {
        let desired: BTreeMap<KernelObject, &Instance> = masters
            .flat_map(|instance| kernel_objects(instance).map(move |object| (object, instance)))
            .collect();
        let unwanted: Vec<KernelObject> =
            self.installed.keys().rev().filter(|object| !desired.contains_key(object)).cloned().collect();
        let mut failures = Vec::new();

        for object in &unwanted {
            let (instance, is_created_here) = self.installed[object].clone();
            match self.remove(object) {
                Ok(existed) => {
                    self.installed.remove(object);
                    if existed && !is_created_here {
                        tracing::info!(%instance, %object, "vrrp: removed leftover address or interface");
                    }
                }
                Err(e) => {
                    failures.push(InstanceFailure {
                        instance,
                        reason: format!("cannot remove {object}: {e}"),
                        is_fault: false,
                    });
                }
            }
        }

        // Removing an address can also remove routes, and the other addresses in the same subnet.
        let should_renew = should_renew || !unwanted.is_empty();
        for (object, instance) in desired {
            let was_created_here =
                self.installed.get(&object).is_some_and(|(_, is_created_here)| *is_created_here);
            if let Err(e) = self.install(&object, instance, was_created_here, should_renew) {
                let reason = format!("cannot add {object}: {e}");
                let is_fault = match &object {
                    KernelObject::Macvlan { .. } => true,
                    // A missing link is a fault only if the instance tracks it.
                    KernelObject::Address { link, .. } => self.link(link).is_ok(),
                    KernelObject::Route { .. } | KernelObject::Rule(_) => false,
                };

                // If the link has just disappeared, do not report this failure as a fault. A missing link is a separate fault, which
                // clears as soon as the link returns.
                let is_gone = matches!(e.raw_os_error(), Some(libc::ENODEV | libc::ENETDOWN));
                failures.push(InstanceFailure {
                    instance: instance.name.clone(),
                    reason,
                    is_fault: is_fault && !is_gone,
                });
            }

            self.installed.insert(object, (instance.name.clone(), true));
        }

        failures
    }

    fn route_link(&self, route: &Route) -> io::Result<Option<u32>> {
        route.interface.as_ref().map(|name| self.link(name).map(|link| link.index)).transpose()
    }

    /// Removes an object, and returns whether it is known to have existed.
    fn remove(&mut self, object: &KernelObject) -> io::Result<bool> {
        match object {
            KernelObject::Route { route, .. } => match self.route_link(route) {
                Ok(link) => self.requests.remove_route(route, link).map(|()| false),
                Err(_) => Ok(false),
            },
            KernelObject::Rule(rule) => self.requests.remove_rule(rule).map(|()| false),
            KernelObject::Address { link, address, is_owner_address } => {
                let Ok(link) = self.link(link).map(|link| link.index) else { return Ok(false) };
                let is_match = |entry: &interfaces::Address| entry.link == link && entry.ip == address.ip;
                if !self.addresses.iter().any(is_match)
                    || (*is_owner_address && self.requests.is_permanent(link, address.ip)?)
                {
                    return Ok(false);
                }

                self.addresses
                    .iter()
                    .filter(|entry| is_match(entry))
                    .try_for_each(|entry| self.kernel.remove(entry))?;

                self.addresses.retain(|entry| !is_match(entry));
                Ok(true)
            }
            KernelObject::Macvlan { name, mac, .. } => match self.link(name) {
                Ok(link) if link.mac == Some(*mac) => {
                    self.requests.remove_link(link.index)?;
                    self.rescan().map(|()| true)
                }
                _ => Ok(false),
            },
        }
    }

    fn install(
        &mut self,
        object: &KernelObject,
        instance: &Instance,
        was_created_here: bool,
        should_renew: bool,
    ) -> io::Result<()> {
        match object {
            KernelObject::Route { .. } | KernelObject::Rule(_) if was_created_here && !should_renew => Ok(()),
            KernelObject::Rule(rule) => self.requests.add_rule(rule),
            KernelObject::Route { route, .. } => self.requests.add_route(route, self.route_link(route)?),
            KernelObject::Macvlan { name, mac, .. }
                if self.link(name).is_ok_and(|link| link.mac == Some(*mac)) =>
            {
                if self.link(name)?.carries {
                    Ok(())
                } else {
                    self.requests.set_up(name)
                }
            }
            KernelObject::Macvlan { name, parent, mac } => {
                self.requests.add_macvlan(name, self.link(parent)?.index, *mac)?;
                isolate_macvlan_arp(name, parent)?;
                self.requests.set_up(name)?;
                self.rescan()
            }
            KernelObject::Address { link, address, is_owner_address } => {
                let link = self.link(link)?.clone();
                let exists =
                    self.addresses.iter().any(|entry| entry.link == link.index && entry.ip == address.ip);
                if exists
                    && (was_created_here && !should_renew
                        || *is_owner_address && self.requests.is_permanent(link.index, address.ip)?)
                {
                    return Ok(());
                }

                self.lease(link.index, address, exists, lvs_core::vrrp::lease(instance).as_secs() as u32)?;
                if was_created_here && !exists {
                    tracing::warn!(instance = %instance.name, address = %object, "vrrp: restored missing address");
                    // If this send fails, the next announcement reports the error.
                    let _ = self.announcer.send(&link, address.ip);
                }
                Ok(())
            }
        }
    }

    /// Adds or renews an address with a lifetime of `lease_s` seconds.
    fn lease(&mut self, link: u32, address: &Address, exists: bool, lease_s: u32) -> io::Result<()> {
        let Address { ip, prefix, broadcast, scope, .. } = *address;
        let label = address.label.clone().filter(|_| ip.is_ipv4());
        let leased = interfaces::Address {
            link,
            ip,
            prefix,
            adds_prefix_route: !address.no_prefix_route,
            broadcast,
            label,
        };

        if !exists && ip.is_ipv4() && scope != 0 {
            self.requests.add_scoped(&leased, scope, lease_s)?;
        }

        // Deprecate a leased /128 address. It can move to another host, so this host's own connections must not use it as their
        // source.
        let is_deprecated = address.is_deprecated || (prefix == 128 && lease_s != INFINITE_LIFETIME);
        self.kernel.add_or_update_address(
            &leased,
            lease_s,
            if is_deprecated { 0 } else { INFINITE_LIFETIME },
        )?;

        if !exists {
            self.addresses.push(leased);
        }
        Ok(())
    }

    /// Announces each address to the neighbours once.
    pub fn announce(&mut self, instance: &Instance) -> io::Result<()> {
        let mut result = Ok(());
        for address in instance.addresses.iter().chain(&instance.excluded) {
            let link = self.link(link_of(instance, address)).cloned();
            if address.tracks_interface || link.as_ref().is_ok_and(|link| link.carries) {
                result = result.and(link.and_then(|link| self.announcer.send(&link, address.ip)));
            }
        }

        result
    }
}

/// Makes the macvlan and its base interface each use ARP only for their own addresses. Also makes the macvlan accept packets whose
/// replies leave through the base interface.
fn isolate_macvlan_arp(name: &str, parent: &str) -> io::Result<()> {
    let settings = [
        ("ipv4", name, "arp_ignore", "1"),
        ("ipv4", name, "rp_filter", "2"),
        ("ipv4", parent, "arp_ignore", "1"),
        ("ipv4", parent, "arp_announce", "2"),
        // Otherwise all routers would derive the same address from the same MAC address.
        ("ipv6", name, "addr_gen_mode", "1"),
        ("ipv6", name, "accept_ra", "0"),
    ];

    for (family, link, setting, value) in settings {
        let path = format!("/proc/sys/net/{family}/conf/{link}/{setting}");
        let result = match std::fs::read_to_string(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound && family == "ipv6" => Ok(()),
            Ok(current) if current.trim() == value || (link == parent && current.trim() > value) => Ok(()),
            _ => std::fs::write(&path, value),
        };

        result.map_err(|e| io::Error::other(format!("{path}: {e}")))?;
    }

    Ok(())
}
