//! A table of devices, with a progress bar for each resync or verify.

use std::fmt::Write;

use base::shell_command;
use replicator_engine::api::{ResourceStatus, SyncProgress, VolumeStatus};
use replicator_formats::wire::ConnectionState as Conn;
use tool::{Table, size, time};

const PROGRESS_BAR_WIDTH: usize = 24;
/// How long a new resync or verify may make no progress before it is shown as stalled.
const START_GRACE_SECONDS: f64 = 10.0;

/// Formats the table and the progress lines.
pub(super) fn table(all: &[ResourceStatus]) -> String {
    if all.is_empty() {
        return "no replicated devices\n".to_owned();
    }

    let mut table =
        Table::new(["RESOURCE", "DEVICE", "SIZE", "ROLE", "DISK", "CONNECTION", "PEER", "OUT OF SYNC"]);
    let volumes = || all.iter().flat_map(|r| r.volumes.iter().map(move |v| (r, v)));
    for (r, v) in volumes() {
        let s = &v.state;
        let name = if r.volumes.len() > 1 { format!("{}/{}", r.name, v.number) } else { r.name.clone() };
        table.row([
            name,
            v.device.clone(),
            size::text(v.size_bytes),
            s.role.to_string(),
            s.disk.to_string(),
            s.connection.to_string(),
            format!("{}, {}", s.peer, s.peer_disk),
            v.out_of_sync_bytes.map_or("?".to_owned(), size::text),
        ]);
    }

    for resource in all.iter().filter(|r| r.volumes.is_empty()) {
        let empty = std::array::from_fn(|at| if at == 0 { resource.name.clone() } else { String::new() });
        table.row(empty);
    }

    let mut out = table.align_right(2).align_right(7).to_string();
    let syncing = volumes().filter_map(|(r, v)| Some((r, v, v.progress?)));
    for (n, (_, v, progress)) in syncing.enumerate() {
        if n == 0 {
            out.push('\n');
        }
        let _ = writeln!(out, "{}: {}", v.device, format_progress(v, &progress));
    }

    let mut suspended_volumes = volumes().filter(|(_, v)| v.is_io_suspended()).peekable();
    if suspended_volumes.peek().is_some() {
        out.push('\n');
    }

    for (r, v) in suspended_volumes {
        out.push_str(&format_suspensions(r, v));
    }
    out
}

/// Describes why I/O is suspended.
fn format_suspensions(r: &ResourceStatus, v: &VolumeStatus) -> String {
    let mut out = String::new();
    if v.state.suspended_fencing || v.state.suspended_no_data {
        let _ = writeln!(
            out,
            "{}: I/O is suspended; see `{}`",
            v.device,
            shell_command!("plinth replica explain {}", r.name)
        );
    }

    for suspension in &v.suspensions {
        let since = time::iso(suspension.since);
        let until = time::iso(suspension.until);
        let _ = writeln!(
            out,
            "{}: I/O suspended by {suspension} since {since}, until {until} at the latest",
            v.device
        );
    }

    if out.is_empty() {
        let _ = writeln!(out, "{}: I/O is suspended (suspend-io)", v.device);
    }
    out
}

fn format_progress(v: &VolumeStatus, progress: &SyncProgress) -> String {
    let activity = match v.state.connection {
        Conn::VerifyS | Conn::VerifyT => "verify",
        Conn::SyncSource => "resync to the peer",
        Conn::SyncTarget => "resync from the peer",
        _ => "paused",
    };

    let filled = ((progress.ratio() * PROGRESS_BAR_WIDTH as f64) as usize).min(PROGRESS_BAR_WIDTH);
    let left = match progress.seconds_left() {
        Some(seconds) => format!("{} left", duration(seconds as u64)),
        None if progress.seconds < START_GRACE_SECONDS => "starting".to_owned(),
        None => "stalled".to_owned(),
    };

    format!(
        "{activity} [{}{}] {:.1}%, {} of {}, {}/s, {left}",
        "#".repeat(filled),
        "-".repeat(PROGRESS_BAR_WIDTH - filled),
        (progress.ratio() * 100.0).min(99.9),
        size::text(progress.total_bytes.saturating_sub(progress.remaining_bytes)),
        size::text(progress.total_bytes),
        size::text(progress.bytes_per_second as u64),
    )
}

fn duration(seconds: u64) -> String {
    match (seconds / 3600, seconds / 60 % 60) {
        (0, 0) => format!("{seconds} s"),
        (0, minutes) => format!("{minutes} min {} s", seconds % 60),
        (hours, minutes) => format!("{hours} h {minutes} min"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::explain::tests::{resource, state};
    use super::*;

    #[test]
    fn resync_shows_a_progress_bar() {
        let mut r0 = resource(state("Primary/Secondary SyncSource UpToDate/Inconsistent"));
        r0.volumes[0].out_of_sync_bytes = Some(3 << 30);
        r0.volumes[0].progress = Some(SyncProgress {
            total_bytes: 4 << 30,
            remaining_bytes: 3 << 30,
            seconds: 10.0,
            bytes_per_second: f64::from(100 << 20),
            mean_bytes_per_second: f64::from(100 << 20),
        });

        let expected = "\
RESOURCE  DEVICE         SIZE  ROLE     DISK      CONNECTION  PEER                     OUT OF SYNC
r0        /dev/drbd0  8.0 GiB  Primary  UpToDate  SyncSource  Secondary, Inconsistent      3.0 GiB

/dev/drbd0: resync to the peer [######------------------] 25.0%, 1.0 GiB of 4.0 GiB, 100.0 MiB/s, 30 s left
";

        assert_eq!(table(&[r0]), expected);
        assert_eq!(table(&[]), "no replicated devices\n");
        assert_eq!([duration(59), duration(61), duration(7260)], ["59 s", "1 min 1 s", "2 h 1 min"]);
    }

    #[test]
    fn resync_without_progress_is_starting_before_it_is_stalled() {
        let r0 = resource(state("Primary/Secondary SyncSource UpToDate/Inconsistent"));
        for (seconds, ending) in [(0.0, ", starting"), (START_GRACE_SECONDS, ", stalled")] {
            let progress = SyncProgress {
                total_bytes: 4 << 30,
                remaining_bytes: 4 << 30,
                seconds,
                bytes_per_second: 0.0,
                mean_bytes_per_second: 0.0,
            };

            let line = format_progress(&r0.volumes[0], &progress);
            assert!(line.ends_with(ending), "{line}");
        }
    }
}
