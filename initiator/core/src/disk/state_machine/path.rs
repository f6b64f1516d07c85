//! The state of one path to the LUN, and path selection.

use std::time::Duration;

use base::Mono;

use crate::disk::probe::LunProbe;
use crate::disk::{PathAccessState, PathId, PathSelector, PathView};

/// The initial and maximum backoff after BUSY. It doubles each time.
const BUSY_BACKOFF: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(640));
/// The queue depth grows by one after `depth * QUEUE_RAMP_UP_COMMANDS` successful commands.
const QUEUE_RAMP_UP_COMMANDS: u32 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PathState {
    /// The LUN responds on this path.
    Up,
    /// The session is up, and a probe is checking that the same LUN is still there.
    Probing,
    /// The session was lost and may recover.
    Down,
    /// The session has been down for the replacement timeout.
    Failed,
    /// The session is up, but the LUN is gone or has been replaced by another.
    LunGone,
}

/// What the next probe on a path must query.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ProbeNeeded {
    #[default]
    NotNeeded,
    /// Only the access state.
    Access,
    /// The LUN's full identity and capabilities.
    All,
}

#[derive(Debug)]
pub(super) struct DiskPath {
    pub(super) id: PathId,
    pub(super) lun: u64,
    pub(super) state: PathState,
    pub(super) access: PathAccessState,
    pub(super) group: Option<u16>,
    /// The number of sessions that this path has had, including the current one.
    pub(super) session_count: u32,
    /// The number of commands in flight.
    pub(super) commands: u32,
    /// The total size of the commands in flight.
    bytes: u64,
    /// The current estimate of the LUN's queue depth.
    depth: u32,
    ramp_up_count: u32,
    /// The time before which no job command is sent on this path.
    pub(super) paused_until: Mono,
    /// The time until which other paths do not fail over to this one. It is set after a reservation conflict or a missing medium.
    pub(super) excluded_until: Mono,
    /// Whether the LUN is write-protected on this path.
    pub(super) is_write_protected: bool,
    /// Whether the path is suspended until the LUN has been reset on another path.
    pub(super) is_suspended: bool,
    /// The duration of the next pause after BUSY or NOT READY.
    busy_backoff: Duration,
    /// The moving average of the service time, in nanoseconds per 64 KiB in flight.
    cost: u64,
    last_completion_at: Mono,
    pub(super) probe_needed: ProbeNeeded,
    pub(super) probe_due_at: Mono,
    pub(super) probe: Option<Box<LunProbe>>,
    /// Distinguishes this probe's responses from those of earlier probes.
    pub(super) probe_serial: u32,
    /// The next `send_sequence` at the time the probe started. Job commands with a lower value were sent before the probe.
    pub(super) probe_start_seq: u64,
    pub(super) done: u64,
    pub(super) failed: u64,
}

impl DiskPath {
    pub(super) fn new(id: PathId, lun: u64, access: Option<(PathAccessState, u16)>, depth: u32) -> DiskPath {
        DiskPath {
            id,
            lun,
            state: PathState::Up,
            access: access.map_or(PathAccessState::Optimized, |a| a.0),
            group: access.map(|a| a.1),
            session_count: 1,
            commands: 0,
            bytes: 0,
            depth: depth.max(1),
            ramp_up_count: 0,
            paused_until: Mono::ZERO,
            excluded_until: Mono::ZERO,
            is_write_protected: false,
            is_suspended: false,
            busy_backoff: BUSY_BACKOFF.0,
            cost: 0,
            last_completion_at: Mono::ZERO,
            probe_needed: ProbeNeeded::NotNeeded,
            probe_due_at: Mono::ZERO,
            probe: None,
            probe_serial: 0,
            probe_start_seq: 0,
            done: 0,
            failed: 0,
        }
    }

    /// Whether media access commands may be sent on this path, now or after a pause.
    pub(super) fn is_usable(&self) -> bool {
        self.state == PathState::Up && self.access.is_active()
    }

    fn can_accept_command(&self, now: Mono) -> bool {
        self.commands < self.depth && self.paused_until <= now && !self.is_suspended
    }

    pub(super) fn view(&self) -> PathView {
        PathView {
            id: self.id,
            usable: self.is_usable(),
            access: self.access,
            commands: self.commands,
            done: self.done,
            failed: self.failed,
        }
    }

    /// Records that a command of `bytes` is sent, and returns the total bytes now in flight. [`DiskPath::on_command_done`] records its
    /// completion.
    pub(super) fn on_command_sent(&mut self, now: Mono, bytes: u64) -> u64 {
        if self.commands == 0 && now.since(self.last_completion_at) > Duration::from_secs(1) {
            // Lower the cost of an idle path, because a path that was slow a while ago may be worth another try.
            self.cost /= 2;
        }

        self.commands += 1;
        self.bytes += bytes;
        self.bytes
    }

    /// Records that a command has completed, successfully or not.
    pub(super) fn on_command_done(&mut self, now: Mono, bytes: u64) {
        self.commands = self.commands.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
        self.last_completion_at = now;
        self.done += 1;
    }

