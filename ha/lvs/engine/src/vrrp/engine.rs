//! The VRRP thread. It feeds events to the state machine and performs the resulting actions.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use base::{Mono, lock};
use lvs_core::model::vrrp::{Instance, VrrpConfig};
use lvs_core::vrrp::{VrrpAction, VrrpPacket, VrrpStateMachine};
use reactor::clock::now;
use runtime::health;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::vrrp::address_manager::{AddressManager, InstanceFailure};
use crate::vrrp::notifier::Notifier;
use crate::vrrp::rtnetlink::LinkEvents;
use crate::vrrp::shared::VrrpShared;
use crate::vrrp::sockets::{ReceivedPacket, VrrpSockets};
use crate::vrrp::trackers::Trackers;

/// The interval between renewals of the address leases: a quarter of the shortest lease.
const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_millis(750);
/// The maximum interval between updates of the views and calls to `may_take_over`.
const VIEW_UPDATE_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for notify scripts at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

pub struct VrrpEngine {
    shared: Arc<VrrpShared>,
    may_take_over: Arc<dyn Fn() -> bool + Send + Sync>,
    config: VrrpConfig,
    state_machine: VrrpStateMachine,
    address_manager: AddressManager,
    sockets: VrrpSockets,
    events: LinkEvents,
    trackers: Trackers,
    notifier: Notifier,
    /// The instances whose addresses are configured on the host.
    masters: Vec<String>,
    renew_at: Mono,
    next_view_update_at: Mono,
}

impl VrrpEngine {
    pub fn new(
        shared: Arc<VrrpShared>,
        may_take_over: Arc<dyn Fn() -> bool + Send + Sync>,
    ) -> io::Result<VrrpEngine> {
        Ok(VrrpEngine {
            may_take_over,
            config: VrrpConfig::default(),
            state_machine: VrrpStateMachine::default(),
            address_manager: AddressManager::open()?,
            sockets: VrrpSockets::default(),
            events: LinkEvents::open()?,
            trackers: Trackers::new(shared.clone()),
            notifier: Notifier::default(),
            masters: Vec::new(),
            renew_at: Mono::ZERO,
            next_view_update_at: Mono::ZERO,
            shared,
        })
    }

    pub fn run(mut self) {
        let probe = health::Probe::new(health::ProbeSubject {
            name: "the VRRP thread".into(),
            scope: health::FailureScope::Device(lvs_core::model::HEALTH_SCOPE.into()),
            stall_timeout: lvs_core::model::STALL_TIMEOUT,
            remedy: "no VRRP adverts are being sent; run `systemctl restart plinthd`".into(),
        });
        loop {
            let in_flight = probe.track_request();

            // It is not an error if there is nothing to read.
            let _ = rustix::io::read(&self.shared.wakeup_fd, &mut [0u8; 8]);
            let commands = std::mem::take(&mut *lock(&self.shared.commands));
            let config = if commands.is_stopping { Some(self.only_statics()) } else { commands.config };
            let has_new_config = config.is_some_and(|config| self.set(config));
            let deadline = self.run_iteration(has_new_config);

            if let Some(applied) = commands.applied {
                // The caller may have stopped waiting.
                let _ = applied.try_send(());
            }

            if commands.is_stopping {
                return self.notifier.wait(SHUTDOWN_TIMEOUT);
            }

            if self.config.instances.is_empty() {
                self.sockets = VrrpSockets::default();
            }

            drop(in_flight);
            self.wait(deadline);
        }
    }

    /// Returns the configuration to apply at shutdown. It keeps the static addresses and routes, because an upgrade must not take the
    /// host off its network.
    fn only_statics(&self) -> VrrpConfig {
        let VrrpConfig { static_addresses, static_routes, static_rules, .. } = self.config.clone();
        VrrpConfig { static_addresses, static_routes, static_rules, ..VrrpConfig::default() }
    }

    /// Applies `config`, and returns whether it was accepted.
    fn set(&mut self, config: VrrpConfig) -> bool {
        if let Err(reason) = config.check() {
            tracing::error!(error = %reason, "vrrp: invalid configuration; nothing was changed");
            return false;
        }

        self.state_machine.set(&config, now());
        self.address_manager.set(&config.instances);
        self.trackers.set(&config);
        self.config = config;
        true
    }

    fn wait(&self, deadline: Mono) {
        let is_idle = self.config == VrrpConfig::default();
        let events = Some(&self.events.0).filter(|_| !is_idle);
        let sockets = self.sockets.sockets().chain([&self.shared.wakeup_fd]).chain(events);
        let mut watched: Vec<PollFd> = sockets.map(|socket| PollFd::new(socket, PollFlags::IN)).collect();

        let limit = Timespec {
            tv_sec: 0,
            tv_nsec: deadline.since(now()).min(VIEW_UPDATE_INTERVAL).subsec_nanos().into(),
        };

        // An interrupted wait merely ends early.
        let _ = poll(&mut watched, Some(&limit).filter(|_| !is_idle));
    }

