//! The faults of the host simulation, their repair, and the errors that they justify.

use std::net::SocketAddr;
use std::time::Duration;

use base::{Entropy, Mono};
use block::IoErrorKind;
use iscsi::pdu::TmfFunction;
use world::disk::{Fault, FaultEffect, FaultId, FaultScope};
use world::streams::{LinkId, LinkSide};

use super::path_history::PathHistory;
use super::requests::is_path_error;
use super::{BLOCKS, ERROR_DELAY_MAX, FaultKind, SanSim};
use crate::host::{ConnectAttempt, Host};
use crate::{Failure, fail};

/// How a portal treats connection attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PortalMode {
    /// The portal accepts connections.
    Open,
    /// The portal refuses connections.
    Refuses,
    /// The portal does not respond.
    Silent,
}

/// A path to a target.
#[derive(Clone, Copy, Debug)]
pub(super) struct Portal {
    pub address: SocketAddr,
    pub node: usize,
    pub mode: PortalMode,
    pub health: PathHistory,
}

/// An event that ends a fault.
pub(super) enum FaultEnd {
    ResumeLink(LinkId),
    Open(usize),
    Clear { node: usize, disk: usize, fault: FaultId },
}

impl SanSim {
    /// Returns how long a session may take to recover once its faults have ended.
    fn recovery(&self) -> Duration {
        let t = &self.config.timeouts;
        t.login + 2 * t.retry.1 + Duration::from_secs(5)
    }

    /// Injects a random fault.
    pub(super) fn inject_random_fault(&mut self) -> Result<(), Failure> {
        self.next_fault = match self.random.below(6) {
            0 | 1 => self.random_deadline(100, 30_000),
            2 => self.random_deadline(30_000, 10_000_000),
            _ => Mono::NEVER,
        };

        let list = self.scenario.fault_kinds;
        let fault_kind = list[self.random.below(list.len() as u64) as usize];
        self.trace.record(self.time.now(), "random fault", &[fault_kind as u64]);

        let replacement = self.config.timeouts.replacement;
        match fault_kind {
            FaultKind::Cut => self.cut_random_link(),
            FaultKind::Freeze => self.freeze(),
            FaultKind::Portal => {
                let portal = self.random.below(self.portals.len() as u64) as usize;
                let node = self.portals[portal].node;
                let others = |(i, p): (usize, &super::Portal)| {
                    i != portal && p.node == node && p.mode == PortalMode::Open
                };

                if self.portals.iter().enumerate().any(others) {
                    let time = self.random_duration(2 * replacement);
                    self.take_portal_down(portal, time);
                }
            }
            FaultKind::Blackout => {
                let time = self.random_duration(replacement * 2 / 3);
                self.take_node_down(time);
            }
            FaultKind::LongBlackout => {
                let time = replacement + Duration::from_secs(10) + self.random_duration(replacement);
                self.take_node_down(time);
            }
            FaultKind::Kill => self.crash(false)?,
            FaultKind::Power => self.crash(true)?,
            FaultKind::Stall => self.inject_disk_fault(FaultEffect::Stall),
            FaultKind::Fail => {
                let kinds = [IoErrorKind::Medium, IoErrorKind::NoSpace, IoErrorKind::Other];
                let kind = kinds[self.random.below(3) as usize];
                self.inject_disk_fault(FaultEffect::Fail(kind));
            }
            FaultKind::Reset => self.reset(),
            FaultKind::HostCrash => self.kill_host()?,
        }

        Ok(())
    }

    /// Returns a random duration: short, medium, or up to `most`.
    fn random_duration(&mut self, most: Duration) -> Duration {
        let most = match self.random.below(3) {
            0 => Duration::from_millis(50),
            1 => Duration::from_secs(3),
            _ => most,
        };
        Duration::from_micros(1 + self.random.below(most.as_micros() as u64))
    }

    /// One of the host's links, and its portal.
    fn random_link(&mut self) -> Option<(LinkId, usize)> {
        let net = &self.net;
        self.routes.retain(|&link, _| net.exists(link));
        let n = self.random.below(self.routes.len().max(1) as u64) as usize;
        self.routes.iter().nth(n).map(|(&l, &p)| (l, p))
    }

