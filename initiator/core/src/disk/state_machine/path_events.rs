//! Handles paths that appear and disappear, and probes the LUN on them.

use std::time::Duration;

use base::Mono;
use block::Geometry;

use super::path::{DiskPath, PathState, ProbeNeeded};
use super::{Disk, NOT_READY_TIMEOUT};
use crate::disk::probe::{LunProbe, ProbeFailure};
use crate::disk::safety_rules::{SafetyRule, is_enforced};
use crate::disk::{DiskAction, DiskContext, PathAccessState, PathId, UnitInfo};
use crate::scsi::CompletedCommand;

/// The bit that is set in the tokens of probe commands.
pub(super) const PROBE_TOKEN_BIT: u64 = 1 << 63;
/// The largest serial number of a command or probe. A token stores the serial number in the bits between the probe bit and the key.
pub(super) const SERIAL_MAX: u32 = (1 << 30) - 1;
/// How long a path is paused after a command was lost on a session that appears to be up.
pub(super) const LOST_COMMAND_DELAY: Duration = Duration::from_millis(50);

/// The interval for polling the access state of a path that is not optimized.
const ACCESS_POLL: Duration = Duration::from_secs(5);
/// The interval for polling the access state of a path that is transitioning.
const TRANSITION_POLL: Duration = Duration::from_millis(500);
/// The retry delay after a failed probe.
const PROBE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The interval for probing a path on which the LUN is gone.
const LUN_GONE_POLL_INTERVAL: Duration = Duration::from_secs(5);
impl DiskPath {
    pub(super) fn schedule_probe(&mut self, at: Mono, needed: ProbeNeeded) {
        self.probe_due_at =
            if self.probe_needed == ProbeNeeded::NotNeeded { at } else { self.probe_due_at.min(at) };
        self.probe_needed = self.probe_needed.max(needed);
    }

    fn start_probe(&mut self, probe: LunProbe, send_sequence: u64) {
        self.probe_start_seq = send_sequence;
        self.probe = Some(Box::new(probe));
        self.probe_serial = self.probe_serial % SERIAL_MAX + 1;
    }

    fn can_probe(&self) -> bool {
        matches!(self.state, PathState::Up | PathState::Probing | PathState::LunGone)
    }

    /// Schedules the next poll of the access state, unless the path is optimized.
    fn schedule_access_poll(&mut self, now: Mono) {
        match self.access {
            PathAccessState::Optimized => {}
            PathAccessState::Transitioning => self.schedule_probe(now + TRANSITION_POLL, ProbeNeeded::Access),
            _ => self.schedule_probe(now + ACCESS_POLL, ProbeNeeded::Access),
        }
    }
}

/// Whether the block size is unchanged. A different size means that the LUN was formatted, and counts as a different disk. A
/// standby path reports no size.
fn same_block_size(info: &UnitInfo, known: &Geometry) -> bool {
    let unknown = info.geometry.size_bytes == 0 || known.size_bytes == 0;
    unknown || info.geometry.logical_block_bytes == known.logical_block_bytes
}

impl Disk {
    /// Adds a path that is usable immediately. `info` is what the LUN reported on that path.
    pub fn add_path(&mut self, cx: &mut DiskContext<'_>, path: PathId, info: UnitInfo) {
        self.paths.retain(|p| p.id != path);
        let mut new = DiskPath::new(path, info.lun, info.access, self.config.queue_depth);
        new.is_write_protected = info.features.read_only;
        new.schedule_access_poll(cx.now);

        if !same_block_size(&info, &self.info.geometry) {
            new.state = PathState::LunGone;
            new.schedule_probe(cx.now + LUN_GONE_POLL_INTERVAL, ProbeNeeded::All);
            return self.paths.push(new);
        }

        self.paths.push(new);
        self.adopt_info(cx.now, info);

        // The scan has consumed any unit attention of the new session, so assume that the cache was lost.
        if is_enforced(SafetyRule::LossByPath) {
            self.on_cache_lost();
        }

        self.drive_probes(cx);
        self.pump(cx);
    }

    /// Adds a path that carries no command until [`Disk::path_up`].
    pub fn add_unused_path(&mut self, path: PathId, info: &UnitInfo) {
        let mut new = DiskPath::new(path, info.lun, info.access, self.config.queue_depth);
        new.is_write_protected = info.features.read_only;
        new.state = PathState::Down;

        self.paths.retain(|p| p.id != path);
        self.paths.push(new);
    }

    /// Handles the recovery of a path's session.
    pub fn path_up(&mut self, cx: &mut DiskContext<'_>, path: PathId) {
        let Some(p) = self.path_mut(path) else { return };
        p.session_count += 1;
        p.state = PathState::Probing;
        p.paused_until = Mono::ZERO;
        p.excluded_until = Mono::ZERO;
        p.probe = None;
        p.schedule_probe(cx.now, ProbeNeeded::All);
        self.last_recovered_at = cx.now;

        if !is_enforced(SafetyRule::OutliveLogins) {
            self.order.stale.forget_path(path);
            self.recheck_blocked_writes();
        }

        self.drive_probes(cx);
        self.pump(cx);
    }

