//! Decides which programs are attached to which interface.
//!
//! Every served interface has the tc program. If XDP is safe on the interface, it also has the XDP program, which passes frames
//! that it cannot forward on to tc.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use linux::interfaces::{Link, RtnetlinkSocket};
use lvs_core::model::Scheduling;
use zerocopy::{FromZeros, transmute};

use crate::bpf::asm::R0;
use crate::bpf::attach_error::AttachError;
use crate::bpf::hooks::{Hooks, InterfaceInfo};
use crate::bpf::layout::{self, LINK_ROWS, link};
use crate::bpf::maps::Maps;
use crate::bpf::sys::{Program, ProgramType};
use crate::bpf::{AcceleratorOptions, Hook, program};

const PROGRAM_NAME: &str = "plinth_lvs";
/// The device of the trap, which delivers packets from the kernel to the daemon.
const TRAP_DEVICE: &str = "plinth-lvs";
/// Number of calls of `reconcile` between two full checks while the interfaces appear unchanged.
const FULL_CHECK_PERIOD: u32 = 4;

/// An interface on which the load balancer accepts packets.
#[derive(Default)]
struct ServedInterface {
    name: String,
    has_xdp: bool,
    has_tc: bool,
    /// Why the interface does not use a faster hook.
    fallback_reason: Option<String>,
    /// The MTU at which the driver refused XDP, and the error. Retrying may briefly interrupt the link.
    xdp_rejection: Option<(u32, AttachError)>,
}

pub(crate) struct ProgramAttachments {
    hooks: Hooks,
    hook: Hook,
    scheduling: Scheduling,
    names: Vec<String>,
    tc: Program,
    /// The ids of an earlier daemon's programs.
    inherited: Vec<u32>,
    /// Loaded on demand.
    xdp: Option<Program>,
    attached_interfaces: BTreeMap<u32, ServedInterface>,
    /// The flags of each interface that has a row in the map of interfaces.
    flags: BTreeMap<u32, u16>,
    /// The current contents of the map of interfaces, by row.
    rows: BTreeMap<usize, layout::Link>,
    /// The index and MTU of each interface at the last check.
    last_links: Vec<(u32, u32)>,
    calls_until_check: u32,
}

fn load(maps: &Maps, kind: ProgramType, scheduling: Scheduling) -> io::Result<Program> {
    let program = Program::load(kind, PROGRAM_NAME, &program::forwarding_program(maps, kind, scheduling)?)?;
    maps.all().try_for_each(|map| program.bind_map(map))?;
    Ok(program)
}

enum HookOwner {
    Unattached,
    /// This daemon or an earlier one.
    Plinth(Program),
    Other(String),
}

impl HookOwner {
    fn of(id: Option<u32>) -> HookOwner {
        match id.map(|id| (id, Program::by_id(id))) {
            None => HookOwner::Unattached,
            Some((_, Ok(program))) if program.name == PROGRAM_NAME => HookOwner::Plinth(program),
            Some((id, Ok(program))) if !program.name.is_empty() => {
                HookOwner::Other(format!("{id} ({})", program.name))
            }
            Some((id, _)) => HookOwner::Other(id.to_string()),
        }
    }
}

/// Returns the programs that an earlier daemon left attached.
pub(crate) fn leftover_programs(hooks: &Hooks) -> io::Result<Vec<Program>> {
    let mut ids = BTreeSet::new();
    for device in hooks.devices()? {
        ids.extend(device.xdp.into_iter().chain(hooks.tc(device.index)?));
    }

    let ours =
        |id| if let HookOwner::Plinth(program) = HookOwner::of(Some(id)) { Some(program) } else { None };
    Ok(ids.into_iter().rev().filter_map(ours).collect())
}

/// Detaches those of our programs whose ID matches `should_detach`.
fn detach(hooks: &Hooks, device: &InterfaceInfo, should_detach: impl Fn(u32) -> bool) -> io::Result<()> {
    let ours = |id: Option<u32>| {
        if let HookOwner::Plinth(program) = HookOwner::of(id.filter(|id| should_detach(*id))) {
            Some(program)
        } else {
            None
        }
    };

    let xdp = ours(device.xdp).map_or(Ok(()), |program| hooks.set_xdp(device.index, Some(&program), None));
    let tc = hooks.tc(device.index).and_then(|id| ours(id).map_or(Ok(()), |_| hooks.clear_tc(device.index)));
    match xdp.and(tc) {
        Err(e) if e.raw_os_error() == Some(libc::ENODEV) => Ok(()),
        result => result,
    }
}

