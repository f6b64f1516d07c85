//! Diverts the packets that the daemon forwards itself from the kernel's network stack to the forwarder, and sends the forwarder's
//! output.
//!
//! ```text
//!   input: first packets ───────────────┐ dup        mirred                ┌─▶ raw socket: to a server or a client
//!   prerouting: later packets, replies ─┼─────▶ lo ────▶ TAP ─▶ forwarder ─┤
//!   output: local clients and servers ──┘                                  └─▶ TAP, mirred: reinjected on its own interface
//! ```
//!
//! Design notes:
//!
//! - The trap uses nftables rules, because they see the firewall's marks and verdicts and the host's own packets. AF_PACKET sees none
//!   of these. Netfilter queues are missing from some kernels. A routing rule would need `ip_forward`, and would not apply to the
//!   host's own addresses, because the kernel looks those up first.
//! - The TAP device has no offloads, so the kernel segments merged packets and completes checksums before the daemon reads them.
//! - The rules drop the packets that they have copied, and both the rules and the device outlive the daemon. Clients therefore
//!   get no reset while the daemon is down.
//! - The rules record clients that connect to a real server directly, and those clients get their replies without the daemon.
//! - As with ip_vs, conntrack tracks a connection's first packet but never confirms it. All other packets of services are
//!   untracked, so neither masquerading nor half-seen connections interfere with them.

mod blocked_services;
mod bridges;
mod bypassed_chains;
mod capture;
mod divert;
mod flush_watcher;
mod nft;
mod packet_thread;
mod raw_output;
mod reinject;
mod rules;
mod ruleset_names;
mod source_nat;
mod stamp;
mod sys;
mod tap_device;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use base::Mono;
use linux::interfaces;
pub use lvs_api::TrapView;
use lvs_core::model::{Scheduling, Server, Service, ServiceKey, SharedPlane};
use reactor::clock;

pub use crate::trap::blocked_services::{BlockedService, BlockingStage};
use crate::trap::bridges::Bridges;
use crate::trap::bypassed_chains::BaseChainKind;
use crate::trap::capture::{CaptureSet, CaptureTracker};
pub use crate::trap::flush_watcher::FlushWatcher;
use crate::trap::nft::Nft;
use crate::trap::packet_thread::{ClosedServices, PacketThread};
pub use crate::trap::source_nat::{OutgoingFlow, SourceNatRules};
pub use crate::trap::tap_device::NAME as DEVICE;
use crate::trap::tap_device::TapDevice;

/// How long a packet that the firewall rejected is reported as a problem.
const REJECTION_REPORT_TIME: Duration = Duration::from_secs(10);
/// After another program changes the ruleset, rules that appear intact are rewritten at most this often.
const RULE_REWRITE_INTERVAL: Duration = Duration::from_secs(30);
const OUTPUT_BLOCKED_MESSAGE: &str = "the firewall's output chain drops the director's packets: begin it with `ct state untracked accept` (iptables: `-m conntrack --ctstate UNTRACKED -j ACCEPT`)";
const CAPABILITIES_HINT: &str =
    "; on a director, plinthd must run as root, with CAP_NET_ADMIN and CAP_NET_RAW";

/// Adds context to an error.
fn error_context(context: &str) -> impl Fn(io::Error) -> io::Error {
    move |e| {
        let hint = if e.raw_os_error() == Some(libc::EPERM) { CAPABILITIES_HINT } else { "" };
        io::Error::new(e.kind(), format!("{context}: {e}{hint}"))
    }
}

/// Treats the error `number` as success.
fn tolerate_errno<T>(number: i32, result: io::Result<T>) -> io::Result<()> {
    result.map(drop).or_else(|e| if e.raw_os_error() == Some(number) { Ok(()) } else { Err(e) })
}

/// Diverts the packets of services to the daemon, and forwards them as a plane decides. Once the `PacketTrap` value has been dropped, the
/// kernel discards those packets. The trap operates in the calling thread's network namespace.
pub struct PacketTrap {
    plane: SharedPlane,
    scheduling: Scheduling,
    closed: ClosedServices,
    nft: Nft,
    /// The packet thread and its device, or `None` while the device cannot be recreated.
    running: Option<(PacketThread, TapDevice)>,
    /// `None` while the rules are those of an earlier daemon.
    capture_tracker: Option<CaptureTracker>,
    /// The bridges that the current rules refer to.
    bridges: Bridges,
    /// The kernel's ruleset generation when our rules were written, or `None` if they need to be written.
    generation: Option<u32>,
    /// The handles of our rules, and when they were written.
    installed_rules: Option<(Vec<u64>, Mono)>,
    repairs: u64,
    bypassed_chains: Vec<String>,
    source_nat_chains: Vec<String>,
    problem: Option<String>,
}