    /// Handles the loss of a path's session, which may still recover. Its commands are completed through `completed`.
    pub fn path_down(&mut self, cx: &mut DiskContext<'_>, path: PathId) {
        self.take_path_down(cx, path, PathState::Down);
    }

    /// Handles a session that has been down for the replacement timeout. Requests no longer wait for it.
    pub fn path_failed(&mut self, cx: &mut DiskContext<'_>, path: PathId) {
        self.take_path_down(cx, path, PathState::Failed);
    }

    fn take_path_down(&mut self, cx: &mut DiskContext<'_>, path: PathId, state: PathState) {
        let Some(p) = self.path_mut(path) else { return };
        p.state = state;
        p.probe = None;
        self.fail_if_no_path();
        self.pump(cx);
    }

    /// Removes a path permanently, after its last command has completed.
    pub fn remove_path(&mut self, cx: &mut DiskContext<'_>, path: PathId) {
        self.paths.retain(|p| p.id != path);
        self.fail_if_no_path();
        self.pump(cx);
    }

    /// If no path is left to wait for, fails the waiting requests.
    fn fail_if_no_path(&mut self) {
        if let Some(kind) = self.unreachable_error() {
            self.fail_waiting_requests(kind);
        }
    }

    /// Handles a power-on or reset that the LUN reported to a scan or a raw command instead of to this disk. See
    /// [`crate::disk::LunScan::take_reset`].
    pub fn on_lun_reset(&mut self, cx: &mut DiskContext<'_>) {
        self.on_reset_reported();
        self.drive_probes(cx);
        self.pump(cx);
    }

    /// Rereads the LUN's size and features. [`DiskAction::Changed`] follows if they have changed.
    pub fn refresh(&mut self, cx: &mut DiskContext<'_>) {
        let best = self.paths.iter_mut().filter(|p| p.can_probe()).min_by_key(|p| !p.is_usable());
        if let Some(p) = best {
            p.schedule_probe(cx.now, ProbeNeeded::All);
        }

        self.drive_probes(cx);
    }

    /// Returns the LUN field that addresses the disk on a path.
    pub fn lun(&self, path: PathId) -> Option<u64> {
        self.paths.iter().find(|p| p.id == path).map(|p| p.lun)
    }

    pub(super) fn path_mut(&mut self, path: PathId) -> Option<&mut DiskPath> {
        self.paths.iter_mut().find(|p| p.id == path)
    }

    /// Adopts the size and features that the LUN reports.
    fn adopt_info(&mut self, now: Mono, mut info: UnitInfo) {
        if let Some(clock) = info.continuity_clock {
            let is_idle = self.retained.is_empty() && self.commands_in_flight == 0;
            self.target_clock.on_probe(now, clock, is_idle, &mut self.journal);
        }

        // A standby path does not report the size.
        if info.geometry.size_bytes == 0 && self.info.geometry.size_bytes != 0 {
            return;
        }

        self.unsupported_features.apply(&mut info);

        // A target node that has just started may export the device read-only while another node exports it writable.
        info.features.read_only &= self.paths.iter().filter(|p| p.is_usable()).all(|p| p.is_write_protected);
        let changed = info.geometry != self.info.geometry || info.features != self.info.features;
        self.info = info;

        if changed {
            self.actions.push_back(DiskAction::Changed);
        }
    }

    /// Starts probes that are due, and sends their next commands.
    pub(super) fn drive_probes(&mut self, cx: &mut DiskContext<'_>) {
        for p in &mut self.paths {
            if !p.can_probe() {
                continue;
            }

            if p.probe.is_none() && p.probe_needed != ProbeNeeded::NotNeeded && p.probe_due_at <= cx.now {
                let probe = match (std::mem::take(&mut p.probe_needed), p.group) {
                    (ProbeNeeded::Access, Some(group)) => LunProbe::access(p.lun, group),
                    _ => LunProbe::new(p.lun),
                };
                p.start_probe(probe, self.commands_sent + 1);
            }

            if let Some(command) = p.probe.as_mut().and_then(|probe| probe.poll(cx)) {
                let token = PROBE_TOKEN_BIT | u64::from(p.probe_serial) << 32 | u64::from(p.id.0);
                self.actions.push_back(DiskAction::Issue { path: p.id, token, command });
            }
        }
    }

    pub(super) fn probe_completed(
        &mut self,
        cx: &mut DiskContext<'_>,
        token: u64,
        completed: &CompletedCommand,
    ) {
        let id = PathId(token as u32);
        let serial = (token >> 32) as u32 & SERIAL_MAX;
        let Some(p) = self.path_mut(id).filter(|p| p.probe_serial == serial) else { return };
        let Some(mut probe) = p.probe.take() else { return };

        probe.completed(cx, completed);
        if probe.is_finished() {
            self.apply_probe_result(cx, id, &probe);
        } else {
            // Handle a reset immediately if the path carries I/O. The probe has consumed the unit attention, so a flush on this path
            // would otherwise succeed although the cache was lost. A path without I/O reports the reset when its probe finishes, so
            // that a new session causes only one verification.
            let carries_io = p.state == PathState::Up || p.commands > 0;
            let is_reset = carries_io && probe.take_reset();
            let send_sequence = p.probe_start_seq;
            p.probe = Some(probe);

            if is_reset {
                self.on_reset_reported();
                self.mark_aborted_by_reset(id, send_sequence);
            }
        }

        self.drive_probes(cx);
        self.pump(cx);
    }