    fn cut_random_link(&mut self) {
        let Some((link, portal)) = self.random_link() else { return };
        self.summary.cuts += 1;
        self.trace.record(self.time.now(), "cut", &[link.0]);

        let caller = self.random_deadline(1, 500);

        // Sometimes the target notices the cut much later than the host, so that the host's new login finds the old session still
        // alive.
        let most = if self.random.below(2) == 0 { 500 } else { 20_000_000 };
        let callee = self.random_deadline(1, most);
        self.net.cut(link, caller, callee);
        self.record_fault(portal);
        self.portals[portal].health.record_fault_end(self.time.now());
    }

    fn freeze(&mut self) {
        let Some((link, portal)) = self.random_link() else { return };
        let direction = self.random.below(3);
        self.trace.record(self.time.now(), "freeze", &[link.0, direction]);

        if direction != 0 {
            self.net.stop(link, LinkSide::Caller);
        }

        if direction != 1 {
            self.net.stop(link, LinkSide::Callee);
        }

        let time = self.random_duration(Duration::from_secs(90));
        self.time.after(time, FaultEnd::ResumeLink(link));
        self.record_fault(portal);
        self.portals[portal].health.record_fault_end(self.time.now());
    }

    fn record_fault(&mut self, portal: usize) {
        let recovery = self.recovery();
        self.portals[portal].health.record_fault(self.time.now(), recovery);
    }

    fn record_node_fault(&mut self, node: usize) {
        for p in 0..self.portals.len() {
            if self.portals[p].node == node {
                self.record_fault(p);
            }
        }
    }

    fn clear_node_fault(&mut self, node: usize) {
        let now = self.time.now();
        for p in self.portals.iter_mut().filter(|p| p.node == node) {
            p.health.record_fault_end(now);
        }
    }

    /// Takes a portal down for `time`.
    fn take_portal_down(&mut self, portal: usize, time: Duration) {
        if self.portals[portal].mode != PortalMode::Open {
            return;
        }

        let silent = self.random.below(2) == 0;
        self.trace.record(
            self.time.now(),
            "shut",
            &[portal as u64, u64::from(silent), time.as_micros() as u64],
        );

        self.portals[portal].mode = if silent { PortalMode::Silent } else { PortalMode::Refuses };
        let links: Vec<LinkId> = self.routes.iter().filter(|r| *r.1 == portal).map(|r| *r.0).collect();
        for link in links {
            if silent {
                self.net.stop(link, LinkSide::Caller);
                self.net.stop(link, LinkSide::Callee);
            } else {
                let caller = self.random_deadline(1, 500);
                let callee = self.random_deadline(1, 500);
                self.net.cut(link, caller, callee);
            }
        }

        self.record_fault(portal);
        self.time.after(time, FaultEnd::Open(portal));
    }

    /// Takes all portals of a target down for about `time`.
    fn take_node_down(&mut self, time: Duration) {
        let node = self.random.below(self.nodes.len() as u64) as usize;
        for portal in 0..self.portals.len() {
            if self.portals[portal].node == node {
                let more = Duration::from_micros(self.random.below(1_000_000));
                self.take_portal_down(portal, time + more);
            }
        }
    }

    fn crash(&mut self, power: bool) -> Result<(), Failure> {
        let node = self.random.below(self.nodes.len() as u64) as usize;
        if !self.nodes[node].is_running() {
            return Ok(());
        }

        self.summary.crashes += 1;
        let mut links: Vec<LinkId> =
            self.routes.iter().filter(|r| self.portals[*r.1].node == node).map(|r| *r.0).collect();

        if node == 0 {
            links.extend(self.other.as_ref().and_then(crate::initiator::Initiator::link));
        }

        for link in links {
            let noticed_at = self.random_deadline(1, 2_000);
            self.net.cut(link, noticed_at, self.time.now());
        }

        let downtime = self.random_duration(Duration::from_secs(20));
        self.nodes[node].crash(self.time.now(), power, downtime, &mut self.trace);
        self.time.cancel_all(|e| matches!(e, FaultEnd::Clear { node: n, .. } if *n == node && !power));
        self.record_node_fault(node);

        if power {
            for (i, disk) in self.nodes[node].disks.iter().enumerate() {
                self.requests.record_power_loss(node * self.scenario.lun_count + i, BLOCKS, disk)?;
            }
        }
        Ok(())
    }

