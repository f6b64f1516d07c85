//! Finds sessions that hold buffers without making progress.

use std::time::Duration;

use base::Mono;

use crate::session::api::SessionId;
use crate::session::conn::Conns;
use crate::session::session_state::{Session, Sessions, TargetSessionState};
use crate::session::task::{TaskState, Tasks};

/// If other sessions are waiting for buffers, a session that holds buffers is closed after this long without progress.
const BUFFER_STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The session that has been stuck the longest, and the bytes that it holds.
pub(crate) fn longest_stalled_session(
    sessions: &Sessions,
    conns: &Conns,
    tasks: &Tasks,
    now: Mono,
) -> Option<(SessionId, usize)> {
    let stuck = sessions
        .iter()
        .filter(|s| s.state != TargetSessionState::Ending)
        .filter_map(|s| stall_info(s, conns, tasks));

    let stuck = stuck
        .filter(|(since, ..)| now.since(*since) >= BUFFER_STALL_TIMEOUT)
        .min_by_key(|(since, ..)| *since);
    stuck.map(|(_, id, held)| (id, held))
}

/// If a session is not sending requested data or not reading its replies, returns when the stall began, the session's ID, and
/// the bytes that it holds.
fn stall_info(s: &Session, conns: &Conns, tasks: &Tasks) -> Option<(Mono, SessionId, usize)> {
    let tasks = s.tasks.values().filter_map(|t| tasks.get(*t));
    let silent = tasks.filter(|t| t.state == TaskState::ReceivingData && t.write.expects_data_out());
    let mut since = None;
    let mut held = 0;

    for task in silent {
        held += task.reserved_bytes;
        since = Some(since.map_or(task.since, |since: Mono| since.min(task.since)));
    }

    // Data for any command counts as progress, because the other commands wait their turn.
    let mut since = since.map(|since| since.max(s.data_at));
    for conn in s.conns.iter().filter_map(|c| conns.get(*c)) {
        if let Some(unread) = conn.tx.since {
            held += conn.tx.queued_bytes();
            since = Some(since.map_or(unread, |since| since.min(unread)));
        }
    }

    since.map(|since| (since, s.id, held))
}