    fn apply_probe_result(&mut self, cx: &mut DiskContext<'_>, id: PathId, probe: &LunProbe) {
        let designator = self.info.designator.clone();
        let geometry = self.info.geometry;
        let is_same_lun = |info: &UnitInfo| info.designator == designator && same_block_size(info, &geometry);
        let Some(p) = self.path_mut(id) else { return };
        let was_recovering = matches!(p.state, PathState::Probing | PathState::LunGone);
        let send_sequence = p.probe_start_seq;

        let mut rescan = probe.attentions().luns;
        let mut found = None;
        let was_write_protected = p.is_write_protected;

        if probe.is_full_probe() {
            match probe.result() {
                Ok(info) if is_same_lun(&info) => {
                    (p.access, p.group) =
                        info.access.map_or((PathAccessState::Optimized, None), |(a, group)| (a, Some(group)));
                    p.state = PathState::Up;
                    p.is_write_protected = info.features.read_only;
                    found = Some(info);
                }
                Ok(_) | Err(ProbeFailure::NoLun) => {
                    rescan |= p.state != PathState::LunGone;
                    p.state = PathState::LunGone;
                    p.schedule_probe(cx.now + LUN_GONE_POLL_INTERVAL, ProbeNeeded::All);
                }
                Err(_) => p.schedule_probe(cx.now + PROBE_RETRY_DELAY, ProbeNeeded::All),
            }
        } else {
            p.access = probe.probed_access_state().unwrap_or(p.access);
        }

        p.schedule_access_poll(cx.now);
        let up = p.state == PathState::Up;

        // A refresh probes only one path, but the disk is read-only only if all paths are.
        if p.is_write_protected && !was_write_protected && !was_recovering {
            for other in self.paths.iter_mut().filter(|other| other.is_usable() && !other.is_write_protected)
            {
                other.schedule_probe(cx.now, ProbeNeeded::All);
            }
        }

        if rescan {
            self.actions.push_back(DiskAction::Rescan(id));
        }

        if let Some(info) = found {
            self.adopt_info(cx.now, info);
        }

        if probe.attentions().reset {
            self.on_reset_reported();
            self.mark_aborted_by_reset(id, send_sequence);
        }

        if was_recovering && up && is_enforced(SafetyRule::LossByLogin) {
            self.on_cache_lost();
        }

        self.fail_if_no_path();
    }

    /// Handles a path on which the LUN rejects media access because of its access state.
    pub(super) fn on_access_refused(&mut self, cx: &DiskContext<'_>, path: PathId, access: PathAccessState) {
        if let Some(p) = self.path_mut(path) {
            p.access = access;
            p.schedule_probe(cx.now + TRANSITION_POLL, ProbeNeeded::Access);
        }
    }

    /// Handles a path on which the LUN no longer exists.
    pub(super) fn on_lun_missing(&mut self, cx: &DiskContext<'_>, path: PathId) {
        if let Some(p) = self.path_mut(path).filter(|p| p.state == PathState::Up) {
            p.state = PathState::Probing;
            p.schedule_probe(cx.now, ProbeNeeded::All);
        }
    }

    /// Returns the latest time at which [`Disk::tick`] must be called.
    pub fn next_deadline(&self) -> Mono {
        let mut at = self.auto_flush.deadline(&self.retained);
        for p in &self.paths {
            if p.paused_until != Mono::ZERO {
                at = at.min(p.paused_until);
            }
            match &p.probe {
                Some(probe) => at = at.min(probe.deadline()),
                None if p.probe_needed != ProbeNeeded::NotNeeded && p.can_probe() => {
                    at = at.min(p.probe_due_at);
                }
                None => {}
            }
        }

        // A session that may still recover has its own timeout, which the engine manages.
        if let Some(since) =
            self.starved_since.filter(|_| self.paths.iter().all(|p| p.state != PathState::Down))
        {
            at = at.min(since.max(self.last_recovered_at) + NOT_READY_TIMEOUT);
        }

        let waiting = self.blocked_writes.iter().chain(&self.ready).map(|key| &self.jobs[*key]);
        at.min(self.order.stale.deadline(waiting, &self.paths))
    }

    /// Runs the timers that are due.
    pub fn tick(&mut self, cx: &mut DiskContext<'_>) {
        for p in &mut self.paths {
            if p.paused_until <= cx.now {
                p.paused_until = Mono::ZERO;
            }
        }

        if self.auto_flush.deadline(&self.retained) <= cx.now {
            // If the flush fails, the next attempt must wait too.
            self.auto_flush.restart_timer(cx.now);
            self.start_internal_flush();
        }

        self.drive_probes(cx);
        self.pump(cx);
    }
}
