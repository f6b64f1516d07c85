//! The queue of task management functions. Only one is in flight at a time.

use std::collections::VecDeque;

use base::Mono;
use iscsi::pdu::{Tag, TmfFunction};
use iscsi::serial::Serial;

use crate::session::SessionAction;

/// The reason for a task management function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TmfOrigin {
    /// The caller requested it, with this token.
    Caller(u64),
    /// This command has timed out.
    CommandTimeout(Tag),
}

/// A task management function to execute.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueuedTmf {
    pub function: TmfFunction,
    pub lun: u64,
    pub origin: TmfOrigin,
}

/// A task management function in flight.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SentTmf {
    pub request: QueuedTmf,
    pub itt: Tag,
    pub cmd_sn: Serial,
    pub sent_at: Mono,
    pub deadline: Mono,
}

/// The task management functions of a session.
#[derive(Default)]
pub(crate) struct TmfQueue {
    in_flight: Option<SentTmf>,
    queued: VecDeque<QueuedTmf>,
}

impl TmfQueue {
    pub fn is_busy(&self) -> bool {
        self.in_flight.is_some()
    }

    /// When the function in flight times out.
    pub fn deadline(&self) -> Mono {
        self.in_flight.map_or(Mono::NEVER, |tmf| tmf.deadline)
    }

    pub fn push(&mut self, request: QueuedTmf) {
        self.queued.push_back(request);
    }

    pub fn pop(&mut self) -> Option<QueuedTmf> {
        self.queued.pop_front()
    }

    pub fn on_sent(&mut self, tmf: SentTmf) {
        self.in_flight = Some(tmf);
    }

    /// Takes the function in flight, if its tag is `itt`.
    pub fn take_answered(&mut self, itt: Tag) -> Option<SentTmf> {
        self.in_flight.take_if(|tmf| tmf.itt == itt)
    }

    /// Takes the function in flight, if it has timed out.
    pub fn take_expired(&mut self, now: Mono) -> Option<SentTmf> {
        self.in_flight.take_if(|tmf| tmf.deadline <= now)
    }

    /// Fails all functions, because the session was lost.
    pub fn fail_all(&mut self, actions: &mut VecDeque<SessionAction>) {
        let current = self.in_flight.take().map(|tmf| tmf.request);
        for request in current.into_iter().chain(self.queued.drain(..)) {
            if let TmfOrigin::Caller(token) = request.origin {
                actions.push_back(SessionAction::Managed { token, response: None });
            }
        }
    }
}