fn detach_all(hooks: &Hooks, should_detach: impl Fn(u32) -> bool) -> io::Result<()> {
    // A failure on one interface does not stop the others from being detached.
    let results: Vec<_> =
        hooks.devices()?.iter().map(|device| detach(hooks, device, &should_detach)).collect();
    results.into_iter().collect()
}

/// Detaches Plinth's programs from all interfaces, whichever daemon attached them. This also frees their connection table. A daemon
/// calls this function if it forwards packets without BPF.
pub fn withdraw() -> io::Result<()> {
    detach_all(&Hooks::open()?, |_| true)
}

/// Returns the reason not to try XDP on this device, if any.
fn xdp_skip_reason(hook: Hook, device: &InterfaceInfo) -> Option<AttachError> {
    match (hook, device.kind.as_deref(), device.bus.as_deref()) {
        (Hook::Tc, ..) => Some(AttachError::TcRequested),
        (Hook::Xdp, ..) | (Hook::Auto, None, Some("pci")) => None,
        (Hook::Auto, Some("veth"), _) => Some(AttachError::Veth),
        (Hook::Auto, Some(kind), _) => Some(AttachError::VirtualDevice(kind.into())),
        (Hook::Auto, None, bus) => Some(AttachError::NotPci(bus.map(Into::into))),
    }
}

fn is_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

impl ProgramAttachments {
    pub fn new(hooks: Hooks, options: &AcceleratorOptions, maps: &Maps) -> io::Result<ProgramAttachments> {
        let rows = (0..LINK_ROWS)
            .map(|row| (row, maps.links.get(row)))
            .filter(|(_, link)| link.index != 0)
            .collect();

        let hook = options.hook;
        let scheduling = options.scheduling;
        let names = options.interfaces.clone();
        let tc = load(maps, ProgramType::Tc, scheduling)?;
        let (attached_interfaces, flags, last_links) = Default::default();
        let inherited = leftover_programs(&hooks)?.iter().map(|program| program.id).collect();

        Ok(ProgramAttachments {
            hooks,
            inherited,
            hook,
            scheduling,
            names,
            tc,
            xdp: None,
            attached_interfaces,
            flags,
            rows,
            last_links,
            calls_until_check: 0,
        })
    }

    pub fn program(&mut self, maps: &Maps, kind: ProgramType) -> io::Result<&Program> {
        Ok(match (kind, &mut self.xdp) {
            (ProgramType::Tc, _) => &self.tc,
            (ProgramType::Xdp, Some(loaded)) => loaded,
            (ProgramType::Xdp, none) => none.insert(load(maps, kind, self.scheduling)?),
        })
    }

    /// Assigns rows to the interfaces and, if `should_attach` is set, attaches their programs. Returns the interfaces that have a row.
    pub fn reconcile(
        &mut self,
        kernel: &RtnetlinkSocket,
        maps: &Maps,
        should_attach: bool,
    ) -> io::Result<Vec<Link>> {
        let mut all = kernel.links()?;
        all.retain(|link| (link.mac.is_some() || link.is_loopback) && link.name != TRAP_DEVICE);
        all.sort_by_key(|link| link.index);

        let mut taken = BTreeSet::new();
        let links: Vec<Link> =
            all.iter().filter(|link| taken.insert(link.index as usize % LINK_ROWS)).cloned().collect();
        let current_links: Vec<_> = all.iter().map(|link| (link.index, link.mtu)).collect();

        self.calls_until_check = self.calls_until_check.saturating_sub(1);
        if should_attach && (self.calls_until_check == 0 || current_links != self.last_links) {
            self.calls_until_check = FULL_CHECK_PERIOD;
            self.last_links = current_links;
            self.attach(kernel, maps, &all, &links)?;
        }

        let row = |link: &Link| {
            let mac = link.mac.unwrap_or_default();
            let flags = self.flags.get(&link.index).copied().unwrap_or(0);
            (
                link.index as usize % LINK_ROWS,
                layout::Link { mac: transmute!(mac), flags, index: link.index.into() },
            )
        };

        let rows: BTreeMap<_, _> = links.iter().map(row).collect();
        for (at, new) in rows.iter().filter(|(at, new)| self.rows.get(at) != Some(new)) {
            maps.links.write_field(*at, R0.to(), new);
        }

        for at in self.rows.keys().filter(|at| !rows.contains_key(at)) {
            maps.links.write_field(*at, R0.to(), &layout::Link::new_zeroed());
        }

        self.rows = rows;
        Ok(links)
    }

