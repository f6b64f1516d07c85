//! States as DRBD's tools print them.
//!
//! | module | prints |
//! |---|---|
//! | `status` | `drbdsetup status`, for people |
//! | `shell` | `drbdsetup sh-status`, for shells to evaluate |
//! | `proc` | /proc/drbd |
//! | `events` | `drbdsetup events2` |
//! | `generations` | `drbdsetup get-gi` and `show-gi` |
//! | `configuration` | `drbdsetup show` |

mod configuration;
mod events;
mod generations;
mod proc;
mod shell;
mod status;

pub use configuration::{RESOURCE_UNKNOWN, configuration};
pub use events::{changes, exists};
pub(crate) use events::{handler_call_event, response};
pub use generations::{explain_generations, generations};
pub use proc::{VERSION_LINE, proc};
use replicator_formats::wire::{ConnectionState as Conn, ReplicaState};
pub use shell::{shell, shell_unconfigured};
pub use status::{StatusStyle, status};

/// Formats a time like `2009-02-14 00:31:30`, in the local time zone.
pub(crate) fn format_local_time(unix: u64) -> String {
    let t = reactor::clock::local(unix);
    format!("{}-{:02}-{:02} {:02}:{:02}:{:02}", t.year, t.month, t.day, t.hour, t.minute, t.second)
}

/// Joins the reasons that apply with commas. Returns `no` if none applies.
fn reasons(all: [(bool, &str); 3]) -> String {
    let held: Vec<&str> = all.iter().filter(|(holds, _)| *holds).map(|(_, word)| *word).collect();
    if held.is_empty() { "no".to_owned() } else { held.join(",") }
}

/// Why I/O is suspended.
fn suspended(state: &ReplicaState) -> String {
    reasons([
        (state.suspended, "user"),
        (state.suspended_no_data, "no-data"),
        (state.suspended_fencing, "fencing"),
    ])
}

/// Why a resync is paused.
fn resync_suspended(state: &ReplicaState) -> String {
    reasons([
        (state.paused_by_user, "user"),
        (state.paused_by_peer, "peer"),
        (state.paused_after, "dependency"),
    ])
}

/// The value of the `replication:` field.
fn replication(state: Conn) -> &'static str {
    match state {
        Conn::Connected => "Established",
        other if other < Conn::Connected => "Off",
        other => other.word(),
    }
}

/// The value of the `connection:` field.
fn connection(state: Conn) -> &'static str {
    match state {
        Conn::WFConnection => "Connecting",
        other if other >= Conn::WFReportParams => "Connected",
        other => other.word(),
    }
}

#[cfg(test)]
mod tests;
