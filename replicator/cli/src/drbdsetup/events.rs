//! `events2` and `events`: print the current state and then every change, until the reader closes the output.

use std::io::Read;
use std::ops::ControlFlow;
use std::time::Duration;

use reactor::clock::{LocalTime, local};
use replicator_engine::api::{EventBatch, EventLine, ResourceStatus, VolumeStatus};
use replicator_formats::wire::ReplicaState;
use runtime::control::CallError;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tool::{Terminal, output};

use super::arguments::{DrbdsetupArguments, minor};
use super::full_events::EventTracker;
use crate::daemon_client::{self, RequestFailure};

/// Delay between attempts to reach a restarting daemon.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// How long `--poll` waits for events before it checks standard input again.
const INPUT_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// `events2`
pub(super) fn run(parsed: &DrbdsetupArguments, t: &mut Terminal<'_>) -> Result<(), RequestFailure> {
    let name = parsed.arguments.first().filter(|name| *name != "all");
    let timestamps = parsed.has("timestamps");
    let statistics = parsed.has("statistics");
    let once = parsed.has("now");
    let polls = parsed.has("poll");
    let is_full = parsed.has("full");
    if polls && !once && !is_full {
        return Err(super::usage("--poll needs --now or --full"));
    }

    let print = |t: &mut Terminal<'_>, events: &[EventLine]| {
        for event in events.iter().filter(|event| name.is_none_or(|name| event.resource == *name)) {
            let suffix = if statistics { event.statistics.as_str() } else { "" };
            t.print(&format_event_line(event.at_us, timestamps, &format!("{}{suffix}", event.text)));
        }
    };

    let mut tracker = EventTracker::default();
    let mut on_batch = |t: &mut Terminal<'_>, batch: &EventBatch| {
        if batch.is_reset {
            tracker = EventTracker::default();
        }

        if !is_full {
            print(t, &batch.events);
        } else if !batch.events.is_empty() {
            let view = view_or_empty(t);
            print(t, &tracker.expand(&batch.events, &view));
        }

        if batch.is_reset {
            t.print(&format_event_line(now_us(), timestamps, "exists -"));
        }

        if once || !polls || !has_input(t) {
            return Ok(ControlFlow::Continue(()));
        }

        let request = read_poll_request(t);
        if request == ControlFlow::Continue(true) {
            let view = view_or_empty(t);
            print(t, &tracker.refresh(&view, now_us()));
        }

        Ok(request.map_continue(drop))
    };

    loop {
        listen(once, polls.then_some(INPUT_CHECK_INTERVAL), t, &mut on_batch)?;
        if !(once && polls && wait_for_poll_request(t)) {
            return Ok(());
        }
    }
}

/// The state of all resources. If the daemon does not reply, the next request for events reports that.
fn view_or_empty(t: &Terminal<'_>) -> Vec<ResourceStatus> {
    daemon_client::view(t).unwrap_or_default()
}

fn now_us() -> u64 {
    let now = reactor::clock::unix_time();
    u64::try_from(now.as_micros()).unwrap_or(u64::MAX)
}

