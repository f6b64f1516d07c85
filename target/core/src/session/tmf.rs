//! The operations that wait for aborted tasks to end: task management functions, logouts, and logins that replace a connection.
//!
//! A job completes when its last task has ended and, if the engine is involved, the engine has replied.

use iscsi::pdu::{self, Tag};

use crate::session::api::*;
use crate::session::slots::SlotTable;

/// What to complete once the tasks have ended.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TmfKind {
    /// A task management function of this initiator.
    Function { conn: ConnId, itt: Tag, cold: bool },
    /// An abort that the engine asked for.
    EngineAbort { token: u64 },
    /// A logout of the connection `closes`, or of the session if that is `None`.
    Logout { conn: ConnId, itt: Tag, closes: Option<ConnId> },
    /// A login that replaces a connection.
    Login { conn: ConnId, session: SessionId },
}

/// An operation that waits for aborted tasks to end.
pub(crate) struct TmfJob {
    pub session: SessionId,
    pub kind: TmfKind,
    waiting: Vec<TaskId>,
    /// Whether the engine's reply is still outstanding.
    awaits_engine: bool,
    pub response: pdu::TmfResponse,
}

/// The jobs of all sessions of a thread.
pub(crate) struct TmfJobs(SlotTable<TmfId, TmfJob>);

impl TmfJobs {
    pub fn new() -> Self {
        TmfJobs(SlotTable::new())
    }

    pub fn create(&mut self, session: SessionId, kind: TmfKind, awaits_engine: bool) -> TmfId {
        let response = pdu::TmfResponse::Complete;
        self.0.insert_with(|_| TmfJob { session, kind, waiting: Vec::new(), awaits_engine, response })
    }

    /// Makes a job wait for `tasks` to end.
    pub fn wait_for(&mut self, id: TmfId, tasks: Vec<TaskId>) {
        if let Some(job) = self.0.get_mut(id) {
            job.waiting = tasks;
        }
    }

    pub fn on_task_ended(&mut self, id: TmfId, task: TaskId) {
        if let Some(job) = self.0.get_mut(id) {
            job.waiting.retain(|t| *t != task);
        }
    }

    /// Records the engine's reply. Returns false if the job does not wait for one.
    pub fn on_engine_reply(&mut self, id: TmfId, response: TmfResponse) -> bool {
        let Some(job) = self.0.get_mut(id).filter(|j| j.awaits_engine) else { return false };
        job.awaits_engine = false;
        job.response = match response {
            TmfResponse::Complete => pdu::TmfResponse::Complete,
            TmfResponse::LunDoesNotExist => pdu::TmfResponse::NoLun,
            TmfResponse::NotSupported => pdu::TmfResponse::NotSupported,
            TmfResponse::Rejected => pdu::TmfResponse::Rejected,
        };

        true
    }

    /// Removes a job that has nothing left to wait for.
    pub fn take_finished(&mut self, id: TmfId) -> Option<TmfJob> {
        self.0.get(id).filter(|job| !job.awaits_engine && job.waiting.is_empty())?;
        self.0.remove(id)
    }

    /// Removes a job whose session has ended.
    pub fn cancel(&mut self, id: TmfId) -> Option<TmfKind> {
        self.0.remove(id).map(|job| job.kind)
    }
}