impl PacketTrap {
    /// Takes over an earlier daemon's state, or creates the device. No rule changes until [`Self::set`] is called.
    pub fn start(plane: SharedPlane, scheduling: Scheduling) -> io::Result<PacketTrap> {
        let mut trap = PacketTrap {
            plane,
            scheduling,
            closed: ClosedServices::default(),
            nft: Nft::open()?,
            running: None,
            capture_tracker: None,
            bridges: Bridges::default(),
            generation: None,
            installed_rules: None,
            repairs: 0,
            bypassed_chains: Vec::new(),
            source_nat_chains: Vec::new(),
            problem: None,
        };

        trap.reopen()?;
        Ok(trap)
    }

    fn reopen(&mut self) -> io::Result<()> {
        self.running = None;
        self.generation = None;

        let device = TapDevice::open()?;
        self.running =
            Some((PacketThread::start(&device, Arc::clone(&self.plane), Arc::clone(&self.closed))?, device));
        Ok(())
    }

    /// Replaces the set of services. Once this returns, the packets of these services and the replies of their servers are
    /// captured. After an error, [`Self::reconcile`] retries.
    pub fn set(&mut self, table: &[(Service, Vec<Server>)]) -> io::Result<()> {
        if self.capture_tracker.get_or_insert_default().set(table, clock::now()) {
            self.generation = None;
        }
        if self.generation.is_some() { Ok(()) } else { self.repair_rules() }
    }

    /// Like [`Self::set`], but keeps all other services. The cost does not depend on how many other services exist. If no table has
    /// been set yet, does nothing and returns false.
    pub fn add(&mut self, services: &[(Service, Vec<Server>)]) -> io::Result<bool> {
        let Some(capture_tracker) = &mut self.capture_tracker else { return Ok(false) };
        let new = capture_tracker.add(services);
        base::lock(&self.closed).retain(|key| services.iter().all(|(service, _)| service.key != *key));

        let needs_routes = new.servers.iter().any(|(_, endpoint)| endpoint.ip().is_loopback());
        if new != CaptureSet::default() {
            let generation = self.generation.take().filter(|_| new.families.is_empty() && !needs_routes);
            // If the sets are gone, `repair_rules` writes all rules and reports any error.
            let added = generation.filter(|_| self.nft.run(&rules::elements(&new)).is_ok());
            self.generation = added.map(|generation| generation.wrapping_add(1));
        }

        if self.generation.is_some() { Ok(true) } else { self.repair_rules().map(|()| true) }
    }

    /// Sets the services that are being drained. A new connection to one of them goes to the host instead of being refused.
    pub fn set_closing_services(&mut self, services: BTreeSet<ServiceKey>) {
        *base::lock(&self.closed) = services;
    }

    /// Whether a firewall reload has deleted the rules, so that [`Self::reconcile`] is urgent.
    pub fn is_flushed(&self) -> bool {
        self.generation.is_some() && !self.nft.has_table()
    }

    /// Deletes our rules if they were loaded from a saved ruleset and the TAP device does not exist. Such rules would drop the packets
    /// of former services. Returns whether any rules were deleted.
    pub fn remove_stale_rules() -> io::Result<bool> {
        // A host without nftables has no rules.
        let Some(nft) = Nft::open().ok().filter(Nft::has_table) else { return Ok(false) };
        if interfaces::RtnetlinkSocket::open()?.links()?.iter().any(|link| link.name == DEVICE) {
            return Ok(false);
        }

        nft.run(&rules::removal()).map(|()| true)
    }

    /// Recreates anything that another program has removed. Call this once per second.
    pub fn reconcile(&mut self) {
        if self.capture_tracker.as_mut().is_some_and(|capture_tracker| capture_tracker.expire(clock::now())) {
            self.generation = None;
        }

        let problem = match self
            .repair_rules()
            .and_then(|()| self.find_bypassed_chains())
            .and_then(|()| self.is_output_blocked())
        {
            Ok(is_blocked) => is_blocked.then(|| OUTPUT_BLOCKED_MESSAGE.to_owned()),
            Err(e) => Some(e.to_string()),
        };

        if let Some(problem) = problem.as_ref().filter(|_| problem != self.problem) {
            tracing::warn!("lvs: {problem}");
        }

        self.problem = problem;
    }