/// Whether reading the terminal's input would not block. Captured input never does.
fn has_input(t: &Terminal<'_>) -> bool {
    let stdin = std::io::stdin();
    let mut descriptors = [PollFd::new(&stdin, PollFlags::IN)];
    !t.is_stdout || poll(&mut descriptors, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
}

/// Consumes the available input, and returns whether it has an `n`, which requests an update. As in DRBD 9, the end of the input or
/// any other character ends the command.
fn read_poll_request(t: &mut Terminal<'_>) -> ControlFlow<(), bool> {
    let input = t.input.fill_buf().unwrap_or_default();
    if input.is_empty() || input.iter().any(|byte| !b"n\n".contains(byte)) {
        return ControlFlow::Break(());
    }

    let len = input.len();
    let is_requested = input.contains(&b'n');
    t.input.consume(len);

    ControlFlow::Continue(is_requested)
}

/// Blocks until the input requests an update. Returns `false` if it ends the command instead.
fn wait_for_poll_request(t: &mut Terminal<'_>) -> bool {
    let next = t.input.bytes().map_while(Result::ok).find(|byte| *byte != b'\n');
    next == Some(b'n')
}

/// `2026-12-21T14:11:31.188140+00:00 change ...`
fn format_event_line(at_us: u64, timestamps: bool, text: &str) -> String {
    if !timestamps {
        return format!("{text}\n");
    }

    let seconds = at_us / 1_000_000;
    let us = at_us % 1_000_000;
    let at = local(seconds);
    let utc_offset_seconds = as_if_utc(&at) - seconds as i64;
    let sign = if utc_offset_seconds < 0 { '-' } else { '+' };
    let minutes = utc_offset_seconds.unsigned_abs() / 60;
    let zone = format!("{sign}{:02}:{:02}", minutes / 60, minutes % 60);

    format!(
        "{}-{:02}-{:02}T{:02}:{:02}:{:02}.{us:06}{zone} {text}\n",
        at.year, at.month, at.day, at.hour, at.minute, at.second
    )
}

/// Converts `t` to a Unix time, treating `t` as UTC.
fn as_if_utc(t: &LocalTime) -> i64 {
    // Starting the year in March puts the leap day at its end.
    let (month, year) = if t.month > 2 { (t.month - 3, t.year) } else { (t.month + 9, t.year - 1) };
    let days =
        year * 365 + year / 4 - year / 100 + year / 400 + i64::from((month * 153 + 2) / 5 + t.day) - 719_469;
    days * 86_400 + i64::from(t.hour * 3600 + t.minute * 60 + t.second)
}

/// Passes the current state to `on_batch` and then, unless `once` is set, every event until the output is closed. If the daemon
/// restarts, waits for it and reports the full state again. If no event arrives within `interval`, passes an empty batch.
fn listen(
    once: bool,
    interval: Option<Duration>,
    t: &mut Terminal<'_>,
    mut on_batch: impl FnMut(&mut Terminal<'_>, &EventBatch) -> Result<ControlFlow<()>, CallError>,
) -> Result<(), RequestFailure> {
    let mut batch = daemon_client::current_events(t)?;
    let mut is_disconnected = false;

    loop {
        let flow = on_batch(t, &batch)?;
        let _ = t.out.flush();
        if once || flow.is_break() || output::is_stdout_closed() {
            return Ok(());
        }

        let next = batch.next;
        batch = loop {
            let found = daemon_client::poll_events_since(t, next, interval)
                .and_then(|n| if n.is_reset { daemon_client::current_events(t) } else { Ok(n) });
            match found {
                Ok(batch) => break batch,
                Err(e @ CallError::Refused(_)) => return Err(e.into()),
                Err(e) => {
                    if !std::mem::replace(&mut is_disconnected, true) {
                        t.print_stderr(&format!("drbdsetup: {e}; waiting for the daemon\n"));
                    }
                    std::thread::sleep(RECONNECT_DELAY);
                }
            }
        };

        is_disconnected = false;
    }
}

/// `events`
pub(super) fn run_legacy_events(
    parsed: &DrbdsetupArguments,
    t: &mut Terminal<'_>,
) -> Result<(), RequestFailure> {
    let name = parsed.arguments.first().filter(|name| *name != "all");
    let is_selected = |r: &ResourceStatus, v: &VolumeStatus| {
        name.is_none_or(|name| r.name == *name || minor(name).is_some_and(|minor| minor == v.minor))
    };
    let mut known: Vec<(u32, ReplicaState)> = Vec::new();
    let mut count = 0u32;

    listen(false, None, t, |t, _| {
        let mut states = Vec::new();
        for resource in &daemon_client::view(t)? {
            for v in resource.volumes.iter().filter(|v| is_selected(resource, v)) {
                states.push((v.minor, v.state));
                if !known.contains(&(v.minor, v.state)) {
                    count = count.wrapping_add(1);
                    t.print(&legacy_event_line(count, &resource.name, v));
                }
            }
        }

        known = states;
        Ok(ControlFlow::Continue(()))
    })
}

/// `1 ST 0,r0[0] { cs:Connected ro:Primary/Secondary ds:UpToDate/UpToDate r--- }`
fn legacy_event_line(count: u32, resource: &str, v: &VolumeStatus) -> String {
    let ReplicaState { role, peer, connection, disk, peer_disk, .. } = v.state;
    let letter = |yes: bool, letter: char| if yes { letter } else { '-' };
    format!(
        "{count} ST {},{resource}[{}] {{ cs:{connection} ro:{role}/{peer} ds:{disk}/{peer_disk} {}{}{}{} }}\n",
        v.minor,
        v.number,
        if v.is_io_suspended() { 's' } else { 'r' },
        letter(v.state.paused_after, 'a'),
        letter(v.state.paused_by_peer, 'p'),
        letter(v.state.paused_by_user, 'u'),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamp_includes_the_utc_offset() {
        let at = 1_798_035_091_188_140;
        assert_eq!(format_event_line(at, false, "exists -"), "exists -\n");

        let output = format_event_line(at, true, "exists -");
        let (time, rest) = output.split_once(' ').unwrap();
        assert_eq!((rest, time.len()), ("exists -\n", "2026-12-21T14:11:31.188140+00:00".len()));
        assert!(time.contains(":31.188140"), "{time}");

        let at = |year, month, day| LocalTime { year, month, day, hour: 0, minute: 0, second: 1, weekday: 0 };
        let days =
            [at(1970, 1, 1), at(2000, 2, 29), at(2000, 3, 1), at(2026, 12, 21)].map(|at| as_if_utc(&at));
        assert_eq!(days, [1, 951_782_401, 951_868_801, 1_797_811_201]);
    }
}
