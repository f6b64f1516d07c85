//! One path of an association: whether it works in both directions, and its round-trip time.
//!
//! Each datagram echoes the newest timestamp that its sender has received on the path, and says how long ago that timestamp arrived.
//! Each end therefore knows how long each direction has been silent. A path is up while neither direction has been silent for long.

use std::time::Duration;

use base::Mono;

use crate::link::Timers;
use crate::link::wire::DatagramBody;

/// How long an acknowledgement waits for an outgoing datagram to piggyback on. This delay is added to the retransmission timeout.
pub(crate) const ACK_DELAY: Duration = Duration::from_millis(5);
const RTO_MIN: Duration = Duration::from_millis(10);
/// The cap on the retransmission timeout. Datagrams that waited in a stalled peer's socket look like a slow network, and must not
/// inflate the timeout beyond this value.
const RTO_MAX: Duration = Duration::from_millis(250);

/// If a host refuses datagrams for this long, and for at least two heartbeat intervals, its node has exited.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(300);

/// Returns how long a path may be silent before it is marked down: a few heartbeat intervals, and well below `deadtime`.
pub(crate) fn path_timeout(timers: &Timers) -> Duration {
    (timers.keepalive * 4).min(timers.deadtime / 2)
}

#[derive(Debug, Default)]
pub(crate) struct Path {
    /// When the last datagram arrived on this path.
    pub last_received: Mono,
    /// The newest timestamp received, or 0 if there is none.
    stamp: u64,
    stamp_received_at: Mono,
    /// The newest of this end's timestamps that the peer has echoed.
    echo: u64,
    /// How long the peer had gone without a new timestamp on this path, according to the peer's latest datagram.
    reported_silence: Duration,
    pub is_up: bool,
    /// When a segment timed out on this path. Cleared when a later timestamp is echoed.
    suspect_since: Option<Mono>,
    /// The times of the first and the latest refusal by the peer's host on this path. A datagram from the peer clears them.
    refusals: Option<(Mono, Mono)>,
    /// The last time that the path was unhealthy.
    last_unhealthy: Mono,
    /// The smoothed round-trip time and its deviation (RFC 6298).
    rtt: Option<(Duration, Duration)>,
    /// When the next heartbeat is due.
    pub keepalive_at: Mono,
    /// Whether a heartbeat must be sent now.
    pub is_heartbeat_due: bool,
}

impl Path {
    /// Creates a path whose state is unknown.
    pub fn new(now: Mono) -> Self {
        Path {
            last_received: now,
            stamp_received_at: now,
            last_unhealthy: now,
            keepalive_at: now,
            is_heartbeat_due: true,
            ..Path::default()
        }
    }

    /// Records a datagram that arrived on this path.
    pub fn record_received(&mut self, now: Mono, timers: &Timers, body: &DatagramBody<'_>) {
        self.last_received = now;
        if body.stamp > self.stamp {
            self.stamp = body.stamp;
            self.stamp_received_at = now;
            self.reported_silence = Duration::from_micros(u64::from(body.echo_delay_us));
        }

        if body.echo > self.echo && body.echo <= now.as_nanos() {
            self.echo = body.echo;
            let echo_delay = Duration::from_micros(u64::from(body.echo_delay_us));
            self.record_rtt_sample(now.since(Mono::from_nanos(body.echo)).saturating_sub(echo_delay));

            if self.suspect_since.is_some_and(|since| since.as_nanos() <= body.echo) {
                self.suspect_since = None;
            }
        }

        self.is_up = self.echo > 0 && self.reported_silence < path_timeout(timers);
        if !self.is_healthy() {
            self.last_unhealthy = now;
        }
    }

    fn record_rtt_sample(&mut self, sample: Duration) {
        self.rtt = Some(match self.rtt {
            None => (sample, sample / 2),
            Some((rtt, deviation)) => {
                let difference = rtt.abs_diff(sample);
                ((rtt * 7 + sample) / 8, (deviation * 3 + difference) / 4)
            }
        });
    }

    /// Returns the newest of this end's timestamps that the peer has echoed, or 0 if there is none.
    pub fn echo(&self) -> u64 {
        self.echo
    }

    /// Returns the round-trip time, if it has been measured.
    pub fn round_trip(&self) -> Option<Duration> {
        self.rtt.map(|(rtt, _)| rtt)
    }

    /// Returns the retransmission timeout.
    pub fn timeout(&self, timers: &Timers) -> Duration {
        let estimate = self.rtt.map_or(timers.keepalive, |(rtt, deviation)| rtt + deviation * 4);
        estimate.min(timers.deadtime / 2).min(RTO_MAX).max(RTO_MIN) + ACK_DELAY
    }

    /// Whether the path is fit to carry messages.
    pub fn is_healthy(&self) -> bool {
        self.is_up && self.suspect_since.is_none()
    }

    /// Whether the path has been healthy for `deadtime`.
    pub fn is_stable(&self, now: Mono, timers: &Timers) -> bool {
        self.is_healthy() && now.since(self.last_unhealthy) >= timers.deadtime
    }

    /// Records that a segment timed out on this path.
    pub fn mark_suspect(&mut self, now: Mono) {
        self.last_unhealthy = now;
        self.suspect_since.get_or_insert(now);
    }

    /// Records a report from the peer's host that nothing listens on this path. Anyone can forge such a report, so it counts only
    /// while the peer is silent.
    pub fn record_refusal(&mut self, now: Mono) {
        let (first, _) = self.refusals.unwrap_or((now, now));
        self.refusals = Some((first, now));
    }

    /// Clears the refusals, because a datagram from the peer has arrived on some path.
    pub fn clear_refusals(&mut self) {
        self.refusals = None;
    }

    /// Whether the host has refused datagrams on this path for long enough.
    pub fn is_closed(&self, timers: &Timers) -> bool {
        self.refusals
            .is_some_and(|(first, last)| last.since(first) >= REFUSAL_TIMEOUT.max(timers.keepalive * 2))
    }

    /// Marks the path as down after too long a silence.
    pub fn mark_path_down(&mut self, now: Mono) {
        self.is_up = false;
        self.last_unhealthy = now;
    }

    /// Returns the time at which the path is marked down unless a datagram arrives.
    pub fn dead_at(&self, timers: &Timers) -> Mono {
        if self.is_up { self.last_received + path_timeout(timers) } else { Mono::NEVER }
    }

    /// Returns the timestamp, the echo and the echo delay for the next datagram on this path. That datagram counts as a heartbeat.
    pub fn stamp_outgoing(&mut self, now: Mono, timers: &Timers) -> (u64, u64, u32) {
        self.is_heartbeat_due = false;
        self.keepalive_at = now + timers.keepalive;
        let echo_delay = now.since(self.stamp_received_at).as_micros();
        (now.as_nanos().max(1), self.stamp, u32::try_from(echo_delay).unwrap_or(u32::MAX))
    }
}
