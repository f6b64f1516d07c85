//! Serves the `lock.*` operations of the control socket.

use std::sync::Arc;
use std::time::Duration;

use runtime::control::{ControlRequest, Done, Failure, Operation};
use serde_json::Value;

use crate::lock_service::host::{LockHost, QuorumState};
use crate::lock_service::service::LockService;
use crate::locks::api::{
    DumpLocks, ExplainContention, ExplainWaits, JoinLockspace, LONG_POLL_MS, LeaveLockspace, ListLockspaces,
    PollLock, PolledLockState, ReadEventLog, RequestLock, SUSPENDED, TakeLock, Unlock, WatchLock,
};

/// Fails if this node's partition has no quorum, because joining a lockspace requires quorum.
fn check_quorum(host: &dyn LockHost) -> Result<(), Failure> {
    match host.quorum() {
        QuorumState::Inquorate(reason) => Err(Failure::new(SUSPENDED, reason)),
        QuorumState::Outside | QuorumState::AwaitingAdmission | QuorumState::Member => Ok(()),
    }
}

impl LockService {
    /// The operations that [`LockService::handle_request`] serves.
    pub const OPERATIONS: &[&str] = &[
        TakeLock::NAME,
        RequestLock::NAME,
        PollLock::NAME,
        Unlock::NAME,
        WatchLock::NAME,
        ListLockspaces::NAME,
        ExplainContention::NAME,
        DumpLocks::NAME,
        ExplainWaits::NAME,
        ReadEventLog::NAME,
        JoinLockspace::NAME,
        LeaveLockspace::NAME,
    ];
    /// The operations that read-only clients may send.
    pub const READ_ONLY_OPERATIONS: &[&str] = &[
        ListLockspaces::NAME,
        ExplainContention::NAME,
        DumpLocks::NAME,
        ExplainWaits::NAME,
        ReadEventLog::NAME,
    ];

    /// Serves one request.
    pub fn handle_request(
        &self,
        host: &Arc<dyn LockHost>,
        request: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        if [ListLockspaces::NAME, ReadEventLog::NAME].contains(&request.op) && self.running().is_none() {
            return Ok(Value::Array(Vec::new()));
        }

        let locks = self.manager(host)?;
        match request.op {
            TakeLock::NAME => request.serve::<TakeLock>(|lock_request, _| Ok(locks.lock(&lock_request)?)),
            RequestLock::NAME => request.serve::<RequestLock>(|mut polled, request| {
                // Use the PID from the socket, because the client may see a different one, for example in a container.
                polled.request.pid = u32::try_from(request.pid).unwrap_or_default();
                let state = locks.claim(&polled)?;
                if matches!(state, PolledLockState::Retry(_)) {
                    check_quorum(&**host)?;
                }
                Ok(state)
            }),
            PollLock::NAME => request.serve::<PollLock>(|poll, _| Ok(locks.poll(poll)?)),
            Unlock::NAME => request.serve::<Unlock>(|held, _| Ok(locks.unlock(&held).map(|()| Done {})?)),
            WatchLock::NAME => request.serve::<WatchLock>(|held, _| {
                Ok(locks.wait_for_loss(&held, Duration::from_millis(LONG_POLL_MS))?)
            }),
            ListLockspaces::NAME => request.serve::<ListLockspaces>(|(), _| Ok(locks.lockspaces()?)),
            ExplainContention::NAME => request.serve::<ExplainContention>(|query, _| {
                Ok(locks.explain_contention_among(&host.members(), &query.lockspace, &query.name)?)
            }),
            DumpLocks::NAME => request.serve::<DumpLocks>(|query, _| Ok(locks.dump(&query.lockspace)?)),
            ExplainWaits::NAME => request.serve::<ExplainWaits>(|(), _| Ok(locks.explain(&host.members())?)),
            ReadEventLog::NAME => request.serve::<ReadEventLog>(|(), _| Ok(locks.event_log()?)),
            JoinLockspace::NAME => request.serve::<JoinLockspace>(|query, _| {
                let joined = locks.join(&query.lockspace).map(|()| Done {});
                joined.map_err(|error| check_quorum(&**host).err().unwrap_or_else(|| error.into()))
            }),
            LeaveLockspace::NAME => request
                .serve::<LeaveLockspace>(|query, _| Ok(locks.leave(&query.lockspace).map(|()| Done {})?)),
            _ => Err(request.unknown()),
        }
    }
}
