//! Log lines and problems for the administrator.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use base::Mono;

use crate::sync::wire::DatagramError;

/// Maximum number of queued notices. Older notices are dropped.
const NOTICES_MAX: usize = 256;
/// How long a single incident is reported as a problem.
const INCIDENT_REPORT_TIME: Duration = Duration::from_secs(10);

/// A line for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    /// Whether to log it as a warning.
    pub is_warning: bool,
    /// The message.
    pub text: String,
}

/// A kind of incident. Only one of each kind is reported at a time, so that a sender of datagrams cannot flood the log.
#[derive(Clone, Copy)]
pub(crate) enum IncidentKind {
    Refused,
    Plane,
    Full,
    TooManyPeers,
}

#[derive(Default)]
pub(crate) struct SyncReport {
    pub sent: u64,
    pub received: u64,
    pub refused: u64,
    pub notices: VecDeque<Notice>,
    incidents: [Option<(String, Mono)>; 4],
    /// The problems that have already been logged.
    logged: Vec<String>,
}

impl SyncReport {
    pub fn push_notice(&mut self, is_warning: bool, text: String) {
        if self.notices.len() == NOTICES_MAX {
            self.notices.pop_front();
        }
        self.notices.push_back(Notice { is_warning, text });
    }

    pub fn record_incident(&mut self, kind: IncidentKind, text: String, now: Mono) {
        let last = &mut self.incidents[kind as usize];
        if last.as_ref().is_none_or(|(old, until)| *old == text || *until <= now) {
            *last = Some((text, now + INCIDENT_REPORT_TIME));
        }
    }

    pub fn record_rejected(&mut self, from: SocketAddr, reason: DatagramError, now: Mono) {
        let reason = match reason {
            // Several pairs of directors may share a group.
            DatagramError::OtherId(_) => return,
            DatagramError::UnknownProtocol => "they are not sync datagrams".to_owned(),
            DatagramError::Version(version) => {
                format!("they use protocol version {version}, but this director supports only version 1")
            }
            DatagramError::Unkeyed => "they are not authenticated, but this director has a key".to_owned(),
            DatagramError::Keyed => {
                "they are authenticated with a key, but this director has none".to_owned()
            }
            DatagramError::OtherKey => "they are authenticated with a different key".to_owned(),
            DatagramError::Malformed => "they are malformed".to_owned(),
        };

        self.refused += 1;
        self.record_incident(
            IncidentKind::Refused,
            format!("rejecting datagrams from {}: {reason}", from.ip()),
            now,
        );
    }

    pub fn incidents(&self, now: Mono) -> impl Iterator<Item = String> {
        self.incidents.iter().flatten().filter(move |(_, until)| now < *until).map(|(text, _)| text.clone())
    }

    /// Logs each of `problems` that the previous call did not report.
    pub fn log(&mut self, problems: Vec<String>) {
        let old = std::mem::take(&mut self.logged);
        for new in problems.iter().filter(|problem| !old.contains(problem)) {
            self.push_notice(true, new.clone());
        }

        self.logged = problems;
    }
}