    fn attach(
        &mut self,
        kernel: &RtnetlinkSocket,
        maps: &Maps,
        all: &[Link],
        with_row: &[Link],
    ) -> io::Result<()> {
        let addresses = kernel.addresses()?.into_iter().filter(|address| !is_link_local(address.ip));
        let addressed: BTreeSet<u32> = addresses.map(|address| address.link).collect();
        let devices: BTreeMap<u32, InterfaceInfo> =
            self.hooks.devices()?.into_iter().map(|one| (one.index, one)).collect();
        let mut previous = std::mem::take(&mut self.attached_interfaces);

        for link in all.iter().filter(|link| !link.is_loopback) {
            let (Some(device), old) = (devices.get(&link.index), previous.remove(&link.index)) else {
                continue;
            };

            let is_needed = !device.has_master && (old.is_some() || addressed.contains(&link.index));
            if !(self.names.contains(&link.name) || self.names.is_empty() && is_needed) {
                detach(&self.hooks, device, |_| true)?;
                continue;
            }

            let old_view = old.as_ref().map(ServedInterface::view);
            let mut interface = ServedInterface { name: link.name.clone(), ..old.unwrap_or_default() };

            if with_row.iter().any(|other| other.index == link.index) {
                self.attach_programs(maps, &mut interface, link, device);
            } else {
                interface.fallback_reason = Some(format!(
                    "its interface index collides with another interface's, modulo {LINK_ROWS}"
                ));
            }

            if old_view != Some(interface.view()) {
                let (name, data_path, reason) = interface.view();
                tracing::info!(
                    interface = %name,
                    path = %data_path,
                    reason = reason.as_deref(),
                    "lvs: selected the interface's data path"
                );
            }

            self.attached_interfaces.insert(link.index, interface);
        }

        self.flags.clear();
        if self.xdp.is_some() {
            let senders = self.hooks.xdp_senders()?;
            self.flags.extend(
                devices
                    .values()
                    .map(|device| (device.index, self.flags_of(device, senders.as_deref())))
                    .collect::<Vec<_>>(),
            );
        }

        Ok(())
    }

    /// Returns the flags for a device's row. A NIC has XDP transmit queues only while an XDP program is attached to it. A veth has
    /// such queues while its peer has an XDP program or has GRO enabled.
    fn flags_of(&self, device: &InterfaceInfo, senders: Option<&[u32]>) -> u16 {
        let has_xdp = self.attached_interfaces.get(&device.index).is_some_and(|interface| interface.has_xdp);
        let can_transmit =
            senders.map_or(has_xdp && self.hook == Hook::Xdp, |all| all.contains(&device.index));

        let (can_xdp_tx, can_redirect_to) = if device.kind.as_deref() == Some("veth") {
            (can_transmit, can_transmit)
        } else {
            (has_xdp, has_xdp && can_transmit)
        };

        (if can_xdp_tx { link::CAN_XDP_TX } else { 0 })
            | if can_redirect_to { link::CAN_REDIRECT_TO } else { 0 }
    }

    fn attach_programs(
        &mut self,
        maps: &Maps,
        interface: &mut ServedInterface,
        link: &Link,
        device: &InterfaceInfo,
    ) {
        let tc = self.ensure_tc_attached(link.index);
        let xdp = self.ensure_xdp_attached(maps, interface, link, device);
        interface.has_tc = tc.is_ok();
        interface.has_xdp = xdp.is_ok();
        interface.fallback_reason = xdp
            .err()
            .map(|reason| tc.err().map_or(reason.to_string(), |tc_error| format!("{reason}; {tc_error}")));
    }