    fn inject_disk_fault(&mut self, effect: FaultEffect) {
        let node = self.random.below(self.nodes.len() as u64) as usize;
        let disk = self.random.below(self.scenario.lun_count as u64) as usize;
        let on = [FaultScope::Reads, FaultScope::Writes, FaultScope::Flushes, FaultScope::All]
            [self.random.below(4) as usize];
        let times = 1 + self.random.below(8) as u32;
        let fault = self.nodes[node].disks[disk].inject(Fault::whole_device(on, effect).times(times));

        self.trace.record(self.time.now(), "fault", &[node as u64, disk as u64]);
        self.failing[node * self.scenario.lun_count + disk] |= effect != FaultEffect::Stall;

        let time = self.random_duration(Duration::from_secs(40));
        self.record_node_fault(node);
        self.time.after(time, FaultEnd::Clear { node, disk, fault });
    }

    /// Makes another initiator send a reset.
    fn reset(&mut self) {
        let functions =
            [TmfFunction::LogicalUnitReset, TmfFunction::ClearTaskSet, TmfFunction::TargetWarmReset];
        let function = functions[self.random.below(3) as usize];
        let lun = self.random.below(self.scenario.lun_count as u64) as u32;
        let Some(other) = &mut self.other else { return };

        if other.is_up() && !other.is_managing() {
            self.trace.record(self.time.now(), "reset", &[u64::from(function.code()), u64::from(lun)]);
            other.manage(self.time.now(), &mut self.net, function, lun);
        }
    }

    fn kill_host(&mut self) -> Result<(), Failure> {
        let Some(host) = self.host.take() else { return Ok(()) };
        self.summary.crashes += 1;
        self.trace.record(self.time.now(), "host dies", &[self.requests.outstanding_count() as u64]);

        for link in self.routes.keys().copied().collect::<Vec<_>>() {
            let noticed_at = self.random_deadline(1, 2_000);
            self.net.cut(link, self.time.now(), noticed_at);
        }

        host.kill(self.time.now(), self.requests.outstanding_count())?;
        self.requests.record_host_crash();
        self.host_restart_at = self.random_deadline(5_000, 2_000_000);
        Ok(())
    }

    /// Ends a fault whose time is up.
    pub(super) fn end_fault(&mut self, ending: &FaultEnd) {
        match *ending {
            FaultEnd::ResumeLink(link) => {
                // A link to a silent portal stays frozen until the portal reopens.
                let portal = self.routes.get(&link).map(|&p| &self.portals[p]);
                if portal.is_none_or(|p| p.mode != PortalMode::Silent) {
                    self.net.resume(link);
                }
            }
            FaultEnd::Open(portal) => {
                self.trace.record(self.time.now(), "open", &[portal as u64]);
                self.portals[portal].mode = PortalMode::Open;
                self.portals[portal].health.record_fault_end(self.time.now());

                let links: Vec<LinkId> =
                    self.routes.iter().filter(|r| *r.1 == portal).map(|r| *r.0).collect();
                for l in links {
                    self.net.resume(l);
                }
            }
            FaultEnd::Clear { node, disk, fault } => {
                self.nodes[node].disks[disk].clear(fault);
                self.clear_node_fault(node);
            }
        }
    }

    /// Ends all faults and injects no more.
    pub(super) fn end_all_faults(&mut self) -> Result<(), Failure> {
        self.faults_ended = true;
        self.trace.record(self.time.now(), "faults end", &[]);
        self.net.config.slow_one_in = 0;

        for ending in self.time.cancel_all(|_| true).iter() {
            self.end_fault(ending);
        }

        self.restart()
    }