    fn run_iteration(&mut self, has_new_config: bool) -> Mono {
        // Read the clock before receiving, so that every packet that has arrived by `now` is processed before a timer counts as
        // expired.
        let now = now();
        let should_renew = has_new_config || now >= self.renew_at;
        let should_rescan = self.events.drain() || should_renew;
        if should_rescan {
            match self.address_manager.rescan() {
                Ok(()) => {
                    self.address_manager.reconcile_statics(&self.config);
                    self.state_machine.set_links(self.address_manager.tracked_links());
                }
                Err(e) => tracing::warn!(error = %e, "vrrp: cannot list the interfaces"),
            }
            self.listen(now);
        }

        if should_renew {
            self.renew_at = now + LEASE_RENEWAL_INTERVAL;
        }

        self.state_machine.set_may_become_master((self.may_take_over)());
        for (object, reading) in self.trackers.readings() {
            self.state_machine.read(&object, reading, now);
        }

        self.receive(now);
        let deadline = self.state_machine.tick(now);

        if should_rescan || self.have_masters_changed() {
            self.reconcile_addresses(should_renew, now);
        }

        let actions = self.state_machine.actions();
        let has_log_lines =
            actions.iter().any(|(_, action)| matches!(action, VrrpAction::LogInfo(_) | VrrpAction::Warn(_)));

        for (name, action) in actions {
            self.perform_action(&name, action, now);
        }

        if has_new_config || has_log_lines || now >= self.next_view_update_at {
            let views = self.state_machine.views(now);
            (*lock(&self.shared.views), self.next_view_update_at) = (views, now + VIEW_UPDATE_INTERVAL);
        }
        deadline
    }

    /// Opens the sockets and joins the groups. An instance that cannot receive the other routers' adverts must not be master.
    fn listen(&mut self, now: Mono) {
        let mut groups = BTreeSet::new();
        for instance in &self.config.instances {
            let excluded_families = instance.excluded.iter().map(|address| address.ip.is_ipv6());
            let mut result =
                excluded_families.chain([instance.is_v6()]).try_for_each(|is_v6| self.sockets.open(is_v6));

            if let (Ok(link), true) =
                (self.address_manager.link(&instance.interface), instance.peers.is_empty())
            {
                groups.insert((link.index, instance.multicast_group()));
                result = result.and(self.sockets.join(link.index, instance.multicast_group()));
            }

            match result {
                Err(e) if e.raw_os_error() != Some(libc::ENODEV) => {
                    let hint =
                        if e.kind() == io::ErrorKind::PermissionDenied { "; VRRP requires root" } else { "" };
                    self.state_machine.report_address_failure(
                        &instance.name,
                        format!("cannot listen for adverts: {e}{hint}"),
                        now,
                    );
                }
                _ => {}
            }
        }

        self.sockets.retain_groups(&groups);
    }

    fn receive(&mut self, now: Mono) {
        let links = self.address_manager.links();
        let name = |index: u32| links.iter().find(|link| link.index == index).map(|link| &link.name);
        self.sockets.receive(|received| match received {
            ReceivedPacket::Advert(link, packet) => {
                if let Some(name) = name(link) {
                    self.state_machine.handle_packet(&VrrpPacket { interface: name.clone(), ..packet }, now);
                }
            }
            ReceivedPacket::Claim(link, claim) => {
                if let Some(name) =
                    name(link).filter(|_| links.iter().all(|local_link| local_link.mac != Some(claim.mac)))
                {
                    self.state_machine.claimed(name, claim, now);
                }
            }
        });
    }

    fn have_masters_changed(&self) -> bool {
        !self.state_machine.masters().map(|instance| &instance.name).eq(&self.masters)
    }

    /// Reconciles the host's addresses with the current masters. The loop terminates because each further iteration has fewer
    /// masters.
    fn reconcile_addresses(&mut self, should_renew: bool, now: Mono) {
        loop {
            self.masters = self.state_machine.masters().map(|instance| instance.name.clone()).collect();
            for InstanceFailure { instance, reason, is_fault } in
                self.address_manager.reconcile_addresses(self.state_machine.masters(), should_renew)
            {
                match is_fault {
                    true => self.state_machine.report_address_failure(&instance, reason, now),
                    false => self.state_machine.record_problem(&instance, "kernel", reason, now),
                }
            }

            if !self.have_masters_changed() {
                return;
            }
        }
    }

    fn instance(&self, name: &str) -> Option<&Instance> {
        self.config.instances.iter().find(|instance| instance.name == name)
    }

    fn send(&self, name: &str, packet: &VrrpPacket) -> io::Result<()> {
        let from_macvlan = |instance: &&Instance| !instance.vmac_xmit_base && instance.peers.is_empty();
        let macvlan = self.instance(name).filter(from_macvlan).and_then(|instance| instance.vmac.as_ref());

        // Fall back to the base interface, because the last advert is sent after the macvlan has been removed.
        let link = macvlan.and_then(|name| self.address_manager.link(name).ok());
        match link.or(self.address_manager.link(&packet.interface).ok()).filter(|link| link.carries) {
            Some(link) => self.sockets.send(link.index, packet),
            None => Ok(()),
        }
    }

    fn perform_action(&mut self, name: &str, action: VrrpAction, now: Mono) {
        match action {
            VrrpAction::Send(packet) => {
                if let Err(e) = self.send(name, &packet) {
                    let message = format!("cannot send an advert to {}: {e}", packet.destination);
                    self.state_machine.record_problem(name, "send", message, now);
                }
            }
            VrrpAction::Announce(repeat) => {
                let Some(instance) = self.state_machine.masters().find(|master| master.name == name) else {
                    return;
                };
                if let Err(e) = (0..repeat).try_for_each(|_| self.address_manager.announce(instance)) {
                    self.state_machine.record_problem(
                        name,
                        "announce",
                        format!("cannot announce an address: {e}"),
                        now,
                    );
                }
            }
            VrrpAction::Run(script) => self.notifier.run(name, script),
            VrrpAction::LogInfo(message) => tracing::info!("vrrp: {name}: {message}"),
            VrrpAction::Warn(message) => tracing::warn!("vrrp: {name}: {message}"),
        }
    }
}
