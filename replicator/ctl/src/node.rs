//! Questions to the node's replicator, with the exit codes of drbdsetup.

use std::time::Duration;

use control::{CallError, Failure};
use replicator_conf::request::{Action, Answer, OPERATION, Request};
use replicator_engine::{Kept, api};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tool::{QUICK, SLOW, Stop, Terminal};

/// Whatever has no code of its own.
pub const OTHER: i32 = 20;

/// Why a call came to nothing.
#[derive(Debug)]
pub struct Refused {
    /// The exit code, and what is to be said.
    pub stop: Stop,
    /// The words are the node's, as drbdsetup prints them: nothing stands before them.
    pub by_node: bool,
    /// The node does not have the disk: it may be worked on without it.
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

/// What ends well where there is nothing that it could be done with.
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

/// Has `request` done, and prints what the node says.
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
    // Whoever may only look on is answered, too.
    control::Client::connect_to_view(&t.root)?.call(op, body, limit)
}

/// All resources.
pub fn view(t: &Terminal<'_>) -> Result<Vec<api::Resource>, CallError> {
    about(t, api::VIEW, &(), QUICK)
}

/// Everything that there is, as events.
pub fn news(t: &Terminal<'_>) -> Result<api::News, CallError> {
    about(t, api::EVENTS, &api::Since::default(), QUICK)
}

/// What happens from `next` on: waits for something, at most for `limit`, and never longer than [`api::PATIENCE`].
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

/// Notes the size of a device's disk, by which its metadata are found after it grew.
pub fn note_size(minor: u32, t: &mut Terminal<'_>) -> Result<(), Refused> {
    let all = view(t)?;
    match &find(&all, minor)?.1.disk {
        // Its server may take no second client; the daemon notes its size, too.
        Some(disk) if remote::is_name(disk) => Ok(()),
        Some(disk) => Ok(crate::drbdmeta::remember_size(minor, disk, t)?),
        None => Ok(()),
    }
}

/// What was configured.
pub fn kept(t: &Terminal<'_>) -> Result<Kept, CallError> {
    t.ask(api::CONFIGURATION, &(), QUICK)
}