    /// Restarts the targets and the host if that is due.
    pub(super) fn restart(&mut self) -> Result<(), Failure> {
        for node in 0..self.nodes.len() {
            if self.nodes[node].restart(self.time.now(), self.faults_ended, &mut self.trace)? {
                self.clear_node_fault(node);
            }
        }

        if self.host.is_some() || self.host_restart_at > self.time.now() {
            return Ok(());
        }

        // Delay the restart until the previous host's tasks have finished, because the target could not tell the two hosts apart.
        let busy = self.nodes.iter_mut().filter_map(|n| n.target()).any(|t| t.tasks() > 0);
        if busy {
            self.host_restart_at = self.time.now() + Duration::from_millis(20);
            return Ok(());
        }

        self.host_restart_at = Mono::NEVER;
        self.host_starts += 1;
        self.trace.record(self.time.now(), "host starts", &[self.host_starts]);

        let seed = self.seed ^ self.host_starts << 48;
        self.host = Some(Host::start(self.time.now(), self.config.clone(), seed));

        for l in self.loads.iter_mut() {
            l.next = self.time.now();
        }
        Ok(())
    }

    /// Accepts, refuses or ignores the host's connection attempts.
    pub(super) fn handle_connect_attempts(&mut self) {
        let attempts: Vec<ConnectAttempt> =
            self.host.as_mut().map(|h| h.take_due_connects(self.time.now())).unwrap_or_default();
        for attempt in attempts {
            let Some(at) = self.portals.iter().position(|p| p.address == attempt.to) else { continue };
            let portal = self.portals[at];
            let Some(host) = &mut self.host else { return };
            let target = self.nodes[portal.node].target();
            match (portal.mode, target) {
                (PortalMode::Silent, _) => {
                    host.postpone_connect(attempt, self.time.now() + Duration::from_secs(1));
                }
                (PortalMode::Open, Some(target)) => {
                    let link = self.net.connect();
                    self.trace.record(self.time.now(), "connect", &[at as u64, link.0]);
                    self.routes.insert(link, at);
                    target.accept(self.time.now(), link, &mut self.net);
                    host.complete_connect(self.time.now(), attempt, Some(link));
                }
                _ => host.complete_connect(self.time.now(), attempt, None),
            }
        }
    }

    /// Returns how long all paths to a target have been down, or `None` if one may be working.
    fn all_paths_down_for(&self, node: usize) -> Option<Duration> {
        let recovery = self.recovery();
        let paths = self.portals.iter().filter(|p| p.node == node);
        let lost = paths.map(|p| {
            p.health.possibly_down_since(self.time.now(), recovery).map(|since| self.time.now().since(since))
        });

        lost.min().flatten()
    }

    /// Checks an error, which is valid only if all paths to the LUN have been down for the replacement timeout.
    pub(super) fn check_io_error(&self, lun: usize, token: u64, kind: IoErrorKind) -> Result<(), Failure> {
        // A failing disk causes errors, and a failed flush may cause one later.
        if self.failing[lun] {
            return Ok(());
        }

        if !is_path_error(kind) {
            fail!("LUN {lun}: request {token} failed with {kind:?}, although the disk is healthy");
        }

        let lost = self.all_paths_down_for(lun / self.scenario.lun_count);
        if lost.is_none_or(|l| l < self.config.timeouts.replacement) {
            fail!(
                "LUN {lun}: request {token} failed with {kind:?} before the replacement timeout; time without any path: {lost:?}"
            );
        }
        Ok(())
    }

    /// Checks that requests complete promptly once all paths have been down for the replacement timeout.
    pub(super) fn check_promptness(&mut self) -> Result<(), Failure> {
        let t = &self.config.timeouts;
        let timeout = t.replacement + t.ping_interval + t.ping + ERROR_DELAY_MAX;

        for node in 0..self.nodes.len() {
            let runs = self.nodes[node].is_running();
            let is_unreachable =
                self.portals.iter().all(|p| p.node != node || p.mode != PortalMode::Open || !runs);
            let since = *self.unreachable_since[node].get_or_insert(self.time.now());

            if !is_unreachable {
                self.unreachable_since[node] = None;
            } else if self.time.now().since(since) > timeout {
                for lun in node * self.scenario.lun_count..(node + 1) * self.scenario.lun_count {
                    if let Some((token, waited)) = self.requests.oldest(lun, self.time.now())
                        && waited > ERROR_DELAY_MAX
                    {
                        fail!(
                            "LUN {lun}: request {token} has been waiting for {waited:?}; no portal has been available for {:?}",
                            self.time.now().since(since)
                        );
                    }
                }
            }
        }

        Ok(())
    }
}
