//! Requests to the node's replicator, with the exit codes of drbdsetup.

use std::time::Duration;

use control::{CallError, Failure};
use replicator_conf::request::{Action, Answer, OPERATION, Request};
use replicator_engine::{Kept, api};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tool::{QUICK, SLOW, Stop, Terminal};

/// The exit code for errors that have no specific code.
pub const OTHER: i32 = 20;

/// Why a request failed.
#[derive(Debug)]
pub struct Refused {
    /// The exit code and the message.
    pub stop: Stop,
    /// The message comes from the node, and is printed without a prefix as drbdsetup does.
    pub by_node: bool,
    /// The node has not attached the disk, so tools may access it directly.
    pub disk_is_free: bool,
}

impl From<Stop> for Refused {
    fn from(stop: Stop) -> Refused {
        Refused { stop, by_node: false, disk_is_free: false }
    }
}

impl From<CallError> for Refused {
    fn from(e: CallError) -> Refused {
        match &e {
            CallError::Refused(failure) if failure.kind == Failure::UNKNOWN_OP => {
                let message =
                    "the node daemon has no replicator: only the file and metadata can be worked on";
                Refused { disk_is_free: true, ..Stop::new(OTHER, message).into() }
            }
            CallError::NoDaemon { .. } => {
                Refused { disk_is_free: true, ..Stop::new(OTHER, e.to_string()).into() }
            }
            _ => Stop::new(OTHER, e.to_string()).into(),
        }
    }
}

/// Whether the request succeeds if its object does not exist.
fn may_be_missing(request: &Request) -> bool {
    matches!(
        request,
        Request::Down { .. }
            | Request::Detach { .. }
            | Request::DelMinor { .. }
            | Request::DelResource { .. }
            | Request::Device { action: Action::Secondary, .. }
    )
}

/// Sends `request` and prints the node's output.
pub fn ask(request: &Request, t: &mut Terminal<'_>) -> Result<(), Refused> {
    let answer: Answer = t.ask(OPERATION, request, SLOW)?;
    t.print(&answer.said);
    match answer.code {
        0 => Ok(()),
        _ if answer.absent && may_be_missing(request) => Ok(()),
        code => Err(Refused {
            stop: Stop::new(code.into(), answer.complaint.trim_end()),
            by_node: true,
            disk_is_free: answer.absent,
        }),
    }
}

fn about<T: DeserializeOwned>(
    t: &Terminal<'_>,
    op: &str,
    body: &impl Serialize,
    limit: Duration,
) -> Result<T, CallError> {
    // Users with read-only access may make these queries too.
    control::Client::connect_to_view(&t.root)?.call(op, body, limit)
}

/// All resources.
pub fn view(t: &Terminal<'_>) -> Result<Vec<api::Resource>, CallError> {
    about(t, api::VIEW, &(), QUICK)
}

/// The full current state, as events.
pub fn news(t: &Terminal<'_>) -> Result<api::News, CallError> {
    about(t, api::EVENTS, &api::Since::default(), QUICK)
}

/// Returns the events from `next` on. Waits for one for at most `limit`, and never longer than [`api::PATIENCE`].
pub fn news_since(t: &Terminal<'_>, next: u64, limit: Option<Duration>) -> Result<api::News, CallError> {
    let wait = limit.map_or(api::PATIENCE, |limit| limit.min(api::PATIENCE));
    let wait_ms = u64::try_from(wait.as_millis()).unwrap_or_default();
    about(t, api::EVENTS, &api::Since { next: Some(next), wait_ms }, wait + QUICK)
}

/// The volume with that minor, and its resource.
pub fn find(all: &[api::Resource], minor: u32) -> Result<(&api::Resource, &api::Volume), Refused> {
    let mut volumes = all.iter().flat_map(|r| r.volumes.iter().map(move |v| (r, v)));
    volumes.find(|(_, v)| v.minor == minor).ok_or_else(|| {
        let words = format!("{minor}: Failure: (127) Device minor not allocated");
        Refused { by_node: true, disk_is_free: true, stop: Stop::new(10, words) }
    })
}

/// Records the size of a device's disk, so that its metadata can be found after the disk grows.
pub fn note_size(minor: u32, t: &mut Terminal<'_>) -> Result<(), Refused> {
    let all = view(t)?;
    match &find(&all, minor)?.1.disk {
        // The remote server may not accept a second client, and the daemon records the size anyway.
        Some(disk) if remote::is_name(disk) => Ok(()),
        Some(disk) => Ok(crate::drbdmeta::remember_size(minor, disk, t)?),
        None => Ok(()),
    }
}

/// The node's persisted configuration.
pub fn kept(t: &Terminal<'_>) -> Result<Kept, CallError> {
    t.ask(api::CONFIGURATION, &(), QUICK)
}