    /// Updates the estimates after a successful command that took `time` with `queued_bytes` bytes in flight. `max` limits the queue
    /// depth.
    pub(super) fn record_success(&mut self, time: Duration, queued_bytes: u64, max: u32) {
        self.busy_backoff = BUSY_BACKOFF.0;
        let sample = (time.as_nanos() as u64).saturating_mul(64 * 1024) / queued_bytes.max(4096);
        self.cost = if self.cost == 0 { sample } else { (self.cost * 15 + sample) / 16 };

        if self.depth < max {
            self.ramp_up_count += 1;
            if self.ramp_up_count >= self.depth * QUEUE_RAMP_UP_COMMANDS {
                self.ramp_up_count = 0;
                self.depth += 1;
            }
        }
    }

    /// Handles TASK SET FULL by reducing the queue depth to the number of commands in flight.
    pub(super) fn on_task_set_full(&mut self, now: Mono) {
        self.depth = self.commands.clamp(1, self.depth);
        self.ramp_up_count = 0;

        if self.commands == 0 {
            self.back_off(now);
        }
    }

    /// Pauses the path with exponential backoff, after BUSY or NOT READY.
    pub(super) fn back_off(&mut self, now: Mono) {
        self.paused_until = self.paused_until.max(now + self.busy_backoff);
        self.busy_backoff = (self.busy_backoff * 2).min(BUSY_BACKOFF.1);
    }

    /// Estimates how long a new command of `bytes` would take. The result is only meaningful for comparing paths.
    fn estimated_service_time(&self, bytes: u64) -> u64 {
        self.cost.max(1).saturating_mul(self.bytes + bytes)
    }
}

/// Selects the path for a command of `bytes`, among the usable paths with the best access state. Returns `None` if no path is usable,
/// or if all of the best paths are full. Waiting for a full path is faster than using a non-optimized path.
pub(super) fn select_path(
    paths: &[DiskPath],
    now: Mono,
    selector: PathSelector,
    bytes: u64,
    last_index: &mut usize,
) -> Option<usize> {
    if let [only] = paths {
        return (only.is_usable() && only.can_accept_command(now)).then_some(0);
    }

    let best = paths.iter().filter(|p| p.is_usable()).map(|p| p.access).min()?;
    let n = paths.len();
    *last_index = (*last_index + 1) % n;

    let rotated = (0..n).map(|i| (*last_index + i) % n);
    let mut candidates = rotated.filter(|&i| {
        let p = &paths[i];
        p.is_usable() && p.access == best && p.can_accept_command(now)
    });

    match selector {
        PathSelector::RoundRobin => candidates.next().inspect(|&i| *last_index = i),
        PathSelector::ServiceTime => candidates.min_by_key(|&i| paths[i].estimated_service_time(bytes)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many commands each of two paths completes in a second, with 16 in flight, if the second path is four times
    /// slower.
    fn commands_per_second(selector: PathSelector) -> [u64; 2] {
        let mut paths = [0, 1].map(|i| DiskPath::new(PathId(i), 0, None, 32));
        let mut last_index = 0;

        // Each path runs one command at a time. `idle_at` is when each path becomes idle, and `in_flight` has the commands in flight.
        let mut idle_at = [0u64; 2];
        let mut in_flight = Vec::new();
        let mut now = 0;
        while now < 1_000_000_000 {
            while in_flight.len() < 16 {
                let i = select_path(&paths, Mono::from_nanos(now), selector, 4096, &mut last_index).unwrap();
                let queued_bytes = paths[i].on_command_sent(Mono::from_nanos(now), 4096);
                idle_at[i] = idle_at[i].max(now) + [100_000, 400_000][i];
                in_flight.push((idle_at[i], i, now, queued_bytes));
            }

            in_flight.sort_unstable();
            let (at, i, sent, queued_bytes) = in_flight.remove(0);
            now = at;
            paths[i].on_command_done(Mono::from_nanos(now), 4096);
            paths[i].record_success(Duration::from_nanos(now - sent), queued_bytes, 32);
        }

        paths.map(|p| p.done)
    }

    #[test]
    fn service_time_selector_prefers_the_faster_path() {
        let [fast, slow] = commands_per_second(PathSelector::ServiceTime);
        assert!((7..=9).contains(&(fast / 1200)) && (2000..2600).contains(&slow), "{fast} {slow}");
        let [fast, slow] = commands_per_second(PathSelector::RoundRobin);
        assert!(fast.abs_diff(slow) <= 16, "{fast} {slow}");
    }

    #[test]
    fn queue_depth_adapts_to_task_set_full() {
        let mut path = DiskPath::new(PathId(0), 0, None, 32);
        let now = Mono::from_nanos(1);

        for _ in 0..10 {
            path.on_command_sent(now, 0);
        }

        path.on_command_done(now, 0);
        path.on_task_set_full(now);
        assert!(!path.can_accept_command(now), "the queue depth is reduced to nine");

        for _ in 0..9 * QUEUE_RAMP_UP_COMMANDS {
            path.record_success(Duration::from_micros(1), 0, 32);
        }

        assert!(path.can_accept_command(now), "the queue depth has grown by one");
        for _ in 0..9 {
            path.on_command_done(now, 0);
        }

        path.on_task_set_full(now);
        assert!(
            !path.can_accept_command(now) && path.paused_until > now,
            "the path pauses if other initiators fill the queue"
        );
    }
}
