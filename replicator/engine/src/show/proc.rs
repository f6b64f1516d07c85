//! /proc/drbd, in the format of 8.4.
//!
//! Programs parse it by position: `N:` is a separate word before `cs:`, the thirteen counters are on one line, and there are no
//! empty lines.

use std::fmt::Write as _;

use replicator_core::peer::state_rules::is_suspended;
use replicator_formats::wire::ConnectionState as Conn;

use crate::api::{ResourceStatus, SyncProgress, VolumeStatus};

/// The first line, which programs use to detect the version.
pub const VERSION_LINE: &str = "version: 8.4.11 (api:1/proto:86-101)\n";
const PROGRESS_BAR_WIDTH: usize = 20;
/// Larger resyncs are reported in MiB.
const LARGE_BYTES: u64 = 4 << 30;

/// Prints all devices, sorted by minor number.
pub fn proc(resources: &[ResourceStatus]) -> String {
    let mut volumes: Vec<(&ResourceStatus, &VolumeStatus)> =
        resources.iter().flat_map(|r| r.volumes.iter().map(move |v| (r, v))).collect();
    volumes.sort_by_key(|(_, v)| v.minor);

    let mut out = VERSION_LINE.to_owned();
    for (resource, v) in volumes {
        write_device(&mut out, resource, v);
    }
    out
}

fn write_device(out: &mut String, resource: &ResourceStatus, v: &VolumeStatus) {
    let state = &v.state;
    let letter = |yes: bool, letter: char| if yes { letter } else { '-' };
    let protocol = match &resource.connection {
        Some(connection) if connection.state > Conn::StandAlone => connection.protocol.as_str(),
        _ => " ",
    };

    let _ = writeln!(
        out,
        "{:2}: cs:{} ro:{}/{} ds:{}/{} {protocol} {}{}{}{}{}-",
        v.minor,
        state.connection,
        state.role,
        state.peer,
        state.disk,
        state.peer_disk,
        if is_suspended(state) { 's' } else { 'r' },
        letter(state.paused_after, 'a'),
        letter(state.paused_by_peer, 'p'),
        letter(state.paused_by_user, 'u'),
        letter(resource.connection.as_ref().is_some_and(|link| link.congested), 'n'),
    );

    let epochs = resource.connection.as_ref().map_or(1, |link| link.epochs.max(1));
    let done = &v.done;
    let pending = &v.pending;
    let ordering = v.write_ordering.chars().next().unwrap_or('n');
    let _ = writeln!(
        out,
        "    ns:{} nr:{} dw:{} dr:{} al:{} bm:{} lo:{} pe:{} ua:{} ap:{} ep:{epochs} wo:{ordering} oos:{}",
        done.sent_bytes / 1024,
        done.received_bytes / 1024,
        done.written_bytes / 1024,
        done.read_bytes / 1024,
        done.log_writes,
        done.bitmap_writes,
        pending.lower,
        pending.peer,
        pending.unacknowledged,
        pending.upper,
        v.out_of_sync_bytes.unwrap_or_default() / 1024,
    );

    let runs =
        matches!(state.connection, Conn::SyncSource | Conn::SyncTarget | Conn::VerifyS | Conn::VerifyT);
    if let Some(progress) = v.progress.filter(|_| runs) {
        write_progress_bar(out, &progress, state.connection);
    }
}

fn write_progress_bar(out: &mut String, progress: &SyncProgress, state: Conn) {
    // Per mille, capped at 999 so that an almost finished resync does not look complete.
    let done = ((progress.ratio() * 1000.0) as usize).min(999);
    let filled = done * PROGRESS_BAR_WIDTH / 1000;
    let verifies = matches!(state, Conn::VerifyS | Conn::VerifyT);
    let (shift, unit) = if progress.total_bytes > LARGE_BYTES { (20, 'M') } else { (10, 'K') };
    let _ = writeln!(
        out,
        "\t[{}>{}] {}:{:3}.{}% ({}/{}){unit}",
        "=".repeat(filled.saturating_sub(1)),
        ".".repeat(PROGRESS_BAR_WIDTH - filled),
        if verifies { "verified" } else { "sync'ed" },
        done / 10,
        done % 10,
        progress.remaining_bytes >> shift,
        progress.total_bytes >> shift,
    );

    let left = progress.seconds_left().unwrap_or(0.0) as u64;
    let kib = |bytes: f64| with_thousands_separators(bytes as u64 / 1024);
    let _ = writeln!(
        out,
        "\tfinish: {}:{:02}:{:02} speed: {} ({}) K/sec",
        left / 3600,
        left / 60 % 60,
        left % 60,
        kib(progress.bytes_per_second),
        kib(progress.mean_bytes_per_second),
    );
}

/// `1,234,567`
fn with_thousands_separators(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::with_capacity(digits.len() + digits.len() / 3);

    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}
