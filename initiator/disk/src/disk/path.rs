//! The state of one path to the LUN, and path selection.

use std::time::Duration;

use base::Mono;

use crate::probe::LunProbe;
use crate::{PathAccessState, PathId, PathSelector, PathView};

/// The initial and maximum backoff after BUSY. It doubles each time.
const BUSY_BACKOFF: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(640));
/// The queue depth grows by one after this many successful commands per slot.
const QUEUE_RAMP_UP_COMMANDS: u32 = 8;

/// The state of a path's session.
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
    pub(super) link: PathState,
    pub(super) access: PathAccessState,
    pub(super) group: Option<u16>,
    /// The number of sessions that this path has had, including the current one.
    pub(super) session: u32,
    /// The number of commands in flight, and their total size in `bytes`.
    pub(super) commands: u32,
    bytes: u64,
    /// The current estimate of the LUN's queue depth.
    depth: u32,
    ramp_up_count: u32,
    pub(super) pause: Mono,
    /// The time until which the path is no alternative, because of a reservation conflict or a missing medium.
    pub(super) excluded_until: Mono,
    /// Whether the LUN is write-protected on this path.
    pub(super) is_protected: bool,
    /// Whether the path is suspended until the LUN has been reset on another path.
    pub(super) is_suspended: bool,
    busy: Duration,
    /// The average service time per 64 KiB in nanoseconds, counting all bytes queued ahead.
    cost: u64,
    last: Mono,
    pub(super) probe_needed: ProbeNeeded,
    pub(super) probe_due_at: Mono,
    pub(super) probe: Option<Box<LunProbe>>,
    /// Distinguishes this probe's responses from those of earlier probes.
    pub(super) probe_serial: u32,
    /// The sequence number that the next job command would have had when the probe began.
    pub(super) probe_start_seq: u64,
    pub(super) done: u64,
    pub(super) failed: u64,
}

impl DiskPath {
    pub(super) fn new(id: PathId, lun: u64, access: Option<(PathAccessState, u16)>, depth: u32) -> DiskPath {
        DiskPath {
            id,
            lun,
            link: PathState::Up,
            access: access.map_or(PathAccessState::Optimized, |a| a.0),
            group: access.map(|a| a.1),
            session: 1,
            commands: 0,
            bytes: 0,
            depth: depth.max(1),
            ramp_up_count: 0,
            pause: Mono::ZERO,
            excluded_until: Mono::ZERO,
            is_protected: false,
            is_suspended: false,
            busy: BUSY_BACKOFF.0,
            cost: 0,
            last: Mono::ZERO,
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
        self.link == PathState::Up && self.access.is_active()
    }

    fn can_accept_command(&self, now: Mono) -> bool {
        self.commands < self.depth && self.pause <= now && !self.is_suspended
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

    /// Records that a command of `bytes` is sent, and returns the total bytes now in flight. [`DiskPath::ended`] records its
    /// completion.
    pub(super) fn on_command_sent(&mut self, now: Mono, bytes: u64) -> u64 {
        if self.commands == 0 && now.since(self.last) > Duration::from_secs(1) {
            // A path that was slow a while ago may be worth another try.
            self.cost /= 2;
        }
        self.commands += 1;
        self.bytes += bytes;
        self.bytes
    }

    /// Records that a command has completed, successfully or not.
    pub(super) fn ended(&mut self, now: Mono, bytes: u64) {
        self.commands = self.commands.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
        self.last = now;
        self.done += 1;
    }

    /// Updates the estimates after a successful command that took `time` with `queued` bytes in flight. `max` limits the queue
    /// depth.
    pub(super) fn record_success(&mut self, time: Duration, queued: u64, max: u32) {
        self.busy = BUSY_BACKOFF.0;
        let sample = (time.as_nanos() as u64).saturating_mul(64 * 1024) / queued.max(4096);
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
        self.pause = self.pause.max(now + self.busy);
        self.busy = (self.busy * 2).min(BUSY_BACKOFF.1);
    }

    /// Returns the estimated time until `bytes` more would be done, for comparing paths.
    fn service(&self, bytes: u64) -> u64 {
        self.cost.max(1).saturating_mul(self.bytes + bytes)
    }
}

/// Selects the path for a command of `bytes`, among the usable paths with the best access state. Returns `None` if no path is
/// usable or those paths are all full, because waiting for one is faster than using a non-optimized path.
pub(super) fn choose(
    paths: &[DiskPath],
    now: Mono,
    selector: PathSelector,
    bytes: u64,
    turn: &mut usize,
) -> Option<usize> {
    if let [only] = paths {
        return (only.is_usable() && only.can_accept_command(now)).then_some(0);
    }
    let best = paths.iter().filter(|p| p.is_usable()).map(|p| p.access).min()?;
    let n = paths.len();
    *turn = (*turn + 1) % n;
    let around = (0..n).map(|i| (*turn + i) % n);
    let mut candidates = around.filter(|&i| {
        let p = &paths[i];
        p.is_usable() && p.access == best && p.can_accept_command(now)
    });
    match selector {
        PathSelector::RoundRobin => candidates.next().inspect(|&i| *turn = i),
        PathSelector::ServiceTime => candidates.min_by_key(|&i| paths[i].service(bytes)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many commands each of two paths completes in a second, with 16 in flight, if the second path is four times
    /// slower.
    fn done(selector: PathSelector) -> [u64; 2] {
        let mut paths = [0, 1].map(|i| DiskPath::new(PathId(i), 0, None, 32));
        let mut turn = 0;
        // Each path runs one command at a time. `free` is when each path becomes idle, and `out` has the commands in flight.
        let (mut free, mut out) = ([0u64; 2], Vec::new());
        let mut now = 0;
        while now < 1_000_000_000 {
            while out.len() < 16 {
                let i = choose(&paths, Mono::from_nanos(now), selector, 4096, &mut turn).unwrap();
                let queued = paths[i].on_command_sent(Mono::from_nanos(now), 4096);
                free[i] = free[i].max(now) + [100_000, 400_000][i];
                out.push((free[i], i, now, queued));
            }
            out.sort_unstable();
            let (at, i, sent, queued) = out.remove(0);
            now = at;
            paths[i].ended(Mono::from_nanos(now), 4096);
            paths[i].record_success(Duration::from_nanos(now - sent), queued, 32);
        }
        paths.map(|p| p.done)
    }

    #[test]
    fn service_time_selector_prefers_the_faster_path() {
        let [fast, slow] = done(PathSelector::ServiceTime);
        assert!((7..=9).contains(&(fast / 1200)) && (2000..2600).contains(&slow), "{fast} {slow}");
        let [fast, slow] = done(PathSelector::RoundRobin);
        assert!(fast.abs_diff(slow) <= 16, "{fast} {slow}");
    }

    #[test]
    fn queue_depth_adapts_to_task_set_full() {
        let mut path = DiskPath::new(PathId(0), 0, None, 32);
        let now = Mono::from_nanos(1);
        for _ in 0..10 {
            path.on_command_sent(now, 0);
        }
        path.ended(now, 0);
        path.on_task_set_full(now);
        assert!(!path.can_accept_command(now), "the queue depth is reduced to nine");
        (0..9 * QUEUE_RAMP_UP_COMMANDS).for_each(|_| path.record_success(Duration::from_micros(1), 0, 32));
        assert!(path.can_accept_command(now), "the queue depth has grown by one");
        (0..9).for_each(|_| path.ended(now, 0));
        path.on_task_set_full(now);
        assert!(
            !path.can_accept_command(now) && path.pause > now,
            "the path pauses if other initiators fill the queue"
        );
    }
}