    fn ensure_tc_attached(&self, link: u32) -> Result<(), AttachError> {
        let failed = |e| AttachError::TcRejected(Arc::new(e));
        let id = self.hooks.tc(link).map_err(failed)?;
        if id == Some(self.tc.id) {
            return Ok(());
        }

        match HookOwner::of(id) {
            HookOwner::Other(other) => Err(AttachError::TcOccupied(other)),
            _ => self.hooks.set_tc(link, &self.tc).map_err(failed),
        }
    }

    fn ensure_xdp_attached(
        &mut self,
        maps: &Maps,
        interface: &mut ServedInterface,
        link: &Link,
        device: &InterfaceInfo,
    ) -> Result<(), AttachError> {
        if device.xdp.is_some() && device.xdp == self.xdp.as_ref().map(|program| program.id) {
            return Ok(());
        }

        let owner = HookOwner::of(device.xdp);
        let old = if let HookOwner::Plinth(program) = &owner { Some(program) } else { None };
        let rejection =
            interface.xdp_rejection.clone().filter(|(mtu, _)| *mtu == link.mtu).map(|(_, reason)| reason);
        let reason = match (xdp_skip_reason(self.hook, device).or(rejection), &owner) {
            (Some(reason), _) => reason,
            (None, HookOwner::Other(other)) => AttachError::XdpOccupied(other.clone()),
            (None, _) => {
                let loaded = self.program(maps, ProgramType::Xdp).map(drop);
                let reason =
                    match loaded.and_then(|()| self.hooks.set_xdp(link.index, old, self.xdp.as_ref())) {
                        Ok(()) => return Ok(()),
                        Err(e) if e.raw_os_error() == Some(libc::EOPNOTSUPP) => AttachError::XdpUnsupported,
                        Err(e) => AttachError::XdpRejected { mtu: link.mtu, error: Arc::new(e) },
                    };

                interface.xdp_rejection.insert((link.mtu, reason)).1.clone()
            }
        };

        // Detach the old program, which would otherwise keep forwarding with a table that no daemon maintains.
        match old.map(|old| self.hooks.set_xdp(link.index, Some(old), None)) {
            Some(Err(e)) => {
                Err(AttachError::StaleXdpProgram { reason: Box::new(reason), error: Arc::new(e) })
            }
            _ => Err(reason),
        }
    }

    /// Detaches this daemon's programs and those it inherited, but not programs that another daemon has attached in their place.
    pub fn close(&mut self) -> io::Result<()> {
        let own_ids = [Some(&self.tc), self.xdp.as_ref()].map(|program| program.map(|program| program.id));
        detach_all(&self.hooks, |id| own_ids.contains(&Some(id)) || self.inherited.contains(&id))?;
        self.attached_interfaces.clear();
        Ok(())
    }

    pub fn views(&self) -> Vec<(String, String, Option<String>)> {
        self.attached_interfaces.values().map(ServedInterface::view).collect()
    }

    pub fn problems(&self) -> Vec<String> {
        let missing = self.names.iter().filter(|name| {
            !self.last_links.is_empty()
                && self.attached_interfaces.values().all(|interface| interface.name != **name)
        });

        let mut problems: Vec<_> =
            missing.map(|name| format!("Ethernet interface {name} not found")).collect();

        for (index, interface) in &self.attached_interfaces {
            if interface.has_xdp && self.flags.get(index).is_none_or(|flags| *flags == 0) {
                problems.push(format!(
                    "{} cannot transmit with XDP and falls back to tc: run `ethtool -K PEER gro on` for its peer",
                    interface.name
                ));
            }
        }

        problems
    }
}

impl ServedInterface {
    fn view(&self) -> (String, String, Option<String>) {
        let data_path = if self.has_xdp {
            "xdp"
        } else if self.has_tc {
            "tc"
        } else {
            "packet"
        };
        (self.name.clone(), data_path.to_owned(), self.fallback_reason.clone())
    }
}