    fn repair_rules(&mut self) -> io::Result<()> {
        if !self.running.as_ref().map_or(Ok(false), |(packet_thread, device)| {
            device.ensure_up().map(|is_same_device| is_same_device && packet_thread.is_running())
        })? {
            self.reopen()?;
            self.repairs += 1;
            tracing::warn!(device = %DEVICE, "lvs: recreated the TAP device, which was removed or changed");
        }

        let (Some((_, device)), Some(CaptureTracker { capture_set, .. })) =
            (&self.running, &self.capture_tracker)
        else {
            return Ok(());
        };

        // A routing error must not keep the other services from being captured.
        let routed = device.route(capture_set);

        // Reading the links fails if they change meanwhile. The next reconciliation reads them again.
        if let Some(bridges) = device.bridges().ok().filter(|bridges| *bridges != self.bridges) {
            self.bridges = bridges;
            self.generation = None;
        }

        let before = self.nft.generation()?;

        // Most ruleset changes affect only other programs' rules, so skip the rewrite while our handles are unchanged. If a program
        // changes our sets but not our rules, the repair therefore waits until `RULE_REWRITE_INTERVAL` has passed.
        let is_intact = |(handles, at): &(Vec<u64>, Mono)| {
            clock::now().since(*at) < RULE_REWRITE_INTERVAL
                && self.nft.handles().is_ok_and(|now| now == *handles)
        };

        if self.generation.is_none_or(|written_generation| {
            written_generation != before && !self.installed_rules.as_ref().is_some_and(is_intact)
        }) {
            if self.generation.take().is_some() && !self.nft.has_table() {
                self.repairs += 1;
                tracing::warn!("lvs: the director's nftables rules were flushed; restoring them");
            }

            let text = rules::text(capture_set, device.mac, &self.bridges, self.scheduling);

            // If the tables were written by another version or for another device, they cannot be updated in place, so recreate them.
            self.nft.run(&text).or_else(|_| self.nft.run(&(rules::removal() + &text)))?;
            self.generation = Some(before.wrapping_add(1));

            let handles = self.nft.handles().ok().filter(|_| self.nft.generation().ok() == self.generation);
            self.installed_rules = handles.map(|handles| (handles, clock::now()));
        }

        routed
    }

    fn find_bypassed_chains(&mut self) -> io::Result<()> {
        let translates = self
            .capture_tracker
            .as_ref()
            .is_some_and(|capture_tracker| !capture_tracker.capture_set.servers.is_empty());

        let mut find = |is_relevant: bool, kind| {
            if is_relevant {
                self.nft.bypassed(kind).map_err(error_context("cannot inspect the firewall's chains"))
            } else {
                Ok(Vec::new())
            }
        };

        let chains = find(self.scheduling == Scheduling::BeforeFirewall, BaseChainKind::Filter)?;
        self.source_nat_chains = find(translates, BaseChainKind::SourceNat)?;

        for chain in chains.iter().filter(|chain| !self.bypassed_chains.contains(chain)) {
            tracing::warn!(
                %chain,
                "lvs: service traffic bypasses this firewall chain, so it protects no service"
            );
        }

        self.bypassed_chains = chains;
        Ok(())
    }

    fn is_output_blocked(&self) -> io::Result<bool> {
        let (Some((_, device)), Some(capture_tracker)) = (&self.running, &self.capture_tracker) else {
            return Ok(false);
        };
        capture_tracker.capture_set.families.iter().try_fold(false, |is_blocked, family| {
            Ok(is_blocked || raw_output::is_blocked(*family, device.index)?)
        })
    }

    /// Returns the services whose new connections the host's firewall or routing has recently stopped, in the order of
    /// `services`.
    pub fn blocked(&mut self, services: impl Iterator<Item = ServiceKey>) -> io::Result<Vec<BlockedService>> {
        const REPORTED_MAX: usize = 32;

        let mut obstacles = BTreeMap::new();
        for family in
            self.capture_tracker.iter().flat_map(|capture_tracker| &capture_tracker.capture_set.families)
        {
            obstacles.append(&mut blocked_services::obstacles(&self.nft, *family)?);
        }

        if obstacles.is_empty() {
            return Ok(Vec::new());
        }

        let chains = self.nft.bypassed(BaseChainKind::Filter)?;
        let kernel = interfaces::RtnetlinkSocket::open()?;
        let is_local = |ip| kernel.route(ip).is_ok_and(|route| route.is_local);
        let explain =
            |service| Some(BlockedService::new(service, *obstacles.get(&service)?, &chains, is_local));

        Ok(services.filter_map(explain).take(REPORTED_MAX).collect())
    }

    /// The trap's counters and problems.
    pub fn view(&self) -> TrapView {
        let mut problems = Vec::from_iter(self.problem.clone());
        let Some((packet_thread, _)) = &self.running else {
            return TrapView { repairs: self.repairs, problems, ..TrapView::default() };
        };

        let counters = packet_thread.thread_counters();
        let recent_failure =
            counters.failure.as_ref().filter(|(_, when)| clock::now().since(*when) < REJECTION_REPORT_TIME);
        if problems.is_empty() && recent_failure.is_some_and(|(e, _)| e.raw_os_error() == Some(libc::EPERM)) {
            problems.push(OUTPUT_BLOCKED_MESSAGE.to_owned());
        }

        TrapView {
            received: counters.received,
            counts: counters.counts,
            unsent: counters.unsent,
            repairs: self.repairs,
            bypassed_chains: self.bypassed_chains.clone(),
            source_nat_chains: self.source_nat_chains.clone(),
            problems,
            ..TrapView::default()
        }
    }

    /// Removes the rules and the device from the kernel, including those of an earlier daemon.
    pub fn close(self) -> io::Result<()> {
        self.nft.run(&rules::removal())?;
        let Some((packet_thread, device)) = self.running else { return Ok(()) };
        drop(packet_thread);
        device.remove()
    }
}
